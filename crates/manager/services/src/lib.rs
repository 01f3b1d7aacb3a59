//! The service layer: parses, validates and stores blueprints, plugins and deployments, with their labels, schedules
//! and filters.
//!
//! This crate knows nothing about HTTP or roles, so the caller must check permissions first. A rejected request leaves
//! no files or rows behind.

mod blueprint;
mod default_schedules;
mod deployment;
mod diagnostics;
mod error;
mod fields;
mod ids;
mod input_references;
pub mod labels;
mod plugin;
mod resolver;
pub mod rules;
pub mod schedule;
mod staging;
mod update;

use std::path::PathBuf;

use conclave_filesync::FileSync;
use conclave_runtime::TempWorkDir;
use conclave_secrets::Secrets;
use conclave_store::{Store, TenantUser};

pub use blueprint::BlueprintUpload;
pub use deployment::{CreateDeploymentRequest, DeploymentFactory, display_name};
pub use error::ResourceServiceError;
pub use fields::{Fields, parse_json_bool, reject_unknown};
pub use ids::{check_id, check_id_starts_with_letter};
pub use plugin::{PluginUpload, StoredPlugins};

/// Validates and creates blueprints, plugins and deployments. Cheap to clone.
#[derive(Clone)]
pub struct ResourceService {
    store: Store,
    files: FileSync,
    secrets: Secrets,
    work_dir: PathBuf,
}

/// The user who creates a resource. The resource belongs to this user and tenant, and may refer to anything that the
/// user can see.
#[derive(Debug, Clone)]
pub struct Creator {
    /// The user name and tenant.
    pub reader: TenantUser,
    /// The user's row ID in the database.
    pub id: i32,
}

impl ResourceService {
    /// Creates the service. Archives are unpacked under `work_dir`.
    pub fn new(store: Store, files: FileSync, secrets: Secrets, work_dir: PathBuf) -> Self {
        Self {
            store,
            files,
            secrets,
            work_dir,
        }
    }

    /// Creates a temporary directory that is removed when the returned handle is dropped.
    fn create_work_dir(&self) -> Result<TempWorkDir, ResourceServiceError> {
        Ok(TempWorkDir::new(&self.work_dir)?)
    }
}
