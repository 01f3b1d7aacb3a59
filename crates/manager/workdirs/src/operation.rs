//! Synchronizes an operation's directories before, during and after the operation.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use conclave_filesync::{FileSyncError, SyncError, Writer};
use conclave_operations::{OperationContext, OperationError, OperationServices, Outcome};
use conclave_runtime::{Backoff, Shutdown};
use tokio::time::Instant;

use crate::Workdirs;
use crate::deployment::Session;

/// How often the changes of a running operation are committed.
const SYNC_INTERVAL: Duration = Duration::from_secs(5);
/// The wait after which a retry is reported in the operation's log. A normal failover takes less time.
const REPORT_WAIT_AFTER: Duration = Duration::from_secs(5);

/// How long a commit is still retried after a stop request. It outlasts the leader change of a rolling restart.
const STOP_GRACE: Duration = Duration::from_secs(4);

/// The right of one operation to commit files.
pub struct Owner {
    /// Checks that the operation has not been taken over. Each operation needs its own value.
    pub writer: Arc<dyn Writer>,
    /// Identifies the takeover, if an earlier owner may still be running the execution or the operation.
    pub takeover: Option<String>,
}

impl Workdirs {
    /// Runs `operation` with up-to-date directories, and returns its outcome once its changes are on a majority.
    ///
    /// The outcome is [`Outcome::Cancelled`] if another node has taken over, or if `stop` is requested while the
    /// changes cannot be committed. The operation then runs again when its execution continues.
    pub async fn run(
        &self,
        context: &OperationContext,
        owner: &Owner,
        services: &dyn OperationServices,
        stop: &Shutdown,
        operation: impl Future<Output = Outcome>,
    ) -> Outcome {
        let (Some(tenant), Some(id), Some(number)) =
            (&context.tenant, &context.deployment_id, context.deployment_number)
        else {
            return operation.await;
        };
        if let Err(error) = self.shared.directories.accounts().load(tenant).await {
            return Outcome::Failed(OperationError::recoverable(error.to_string()));
        }
        let begin = || async { self.open_deployment(tenant, id, number)?.begin(owner).await };
        let session = match stop.run_until(retry(begin, is_outage, services, stop)).await {
            None | Some(Err(SyncError::Fenced)) => return Outcome::Cancelled,
            Some(Err(_)) if stop.is_requested() => return Outcome::Cancelled,
            Some(Err(error)) => {
                let message = format!("failed to update the deployment's directories on this node: {error}");
                return Outcome::Failed(OperationError::recoverable(message));
            }
            Some(Ok((session, warnings))) => {
                log_warnings(services, warnings).await;
                session
            }
        };
        let _blueprint = match stop.run_until(self.pull_blueprint(context)).await {
            None => None,
            Some(Ok(blueprint)) => blueprint,
            // Most operations do not read the copy.
            Some(Err(error)) => {
                let message = format!("failed to copy the blueprint's files to this node: {error}");
                services.log("warning", &message).await;
                None
            }
        };
        finish(&session, services, stop, operation).await
    }

    /// Protects the changes of an operation that an earlier manager process started. Call this before any new operation
    /// runs, because a new operation would treat them as the leftovers of a failed one.
    ///
    /// # Errors
    /// Returns an error if the names are not valid in the file store.
    pub fn inherit(
        &self,
        tenant: &str,
        id: &str,
        number: i64,
        writer: &Arc<dyn Writer>,
    ) -> Result<Inherited, FileSyncError> {
        Ok(Inherited(self.open_deployment(tenant, id, number)?.inherit(writer)))
    }
}

/// The directories of an operation that was running before this manager started.
pub struct Inherited(Session);

impl Inherited {
    /// Continues as [`Workdirs::run`] does after the start of the operation.
    pub async fn run(
        self,
        services: &dyn OperationServices,
        stop: &Shutdown,
        operation: impl Future<Output = Outcome>,
    ) -> Outcome {
        finish(&self.0, services, stop, operation).await
    }
}

async fn finish(
    session: &Session,
    services: &dyn OperationServices,
    stop: &Shutdown,
    operation: impl Future<Output = Outcome>,
) -> Outcome {
    let outcome = tokio::select! {
        outcome = operation => outcome,
        never = sync_periodically(session) => match never {},
    };
    // A failed or cancelled operation may have created resources too, which only its files describe.
    match retry(|| session.commit(), should_wait, services, stop).await {
        Ok(warnings) => {
            log_warnings(services, warnings).await;
            outcome
        }
        Err(SyncError::Fenced) => Outcome::Cancelled,
        Err(error) if should_wait(&error) => {
            tracing::warn!(%error, "stopping before an operation's files were replicated");
            Outcome::Cancelled
        }
        Err(error) if matches!(outcome, Outcome::Succeeded(_)) => Outcome::Failed(commit_error(&error)),
        Err(error) => {
            services.log("error", &commit_error(&error).message).await;
            outcome
        }
    }
}

async fn sync_periodically(session: &Session) -> Infallible {
    loop {
        tokio::time::sleep(SYNC_INTERVAL).await;
        // The commit at the end of the operation reports a persistent failure to the user.
        if let Err(error) = session.sync().await {
            tracing::debug!(%error, "failed to synchronize the directories of a running operation; retrying");
        }
    }
}

/// Runs `attempt` at least once, and retries it after a transient error until shortly after `stop` is requested.
async fn retry<T, F: Future<Output = Result<T, SyncError>>>(
    attempt: impl Fn() -> F,
    is_transient: fn(&SyncError) -> bool,
    services: &dyn OperationServices,
    stop: &Shutdown,
) -> Result<T, SyncError> {
    let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
    let mut report_at = Some(Instant::now() + REPORT_WAIT_AFTER);
    let mut give_up_at = None;
    loop {
        let error = match attempt().await {
            Err(error) if is_transient(&error) => error,
            result => return result,
        };
        if report_at.take_if(|at| *at <= Instant::now()).is_some() {
            let message = format!("failed to synchronize the deployment's directories; retrying: {error}");
            stop.run_until(services.log("warning", &message)).await;
        }
        if stop.is_requested() && *give_up_at.get_or_insert(Instant::now() + STOP_GRACE) <= Instant::now() {
            return Err(error);
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Returns whether the cluster is failing over or has no quorum. Such an error must not use up one of the operation's
/// retries.
fn is_outage(error: &SyncError) -> bool {
    use FileSyncError::{Conflict, Consensus, TooFewCopies};
    matches!(
        error,
        SyncError::OwnerUnknown(_) | SyncError::Files(Consensus(_) | TooFewCopies { .. } | Conflict(_))
    )
}

/// Returns whether a commit should wait. Waiting for disk space is better than running the operation again.
fn should_wait(error: &SyncError) -> bool {
    is_outage(error) || matches!(error, SyncError::Files(FileSyncError::DiskFull { .. }))
}

fn commit_error(error: &SyncError) -> OperationError {
    let over_quota = |key: &str| {
        OperationError::non_recoverable(format!(
            "the changes to the deployment's directories were not replicated, because {error}: delete files, or raise \
             `operations.{key}`"
        ))
    };
    match error {
        SyncError::TooLarge(_) => over_quota("workdir_size"),
        SyncError::TooManyEntries(_) => over_quota("workdir_files"),
        _ => OperationError::recoverable(format!("failed to replicate the deployment's directories: {error}")),
    }
}

async fn log_warnings(services: &dyn OperationServices, warnings: Vec<String>) {
    for warning in warnings {
        services.log("warning", &format!("working directory: {warning}")).await;
    }
}
