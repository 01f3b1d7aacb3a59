//! Synchronizes an operation's directories before, during and after the operation.

use std::time::{Duration, Instant};

use conclave_attempts::{Delivery, delivery};
use conclave_operations::{DirectoryName, OperationContext, OperationError, OperationServices, Outcome};
use conclave_runtime::Shutdown;
use conclave_store::{ClaimedExecution, retry_on_unavailable};
use conclave_trees::Purpose;
use conclave_worker::TaskInfo;
use serde_json::json;

use crate::checkpoints::with_checkpoints;
use crate::conclusion::{Retries, SpaceWait, conclude, is_outage, log_warnings};
use crate::deployment::Session;
use crate::leases::RenewedLease;
use crate::storage::{DeploymentKey, database_error};
use crate::{Lease, Result, Workdirs};

const WORKFLOW_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The time that the space budget gets before an operation fails because its files do not fit on this node.
const PULL_SPACE_TIMEOUT: Duration = Duration::from_secs(60);

impl Workdirs {
    /// Starts renewing a lease.
    pub fn hold(&self, lease: Lease) -> RenewedLease {
        self.leases.hold(lease)
    }

    /// Returns whether this manager has renewed its leases recently.
    pub fn has_current_leases(&self) -> bool {
        self.leases.is_current()
    }

    /// Returns whether this manager supervises any attempt that has a lease.
    pub fn has_leases(&self) -> bool {
        !self.leases.is_empty()
    }

    /// Runs `operation` with up-to-date directories. Returns its outcome once its changes are stored and its lease has
    /// ended. `stop` interrupts only the preparation.
    ///
    /// The outcome is [`Outcome::Cancelled`] if the lease had already ended. The task's row then has the real one.
    pub async fn run(
        &self,
        context: &OperationContext,
        renewed: RenewedLease,
        services: &dyn OperationServices,
        stop: &Shutdown,
        operation: impl Future<Output = Outcome>,
    ) -> Outcome {
        let stored = self
            .run_until_stored(context, &renewed, services, stop, operation)
            .await;
        self.release(&renewed, stored).await
    }

