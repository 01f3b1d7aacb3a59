//! Routes for snapshots (docs/operations/backup.md#snapshots) and log bundles.

use std::time::Duration;

use axum::extract::Request;
use conclave_filesync::UploadLimits;
use conclave_model::{ErrorCode, LogBundle, LogBundleId, New, Snapshot, SnapshotId, StatusText, UploadSnapshot};
use conclave_services::{Result, Session};

use crate::list::list;
use crate::reply::Download;
use crate::route_table::{Access, Route};
use crate::state::RestState;
use crate::upload::{create_upload_dir, receive};

/// Size and time limits for an uploaded archive.
const ARCHIVE_LIMITS: UploadLimits = UploadLimits {
    max_bytes: 256 << 30,
    timeout: Duration::from_secs(12 * 3600),
};

pub(super) fn routes() -> Vec<Route> {
    routes! {
        /// Lists snapshots.
        GET "/snapshots", SnapshotList => list<Snapshot>(selection: Raw);
        /// Returns a snapshot.
        GET "/snapshots/{id}", SnapshotGet => Session::get<Snapshot>(id: Path);
        /// Starts to create a snapshot of all tenants, and returns its execution.
        PUT "/snapshots/{id}", SnapshotCreate =>
            Session::snapshot_create(id: Path, request: Body).created().errors(&[ErrorCode::SnapshotAction])
                .idempotent()
                .audited("create snapshot", "include_logs include_events include_metrics visibility private_resource \
                    include_credentials queue legacy listener_timeout");
        /// Sets the status of a snapshot that another program creates.
        PATCH "/snapshots/{id}", SnapshotStatusUpdate => Session::snapshot_status_set(id: Path, request: Body)
            .audited("set snapshot status", "status error:hidden");
        /// Deletes a snapshot.
        DELETE "/snapshots/{id}", SnapshotDelete =>
            Session::snapshot_delete(id: Path).errors(&[ErrorCode::DependentExists]).audited("delete snapshot", "")
                .checkable();
        /// Downloads a snapshot.
        GET "/snapshots/{id}/archive", SnapshotDownload => download(id: Path).errors(&[ErrorCode::SnapshotAction]);
        /// Uploads a snapshot of Conclave or Cloudify.
        PUT "/snapshots/{id}/archive", SnapshotUpload =>
            upload(id: Path, options: Query, state: Raw, request: Raw)
                .created().expensive().errors(&[ErrorCode::SnapshotAction, ErrorCode::UrlNotFound])
                .audited("upload snapshot", "snapshot_archive_url:hidden visibility private_resource");
        /// Starts to replace all data with that of a snapshot, and returns the execution. Only the first administrator
        /// may do this.
        POST "/snapshots/{id}/restore", SnapshotRestore =>
            Session::snapshot_restore(id: Path, request: Body).errors(&[ErrorCode::SnapshotAction]).idempotent()
                .audited("restore snapshot", "force restore_certificates no_reboot ignore_plugin_failure \
                    recreate_deployments_envs").checkable();
        /// Returns whether a restore is `running` or `not-running`.
        GET "/snapshot-status", Access::Open => restore_status().errors(&[ErrorCode::Unavailable]);
        /// Lists log bundles.
        GET "/log-bundles", LogBundleList => list<LogBundle>(selection: Raw);
        /// Returns a log bundle.
        GET "/log-bundles/{id}", LogBundleGet => Session::get<LogBundle>(id: Path);
        /// Starts to collect the logs of all nodes, and returns the execution.
        PUT "/log-bundles/{id}", LogBundleCreate =>
            Session::log_bundle_create(id: Path, request: Body).created().idempotent()
                .audited("create log bundle", "queue");
        /// Deletes a log bundle.
        DELETE "/log-bundles/{id}", LogBundleDelete => Session::log_bundle_delete(id: Path)
            .audited("delete log bundle", "").checkable();
        /// Downloads a log bundle.
        GET "/log-bundles/{id}/archive", LogBundleDownload =>
            download_logs(id: Path).errors(&[ErrorCode::LogBundleAction]);
    }
}

async fn download(session: &Session, id: SnapshotId) -> Result<Download> {
    Ok(Download::stored(&format!("{id}.zip"), session.snapshot_open(&id).await?).of_type("application/zip"))
}

async fn upload(
    session: &Session,
    id: New<SnapshotId>,
    options: UploadSnapshot,
    state: RestState,
    request: Request,
) -> Result<Snapshot> {
    let dir = create_upload_dir(&state, request.headers()).await?;
    let archive = dir.path().join("received");
    let receiving = receive(
        &state,
        request,
        options.snapshot_archive_url.as_ref(),
        &archive,
        ARCHIVE_LIMITS,
    );
    session
        .snapshot_upload(&id, &options.visibility, &archive, receiving)
        .await
}

async fn restore_status(state: &RestState) -> Result<StatusText> {
    let status = if state.store.is_restoring().await? {
        "running"
    } else {
        "not-running"
    };
    Ok(StatusText { status: status.into() })
}

async fn download_logs(session: &Session, id: LogBundleId) -> Result<Download> {
    let mut parts = session
        .log_bundle_parts(&id)
        .await?
        .into_iter()
        .map(std::io::Cursor::new);
    Download::zip(session, &id, move |zip| {
        parts.try_for_each(|part| zip.merge_archive(zip::ZipArchive::new(part)?))
    })
    .await
}
