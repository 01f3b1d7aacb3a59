//! Snapshots of the manager (docs/operations/backup.md#snapshots).

use std::path::Path;

use conclave_filesync::FileReader;
use conclave_model::{
    ArchiveStatus, CreateSnapshot, ErrorCode, Execution, New, RestoreSnapshot, SetSnapshotStatus, SetVisibility,
    Snapshot, SnapshotId,
};
use conclave_snapshots::SnapshotContents;
use conclave_store::{NewSnapshot, ResourceWithFiles, TenantScope};

use crate::{Error, Result, Session};

impl Session {
    fn new_snapshot(&self, id: &SnapshotId, visibility: &SetVisibility) -> Result<NewSnapshot> {
        Ok(NewSnapshot {
            id: id.to_owned(),
            tenant: self.writable_tenant()?,
            visibility: self.visibility(visibility)?.unwrap_or_default(),
        })
    }

    pub async fn snapshot_create(&self, id: New<SnapshotId>, request: CreateSnapshot) -> Result<Execution> {
        if request.include_metrics {
            return Err(Error::bad_request(
                "this manager does not support include_metrics: export metrics with a query instead",
            ));
        }
        let new = self.new_snapshot(&id, &request.visibility)?;
        let contents = SnapshotContents {
            logs: request.include_logs.unwrap_or(true),
            events: request.include_events.unwrap_or(true),
        };
        self.get(self.snapshots.create(&new, contents).await?).await
    }

    /// Stores the archive that `receive` writes. It is only awaited if the request is valid.
    pub async fn snapshot_upload(
        &self,
        id: &New<SnapshotId>,
        visibility: &SetVisibility,
        archive: &Path,
        receive: impl Future<Output = Result<()>>,
    ) -> Result<Snapshot> {
        let new = self.new_snapshot(id, visibility)?;
        receive.await?;
        let files = ResourceWithFiles::Snapshot { id: new.id.to_string() };
        self.remove_files_unless_created(files).await?;
        self.snapshots.upload(&new, archive).await?;
        self.read(id).await
    }

    /// Sets the status for an external program that creates snapshots.
    pub async fn snapshot_status_set(&self, id: SnapshotId, request: SetSnapshotStatus) -> Result<Snapshot> {
        if request.status == ArchiveStatus::Creating {
            return Err(Error::bad_request(
                "status: one of created, failed, uploaded is expected",
            ));
        }
        let target = self.modifiable(&id).await?;
        self.store
            .snapshot_update(&target, request.status.as_str(), &request.error)
            .await?;
        self.get(id).await
    }

    pub async fn snapshot_open(&self, id: &SnapshotId) -> Result<FileReader> {
        let message = match self.read::<Snapshot>(id).await?.status {
            ArchiveStatus::Failed => "Failed snapshot cannot be downloaded".to_owned(),
            ArchiveStatus::Creating => format!("Snapshot `{id}` is still being created: wait until it has finished"),
            _ => return Ok(self.snapshots.open(id).await?),
        };
        Err(Error::new(ErrorCode::SnapshotAction, message))
    }

    pub async fn snapshot_delete(&self, id: SnapshotId) -> Result<Snapshot> {
        let target = self.modifiable(&id).await?;
        let snapshot = self.get(id).await?;
        self.store.snapshot_delete(&target).await?;
        let files = ResourceWithFiles::Snapshot {
            id: target.id().to_string(),
        };
        self.remove_files_on_commit(vec![files]).await?;
        Ok(snapshot)
    }

    pub async fn snapshot_restore(&self, id: SnapshotId, request: RestoreSnapshot) -> Result<Execution> {
        if request.restore_certificates {
            return Err(Error::bad_request(
                "this manager does not support restore_certificates: nodes always keep their own certificates",
            ));
        }
        if request.no_reboot {
            return Err(Error::bad_request(
                "`no_reboot` is only relevant with `restore_certificates`",
            ));
        }
        if !self.principal.is_bootstrap_admin() {
            return Err(Error::forbidden(
                "The current user is not authorized to restore snapshots. Only the bootstrap admin is allowed to \
                 perform this action",
            ));
        }
        // Clients send no tenant here, because the snapshot contains all tenants.
        let execution = self
            .snapshots
            .restore(&self.writable_cluster()?, &id, request.force)
            .await?;
        Ok(self.store.get(&TenantScope::All, &execution.to_string()).await?)
    }
}
