//! Starts scheduled executions. Every manager polls all schedules. If two managers start the same occurrence
//! concurrently, the database accepts only one.
//!
//! The polls continue while the tenants' tasks work through a backlog. The database records them, so only a gap
//! between the polls of all managers makes an occurrence late.

use std::collections::HashSet;
use std::sync::Arc;

use conclave_auth::Permission;
use conclave_model::{DEFAULT_WAIT_AFTER_FAIL, DeploymentId, ExecutionArguments, Strictness, TenantName, parse};
use conclave_runtime::Tasks;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_schedules::{DueAction, DueSchedule, Postponements, Timetable, decide};
use conclave_store::WritableResource;
use conclave_store::{BacklogEntry, DueOccurrence, Occurrence, ScheduleSpec, StoreError, Transient, WorkKind};
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::create::StartExecutionRequest;
use crate::error::StartError;
use crate::handle::Executor;
use crate::permissions::authorize_on_behalf;
use crate::supervisor::{MAX_BATCH_AGE, POLL_INTERVAL};
use crate::tenant_tasks::{TenantTask, TenantTasks};

/// The number of tenants for which a manager handles an occurrence at the same time. It leaves database connections
/// for the executions.
const CONCURRENT_TENANTS: usize = 8;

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
            .only_while(self.work_condition())
            .quiet();
        let starter = OccurrenceStarter {
            executor: self.clone(),
            turns: Semaphore::new(CONCURRENT_TENANTS),
            postponements: Mutex::default(),
        };
        let scheduler = Scheduler {
            starter: Arc::new(starter),
            tenants: TenantTasks::new("due schedules", tasks),
        };
        tasks.spawn_job(job, scheduler);
    }
}

struct Scheduler {
    starter: Arc<OccurrenceStarter>,
    tenants: TenantTasks,
}

impl Work for Scheduler {
    async fn round(&mut self) -> RoundResult {
        let store = self.starter.executor.store();
        let busy = self.tenants.begin_poll();
        let backlog = if store.may_have_work(WorkKind::Schedules).await {
            store.schedules_poll(&busy).await?
        } else {
            Vec::new()
        };
        self.starter.forget_handled_postponements(&busy, &backlog);
        let found = backlog.into_iter().map(|entry| (entry.tenant.clone(), entry));
        let start_all = |task, entries| Arc::clone(&self.starter).start_all(task, entries);
        self.tenants.finish_poll(&busy, found, start_all);
        self.tenants.check()?;
        Ok(Round::Done)
    }
}

struct OccurrenceStarter {
    executor: Executor,
    /// A task takes a permit for each occurrence. The semaphore is fair, so the tenants take turns.
    turns: Semaphore,
    postponements: Mutex<Postponements<BacklogEntry>>,
}

/// The effect of an attempt on the later schedules of the same deployment.
#[derive(PartialEq, Eq)]
enum LaterSchedules {
    MayStart,
    /// The occurrence may still be due, because its deployment was locked. A later one must not overtake it.
    MustWait,
}

impl OccurrenceStarter {
    /// Handles the due schedules of one tenant. Those that stay due are left to the next poll.
    async fn start_all(self: Arc<Self>, task: TenantTask, backlog: Vec<BacklogEntry>) -> Result<(), String> {
        let mut result = Ok(());
        let mut locked = HashSet::new();
        for entry in &backlog {
            let deployment = &entry.deployment;
            if locked.contains(deployment) {
                continue;
            }
            let _turn = self.turns.acquire().await.map_err(|error| error.to_string())?;
            let schedule = &entry.schedule;
            match self.start_if_due(entry).await {
                Ok(LaterSchedules::MayStart) => {}
                Ok(LaterSchedules::MustWait) => {
                    locked.insert(deployment);
                }
                Err(error) if error.is_transient() => return Err(error.to_string()),
                // A failing schedule does not block the others.
                Err(StoreError::Internal(reason)) => {
                    result = Err(format!("schedule {schedule} of {deployment}: {reason}"))
                }
                // A tenant can cause the other errors, for example by deleting the deployment.
                Err(error) => tracing::warn!(schedule, %deployment, %error, "failed to evaluate a schedule"),
            }
            task.record_progress();
        }
        result
    }

