//! Starts what schedules say. Every manager looks at all of them; what two decide at once, the record takes once.

use conclave_runtime::Shutdown;
use conclave_schedules::{Due, Look, Timetable, decide};
use conclave_store::{Occurrence, Reader, ScheduleTerms, StoreError, StoredSchedule};
use jiff::Timestamp;
use serde_json::Value;

use crate::create::NewRequest;
use crate::error::StartError;
use crate::handle::Executor;
use crate::supervisor::POLL;

/// What an occurrence starts. Where another execution of the deployment is active, it waits for that one.
fn request(owner: &Reader, creator: i32, deployment: &str, terms: &ScheduleTerms) -> NewRequest {
    let flag = |name: &str| terms.arguments[name] == Value::Bool(true);
    let wait_after_fail = terms.arguments["wait_after_fail"].as_i64();
    NewRequest {
        tenant: owner.tenant.clone(),
        deployment: deployment.to_owned(),
        workflow: terms.workflow.clone(),
        parameters: terms.parameters.as_object().cloned().unwrap_or_default(),
        creator,
        username: owner.user.clone(),
        is_dry_run: flag("is_dry_run"),
        allow_custom_parameters: flag("allow_custom_parameters"),
        force: flag("force"),
        queue: true,
        scheduled_for: None,
        wait_after_fail: wait_after_fail
            .and_then(|seconds| i32::try_from(seconds).ok())
            .unwrap_or(600),
    }
}

impl Executor {
    /// Whether the workflow of a schedule could be started now. Nothing is stored.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn schedule_check(
        &self,
        owner: &Reader,
        creator: i32,
        deployment: &str,
        terms: &ScheduleTerms,
    ) -> Result<(), StartError> {
        self.prepare(request(owner, creator, deployment, terms)).await.map(drop)
    }

    /// Looks at schedules until the manager stops.
    pub(crate) async fn run_schedules(self, shutdown: Shutdown) {
        loop {
            if let Some(Err(error)) = shutdown.run_until(self.schedules_advance()).await {
                tracing::debug!(%error, "failed to poll schedules");
            }
            if !shutdown.sleep(POLL).await {
                return;
            }
        }
    }

    async fn schedules_advance(&self) -> Result<(), StoreError> {
        for (schedule, now) in self.store().schedules_due().await? {
            match self.occur(&schedule, now).await {
                Err(error @ (StoreError::Unavailable(_) | StoreError::UnknownOutcome)) => return Err(error),
                // It does not hold up the others.
                Err(error) => {
                    tracing::warn!(schedule = schedule.id, deployment = schedule.deployment, %error, "failed to evaluate a schedule")
                }
                Ok(()) => {}
            }
        }
        Ok(())
    }

    async fn occur(&self, schedule: &StoredSchedule, now: Timestamp) -> Result<(), StoreError> {
        let terms = &schedule.terms;
        let missed = async |why: &str, next| {
            tracing::warn!(
                schedule = schedule.id,
                deployment = schedule.deployment,
                why,
                "failed to start a scheduled execution"
            );
            self.store()
                .schedule_occur(schedule, Occurrence::Missed(why), next)
                .await
                .map(drop)
        };
        let timetable = match Timetable::stored(&terms.rule, terms.since, terms.until) {
            Ok(timetable) => timetable,
            Err(error) => return missed(&error.to_string(), None).await,
        };
        let decision = decide(&Look {
            timetable: &timetable,
            due: terms.next.unwrap_or(now),
            now,
            slip: terms.slip,
            is_busy: schedule.latest.is_some_and(|status| !status.is_end()),
        });
        let at = match decision.due {
            Due::Begins(at) => at,
            Due::TooLate => {
                let due = terms.next.unwrap_or(now);
                return missed(
                    &format!("missed: no manager could start the execution that was due at {due}"),
                    decision.next,
                )
                .await;
            }
            Due::Busy(at) => {
                return missed(
                    &format!("skipped at {at}: the previous execution had not finished"),
                    decision.next,
                )
                .await;
            }
        };
        let begun = match self
            .prepare(request(&schedule.owner, schedule.creator, &schedule.deployment, terms))
            .await
        {
            Ok(execution) => {
                let occurrence = Occurrence::Begins(at, &execution);
                let begun = self.store().schedule_occur(schedule, occurrence, decision.next).await;
                begun.map_err(StartError::from)
            }
            Err(error) => Err(error),
        };
        match begun {
            Ok(_) => Ok(()),
            // It is tried again, as long as it is not too late.
            Err(StartError::Store(error @ (StoreError::Unavailable(_) | StoreError::UnknownOutcome))) => Err(error),
            Err(error) => missed(&format!("not started at {at}: {error}"), decision.next).await,
        }
    }
}
