//! The read-only copies of blueprints that plugins read from disk.

use std::sync::Arc;

use conclave_filesync::{FileSyncError, OnConflict, WorkingCopy};
use conclave_operations::{Area, DirectoryName, OperationContext};
use tokio::sync::Mutex;

use crate::{Workdirs, blocking, io_error, parse_path};

pub(crate) struct Blueprint {
    /// The blueprint's path in the file store. A global blueprint may belong to another tenant.
    source: String,
    copy: Arc<Mutex<WorkingCopy>>,
}

impl Workdirs {
    /// Brings the copy of an operation's blueprint up to date. The copy is not removed while the result is held.
    pub(crate) async fn pull_blueprint(
        &self,
        context: &OperationContext,
    ) -> Result<Option<Arc<Blueprint>>, FileSyncError> {
        let tenant = context.blueprint_tenant.as_ref().or(context.tenant.as_ref());
        let Some((tenant, id)) = tenant.zip(context.blueprint_id.as_ref()) else {
            return Ok(None);
        };
        let (name, source) = (
            DirectoryName::of_blueprint(context),
            format!("blueprints/{tenant}/{id}"),
        );
        let create = || {
            let root = parse_path(source.clone())?;
            let copy = self.shared.working_copy(Area::Blueprints, &name, root, None)?;
            Ok::<_, FileSyncError>(Blueprint {
                source: source.clone(),
                copy: Arc::new(Mutex::new(copy)),
            })
        };
        let blueprint = self.blueprints.open(&name, |open| open.source == source, create)?;
        let mut copy = Arc::clone(&blueprint.copy).lock_owned().await;
        if !copy.is_up_to_date() {
            let directories = Arc::clone(&self.shared.directories);
            let pull = move || {
                let error = io_error("create", &directories.path(Area::Blueprints, &name));
                directories.create_blueprint(&name).map_err(error)?;
                let pulled = copy.pull(OnConflict::RenameLocal);
                for warning in copy.take_warnings() {
                    tracing::warn!(blueprint = name.id(), warning, "the copy of a blueprint was modified");
                }
                pulled
            };
            blocking(pull).await?;
        }
        Ok(Some(blueprint))
    }
}
