//! What users hand in, from its reading to its storing: blueprints, plugins and deployments, with their labels, schedules and filters.
//!
//! It knows neither HTTP nor roles: whoever calls it has asked for the permission. What is refused leaves nothing behind.

mod blueprint;
mod default_schedules;
mod deployment;
mod error;
mod faults;
mod fields;
mod ids;
pub mod labels;
mod named;
mod place;
mod plugin;
mod resolver;
pub mod rules;
pub mod schedule;
mod update;

use std::path::PathBuf;

use conclave_filesync::FileSync;
use conclave_runtime::WorkFolder;
use conclave_secrets::Secrets;
use conclave_store::{Reader, Store};

pub use blueprint::BlueprintUpload;
pub use deployment::{DeploymentOrder, Mould, display_name};
pub use error::IntakeError;
pub use fields::{Fields, boolean, refuse_unknown};
pub use ids::{check_id, check_lettered_id};
pub use plugin::{PluginUpload, StoredPlugins};

/// Takes things in. Cheap to clone.
#[derive(Clone)]
pub struct Intake {
    store: Store,
    files: FileSync,
    secrets: Secrets,
    work_dir: PathBuf,
}

/// Who hands something in. It is his, in his tenant, and may use what he sees.
#[derive(Debug, Clone)]
pub struct Creator {
    /// His name and his tenant.
    pub reader: Reader,
    /// His row in the record.
    pub id: i32,
}

impl Intake {
    /// Archives are unpacked below `work_dir`.
    pub fn new(store: Store, files: FileSync, secrets: Secrets, work_dir: PathBuf) -> Self {
        Self {
            store,
            files,
            secrets,
            work_dir,
        }
    }

    /// A folder that goes with its handle.
    fn work(&self) -> Result<WorkFolder, IntakeError> {
        Ok(WorkFolder::new(&self.work_dir)?)
    }
}
