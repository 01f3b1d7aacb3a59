//! Starts scheduled executions. Every manager polls all schedules. If two managers start the same occurrence
//! concurrently, the database accepts only one.

use conclave_auth::Permission;
use conclave_model::{DEFAULT_WAIT_AFTER_FAIL, DeploymentId, ExecutionArguments, Strictness, parse};
use conclave_runtime::Tasks;
use conclave_runtime::job::{self, Job};
use conclave_schedules::{DueAction, DueSchedule, Timetable, decide};
use conclave_store::WritableResource;
use conclave_store::{Occurrence, ScheduleSpec, StoreError, StoredSchedule, Transient, WorkKind};
use jiff::Timestamp;

use crate::create::StartExecutionRequest;
use crate::error::StartError;
use crate::handle::Executor;
use crate::permissions::authorize_on_behalf;
use crate::supervisor::{MAX_BATCH_AGE, POLL_INTERVAL};

/// Builds the request for one occurrence. The execution is queued if another execution of the deployment is active.
fn request(deployment: WritableResource<DeploymentId>, creator: i32, terms: &ScheduleSpec) -> StartExecutionRequest {
    // An imported schedule may have arguments of any form.
    let arguments: ExecutionArguments = parse("", terms.arguments.clone(), Strictness::Lenient).unwrap_or_default();
    StartExecutionRequest {
        deployment,
        workflow: terms.workflow.clone(),
        parameters: terms.parameters.as_object().cloned().unwrap_or_default(),
        creator,
        is_dry_run: arguments.is_dry_run.unwrap_or_default(),
        allow_custom_parameters: arguments.allow_custom_parameters.unwrap_or_default(),
        force: arguments.force.unwrap_or_default(),
        queue: true,
        scheduled_for: None,
        wait_after_fail: arguments.wait_after_fail.unwrap_or(DEFAULT_WAIT_AFTER_FAIL),
    }
}

impl Executor {
    /// Checks whether a schedule's workflow could be started now. Nothing is stored.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn schedule_check(
        &self,
        deployment: WritableResource<DeploymentId>,
        creator: i32,
        terms: &ScheduleSpec,
    ) -> Result<(), StartError> {
        self.prepare(request(deployment, creator, terms)).await.map(drop)
    }

    pub(crate) fn start_schedule_job(&self, tasks: &Tasks) {
        let job = Job::new("schedules")
            .every(POLL_INTERVAL)
            .max_age(MAX_BATCH_AGE)
            .quiet();
        tasks.spawn_job(job, job::from_fn(self.clone(), Self::schedules_advance));
    }

    async fn schedules_advance(self) -> Result<(), StoreError> {
        if !self.store().may_have_work(WorkKind::Schedules).await {
            return Ok(());
        }
        let mut result = Ok(());
        for (schedule, now) in self.store().schedules_due().await? {
            match self.start_occurrence(&schedule, now).await {
                Err(error) if error.is_transient() => return Err(error),
                // A failing schedule does not block the others.
                Err(error) => {
                    let deployment = &schedule.deployment;
                    if let StoreError::Internal(reason) = &error {
                        let message = format!("schedule {} of {deployment}: {reason}", schedule.id);
                        result = Err(StoreError::Internal(message));
                    } else {
                        // A tenant can cause the other errors, for example by deleting the deployment.
                        tracing::warn!(schedule = schedule.id, %deployment, %error, "failed to evaluate a schedule");
                    }
                }
                Ok(()) => {}
            }
        }
        result
    }

    async fn start_occurrence(&self, schedule: &StoredSchedule, now: Timestamp) -> Result<(), StoreError> {
        let terms = &schedule.spec;
        let missed = async |why: &str, next| {
            tracing::warn!(
                schedule = schedule.id,
                deployment = %schedule.deployment,
                why,
                "failed to start a scheduled execution"
            );
            self.store()
                .schedule_apply_occurrence(schedule, Occurrence::Missed(why), next)
                .await
                .map(drop)
        };
        let timetable = match Timetable::from_stored(&terms.rule, terms.since, terms.until) {
            Ok(timetable) => timetable,
            Err(error) => return missed(&error.to_string(), None).await,
        };
        let decision = decide(&DueSchedule {
            timetable: &timetable,
            due: terms.next.unwrap_or(now),
            now,
            slip: terms.slip,
            is_busy: schedule.latest.is_some_and(|status| !status.is_final()),
        });
        let at = match decision.action {
            DueAction::Start(at) => at,
            DueAction::TooLate => {
                let due = terms.next.unwrap_or(now);
                return missed(
                    &format!("missed: no manager could start the execution that was due at {due}"),
                    decision.next,
                )
                .await;
            }
            DueAction::Busy(at) => {
                return missed(
                    &format!("skipped at {at}: the previous execution had not finished"),
                    decision.next,
                )
                .await;
            }
        };
        let owner = &schedule.owner;
        let checked = authorize_on_behalf(self.store(), owner, Permission::ExecutionStart, &schedule.deployment);
        let deployment = match checked.await {
            Err(StoreError::Forbidden(reason)) => {
                return missed(&format!("not started at {at}: {reason}"), decision.next).await;
            }
            checked => checked?,
        };
        let started = match self.prepare(request(deployment, schedule.creator, terms)).await {
            Ok(execution) => {
                let occurrence = Occurrence::Started(at, &execution);
                let started = self
                    .store()
                    .schedule_apply_occurrence(schedule, occurrence, decision.next)
                    .await;
                started.map_err(StartError::from)
            }
            Err(error) => Err(error),
        };
        match started {
            Ok(_) => Ok(()),
            // The next poll retries, unless the occurrence is too late by then.
            Err(StartError::Store(error)) if error.is_transient() => Err(error),
            Err(StartError::Store(StoreError::ProviderUnavailable(reason))) => {
                self.store().schedule_postpone(schedule, &reason).await
            }
            Err(error) => missed(&format!("not started at {at}: {error}"), decision.next).await,
        }
    }
}
