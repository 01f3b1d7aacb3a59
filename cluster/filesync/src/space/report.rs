//! The request and the response of `conclave files space`.

use std::path::PathBuf;

use conclave_status::details::SpaceUse;
use serde::{Deserialize, Serialize};

use crate::FileSyncError;

/// The step that precedes a report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpaceAction {
    Show,
    /// Releases everything that the node can spare.
    Free {
        keeps_history: bool,
    },
}

/// The component that manages a node's disk space.
#[tonic::async_trait]
pub trait SpaceBudget: Send + Sync {
    /// Carries out the action, and then measures the disk.
    async fn report(&self, action: SpaceAction) -> Result<SpaceReport, FileSyncError>;
}

/// The use of a node's data disk.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SpaceReport {
    pub total_bytes: u64,
    pub free_bytes: u64,
    /// The node releases space while less than this is free.
    pub target_free_bytes: u64,
    /// The growth of the free space, if the request released space.
    pub freed_bytes: Option<u64>,
    pub uses: Vec<SpaceUse>,
    pub tenants: Vec<TenantSpace>,
    /// The largest deployments.
    pub deployments: Vec<DeploymentSpace>,
    pub kept: Vec<KeptData>,
    /// The working directories that may have changes which no commit has stored.
    pub uncommitted: Vec<PathBuf>,
    /// The steps that failed. The other steps have still run.
    pub errors: Vec<String>,
}

/// The size of a tenant's stored contents.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TenantSpace {
    /// The name is empty for the files that belong to no tenant.
    pub tenant: String,
    /// The current files of the tenant's deployments.
    pub current_bytes: u64,
    pub history_bytes: u64,
    pub history_limit_bytes: u64,
}

/// The size of a deployment's stored contents.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DeploymentSpace {
    pub tenant: String,
    pub id: String,
    pub current_bytes: u64,
    pub history_bytes: u64,
}

/// A directory that only an operator deletes.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeptData {
    pub path: PathBuf,
    pub bytes: u64,
}
