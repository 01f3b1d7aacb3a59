//! The settings and the error handling that the background jobs of directories share.

use std::io::ErrorKind;
use std::time::Duration;

use conclave_filesync::{FileSync, FileSyncError};
use conclave_runtime::job::Job;
use conclave_runtime::progress;

/// The shortest pause between two passes.
pub(crate) const MIN_PAUSE: Duration = Duration::from_secs(2);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// The limit spans several retries, so that the backoff after an outage does not make a job overdue.
const MAX_AGE: Duration = Duration::from_secs(300);
const _: () = assert!(MAX_AGE.as_millis() > 2 * MAX_RETRY_DELAY.as_millis());

/// Declares a job whose round is a pass over all directories.
pub(crate) fn maintenance_job(name: &'static str) -> Job {
    Job::new(name)
        .backoff(MIN_PAUSE, MAX_RETRY_DELAY)
        .max_age(MAX_AGE)
        .long_rounds(progress::LONG_ROUND)
}

/// Waits until the file store has another version than `seen`.
pub(crate) async fn file_store_changed(files: &FileSync, seen: u64) {
    let mut status = files.watch_status();
    let is_closed = status.wait_for(|status| status.seen != seen).await.is_err();
    if is_closed {
        std::future::pending::<()>().await;
    }
}

/// Returns whether a tenant can cause an error through the contents of its directories. Such an error must not fail a
/// job, because that would degrade the cluster.
pub fn is_tenant_error(error: &FileSyncError) -> bool {
    use ErrorKind::{InvalidFilename, IsADirectory, NotADirectory, PermissionDenied, QuotaExceeded};
    use FileSyncError::{ChangedDuringRead, Conflict, NotFound, Path, Rejected, System};
    match error {
        NotFound(_) | Rejected(..) | Path { .. } | Conflict(_) | ChangedDuringRead(_) => true,
        System { source, .. } => matches!(
            source.kind(),
            ErrorKind::NotFound | InvalidFilename | IsADirectory | NotADirectory | PermissionDenied | QuotaExceeded
        ),
        _ => false,
    }
}