    /// Like [`Self::run`], but leaves the end of the lease to the caller.
    pub async fn run_until_stored(
        &self,
        context: &OperationContext,
        renewed: &RenewedLease,
        services: &dyn OperationServices,
        stop: &Shutdown,
        operation: impl Future<Output = Outcome>,
    ) -> StoredAttempt {
        let lease = &renewed.lease;
        let session = match stop.run_until(Box::pin(self.begin(context, lease, services))).await {
            Some(Ok(session)) => session,
            Some(Err(error)) => return StoredAttempt::with_lease(Outcome::Failed(error)),
            None => return StoredAttempt::with_lease(Outcome::Cancelled),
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
        let outcome = with_checkpoints(&session, operation).await;
        Box::pin(self.finish(session, lease, outcome, context.is_uninstall(), services)).await
    }

    /// Protects the changes of an operation that an earlier manager process started. Call this before any new operation
    /// runs, because a new operation would treat them as the leftovers of a failed one.
    ///
    /// # Errors
    /// Returns an error if the names are not valid in the file store.
    pub fn inherit(&self, task: &TaskInfo, lease: Lease) -> Result<Inherited> {
        let key = DeploymentKey::new(&task.tenant, &task.deployment, task.deployment_number);
        Ok(Inherited {
            workdirs: self.clone(),
            session: self.open_deployment(&key)?.open_session(Some(lease.clone())),
            renewed: self.leases.hold(lease),
            is_uninstall: task.directories.is_uninstall,
        })
    }

    /// Stores the files of a running custom workflow, before its final status is recorded.
    ///
    /// # Errors
    /// Returns the reason why the workflow must not succeed.
    pub async fn commit_workflow(&self, claim: &ClaimedExecution) -> std::result::Result<(), OperationError> {
        let Some(deployment) = self
            .deployments
            .get(&DirectoryName::new(&claim.tenant, &claim.deployment))
        else {
            return Ok(());
        };
        let Some(lease) = deployment.workflow_writer().and_then(|writer| writer.lease.clone()) else {
            return Ok(());
        };
        let is_uninstall = claim.workflow == "uninstall";
        let mut space = SpaceWait::default();
        loop {
            let report = deployment.commit_for_workflow(space.extent).await;
            let report_wait = |is_overdue| self.report_space_wait(&lease, is_overdue);
            let (files, problem) = space.assess(&report, is_uninstall, report_wait).await;
            match (delivery(files), problem) {
                (Delivery::Record, _) => return Ok(()),
                (Delivery::Wait, _) => tokio::time::sleep(WORKFLOW_RETRY_DELAY).await,
                (_, Some(error)) => return Err(error),
                (_, None) => {
                    let message = "another node took the directories before the files were stored";
                    return Err(OperationError::non_recoverable(message));
                }
            }
        }
    }

    async fn begin(
        &self,
        context: &OperationContext,
        lease: &Lease,
        services: &dyn OperationServices,
    ) -> std::result::Result<Session, OperationError> {
        let (Some(tenant), Some(id), Some(number)) =
            (&context.tenant, &context.deployment_id, context.deployment_number)
        else {
            return Err(OperationError::non_recoverable("the operation has no deployment"));
        };
        let loaded = self.shared.directories.accounts().load(tenant).await;
        loaded.map_err(|error| OperationError::recoverable(error.to_string()))?;
        let key = DeploymentKey::new(tenant, id, number);
        let mut retries = Retries::new();
        let started = Instant::now();
        loop {
            let beginning = async {
                // The operation's blueprint may have been uploaded through another node.
                self.shared.files.catch_up().await?;
                self.admit_deployment(tenant, number).await?;
                self.open_deployment(&key)?.begin(Some(lease.clone())).await
            };
            match beginning.await {
                Ok((session, warnings)) => {
                    log_warnings(services, warnings).await;
                    return Ok(session);
                }
                Err(error) if is_outage(&error) => retries.wait(&error.to_string(), services).await,
                Err(error) if error.is_out_of_space() && started.elapsed() < PULL_SPACE_TIMEOUT => {
                    self.shared.files.report_shortage(&error);
                    retries.wait(&error.to_string(), services).await;
                }
                Err(error) => {
                    let message = format!("failed to update the deployment's directories on this node: {error}");
                    return Err(OperationError::recoverable(message));
                }
            }
        }
    }

    async fn finish(
        &self,
        session: Session,
        lease: &Lease,
        outcome: Outcome,
        is_uninstall: bool,
        services: &dyn OperationServices,
    ) -> StoredAttempt {
        let purpose = match lease.has_task {
            true => Purpose::Result(json!(outcome).to_string()),
            false => Purpose::Final,
        };
        let commit = |extent| session.commit_extent(purpose.clone(), extent);
        let report_wait = |is_overdue| self.report_space_wait(lease, is_overdue);
        let conclusion = conclude(commit, report_wait, outcome, is_uninstall, services).await;
        drop(session);
        self.used.notify_one();
        let Some(step) = conclusion.remaining else {
            return StoredAttempt::without_lease(conclusion.outcome);
        };
        if lease.has_task && step != Delivery::Record {
            lease.logs.flush().await;
            let reply = json!(conclusion.outcome).to_string();
            let store_reply = || {
                self.shared
                    .store
                    .remote_task_reply(&self.shared.node.name, &lease.token_hash, &reply)
            };
            if let Err(error) = retry_on_unavailable(store_reply).await {
                tracing::error!(%error, "failed to store an operation's result");
            }
        }
        match step {
            Delivery::RecordIfOpen => StoredAttempt::without_lease(Outcome::Cancelled),
            _ => StoredAttempt::with_lease(conclusion.outcome),
        }
    }

    async fn report_space_wait(&self, lease: &Lease, is_overdue: bool) -> Result<bool> {
        let store = &self.shared.store;
        let must_stop = store.directory_report_space_wait(&lease.token_hash, is_overdue).await;
        must_stop.map_err(database_error)
    }

    /// Ends an attempt's lease if it still exists, and returns the attempt's outcome.
    pub async fn release(&self, renewed: &RenewedLease, attempt: StoredAttempt) -> Outcome {
        let lease = &renewed.lease;
        let release = || self.shared.store.directory_release(lease.deployment, &lease.token_hash);
        if attempt.has_lease
            && let Err(error) = retry_on_unavailable(release).await
        {
            tracing::warn!(%error, "failed to release a deployment's directories; the lease will expire");
        }
        attempt.outcome
    }
}

/// An attempt that has no processes and no files left to store.
pub struct StoredAttempt {
    pub outcome: Outcome,
    /// False if the lease was revoked, or has ended with the commit of the files.
    pub has_lease: bool,
}

impl StoredAttempt {
    fn with_lease(outcome: Outcome) -> Self {
        Self {
            outcome,
            has_lease: true,
        }
    }

    fn without_lease(outcome: Outcome) -> Self {
        Self {
            outcome,
            has_lease: false,
        }
    }
}

/// The directories of an operation that was running before this manager started.
pub struct Inherited {
    workdirs: Workdirs,
    session: Session,
    renewed: RenewedLease,
    is_uninstall: bool,
}

impl Inherited {
    /// Continues as [`Workdirs::run`] does after the start of the operation.
    pub async fn run(self, services: &dyn OperationServices, operation: impl Future<Output = Outcome>) -> Outcome {
        let outcome = with_checkpoints(&self.session, operation).await;
        let stored = self
            .workdirs
            .finish(self.session, &self.renewed.lease, outcome, self.is_uninstall, services)
            .await;
        self.workdirs.release(&self.renewed, stored).await
    }
}