    async fn start_if_due(&self, entry: &BacklogEntry) -> Result<LaterSchedules, StoreError> {
        let store = self.executor.store();
        let Some(due) = store.schedule_get_due(entry).await? else {
            return Ok(LaterSchedules::MayStart);
        };
        let terms = &due.schedule.spec;
        let timetable = match Timetable::from_stored(&terms.rule, terms.since, terms.until) {
            Ok(timetable) => timetable,
            Err(error) => return self.skip(&due, &error.to_string(), None).await,
        };
        let first = terms.next.unwrap_or(due.now);
        let decision = decide(&DueSchedule {
            timetable: &timetable,
            due: first,
            now: due.now,
            seen_at: due.seen_at,
            slip: terms.slip,
            is_busy: due.schedule.latest.is_some_and(|status| !status.is_final()),
        });
        let reason = match decision.action {
            DueAction::Start(at) => return self.start(entry, &due, at, decision.next).await,
            DueAction::TooLate => format!("missed: no manager could start the execution that was due at {first}"),
            DueAction::Busy(at) => format!("skipped at {at}: the previous execution had not finished"),
        };
        self.skip(&due, &reason, decision.next).await
    }

    async fn start(
        &self,
        entry: &BacklogEntry,
        due: &DueOccurrence,
        at: Timestamp,
        next: Option<Timestamp>,
    ) -> Result<LaterSchedules, StoreError> {
        let store = self.executor.store();
        let schedule = &due.schedule;
        let checked = authorize_on_behalf(store, &schedule.owner, Permission::ExecutionStart, &schedule.deployment);
        let deployment = match checked.await {
            Err(StoreError::Forbidden(reason)) => {
                return self.skip(due, &format!("not started at {at}: {reason}"), next).await;
            }
            checked => checked?,
        };
        let request = request(deployment, schedule.creator, &schedule.spec);
        let started = match self.executor.prepare(request).await {
            Ok(execution) => {
                let applied = self.apply(due, Occurrence::Started(at, &execution), next).await;
                applied.map_err(StartError::from)
            }
            Err(error) => Err(error),
        };
        match started {
            Ok(later) => Ok(later),
            Err(StartError::Store(error)) if error.is_transient() => Err(error),
            Err(StartError::Store(StoreError::ProviderUnavailable(reason))) if self.may_postpone(entry, due) => {
                store.schedule_postpone(schedule, &reason).await?;
                Ok(LaterSchedules::MayStart)
            }
            Err(error) => self.skip(due, &format!("not started at {at}: {error}"), next).await,
        }
    }

    async fn skip(
        &self,
        due: &DueOccurrence,
        why: &str,
        next: Option<Timestamp>,
    ) -> Result<LaterSchedules, StoreError> {
        tracing::warn!(
            schedule = due.schedule.id,
            deployment = %due.schedule.deployment,
            why,
            "failed to start a scheduled execution"
        );
        self.apply(due, Occurrence::Missed(why), next).await
    }

    async fn apply(
        &self,
        due: &DueOccurrence,
        occurrence: Occurrence<'_>,
        next: Option<Timestamp>,
    ) -> Result<LaterSchedules, StoreError> {
        let store = self.executor.store();
        if store.schedule_apply_occurrence(&due.schedule, occurrence, next).await? {
            return Ok(LaterSchedules::MayStart);
        }
        Ok(LaterSchedules::MustWait)
    }

    /// Returns whether an occurrence may keep waiting for its secrets provider.
    fn may_postpone(&self, entry: &BacklogEntry, due: &DueOccurrence) -> bool {
        let slip = due.schedule.spec.slip;
        self.postponements.lock().postpone(entry.clone(), due.now, slip)
    }

    fn forget_handled_postponements(&self, busy: &[TenantName], backlog: &[BacklogEntry]) {
        let listed: HashSet<&BacklogEntry> = backlog.iter().collect();
        let is_still_due = |entry: &BacklogEntry| busy.contains(&entry.tenant) || listed.contains(entry);
        self.postponements.lock().retain(is_still_due);
    }
}
