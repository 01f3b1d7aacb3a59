//! Schedules of deployments (docs/applications/automation.md#schedules).

use conclave_auth::Permission;
use conclave_model::{DeploymentId, JsonObject, New, OfDeployment, PutSchedule, Schedule, ScheduleId};
use conclave_runtime::clock;
use conclave_schedules::{Timetable, split_zone};
use conclave_store::{ListQuery, ScheduleSpec, StoreError, StoredSchedule};
use conclave_types::Feature;
use jiff::fmt::temporal::DateTimePrinter;
use jiff::tz::Offset;

use crate::schedule_spec::{new_schedule_spec, reject_if_never_due, update_schedule_spec};
use crate::{Error, Result, Session};

/// Maximum number of upcoming occurrences in a response.
const NEXT_OCCURRENCES_MAX: usize = 1000;

impl Session {
    pub async fn schedule_get(&self, id: ScheduleId, of: OfDeployment) -> Result<Schedule> {
        let query = ListQuery::all(self.scope())
            .with("id", &id)
            .with("deployment_id", &of.deployment_id);
        let found = self.store.find(&query).await?.pop();
        Ok(with_next_occurrences(
            found.ok_or_else(|| StoreError::not_found("ExecutionSchedule", id))?,
        ))
    }

    pub async fn schedule_create(
        &self,
        id: New<ScheduleId>,
        of: OfDeployment,
        request: PutSchedule,
    ) -> Result<Schedule> {
        let deployment = self.modifiable(&of.deployment_id).await?;
        self.accept_schedule_parameters(deployment.id(), &request.parameters)
            .await?;
        self.check_zone_is_supported(&request)?;
        let parameters = request.parameters.clone();
        let spec = new_schedule_spec(request, clock::now())?;
        reject_if_never_due(&spec, clock::now())?;
        self.reject_decimal_parameters(deployment.id(), &spec.workflow, &parameters)
            .await?;
        let creator = self.user_id();
        self.executor.schedule_check(deployment.clone(), creator, &spec).await?;
        self.store.schedule_create(&deployment, &id, &spec).await?;
        self.schedule_get(id.into_inner(), of).await
    }

    pub async fn schedule_update(&self, id: ScheduleId, of: OfDeployment, request: PutSchedule) -> Result<Schedule> {
        let deployment = self.modifiable(&of.deployment_id).await?;
        self.accept_schedule_parameters(deployment.id(), &request.parameters)
            .await?;
        self.check_zone_is_supported(&request)?;
        loop {
            let stored = self
                .store
                .schedule_get(deployment.tenant(), deployment.id(), &id)
                .await?;
            let spec = update_schedule_spec(request.clone(), stored.spec.clone(), clock::now())?;
            self.check_editor(&deployment, &stored, &spec).await?;
            self.reject_decimal_parameters(deployment.id(), &spec.workflow, &request.parameters)
                .await?;
            if spec.since != stored.spec.since || spec.rule != stored.spec.rule {
                reject_if_never_due(&spec, clock::now())?;
            }
            if spec.enabled {
                self.executor
                    .schedule_check(deployment.clone(), stored.creator, &spec)
                    .await?;
            }
            // An occurrence may have started in the meantime. In that case, the loop retries with the new state.
            if self.store.schedule_change(&deployment, &stored, &spec).await? {
                return self.schedule_get(id, of).await;
            }
        }
    }

    pub async fn schedule_delete(&self, id: ScheduleId, of: OfDeployment) -> Result<()> {
        let deployment = self.modifiable(&of.deployment_id).await?;
        Ok(self.store.schedule_delete(&deployment, &id).await?)
    }

    fn check_zone_is_supported(&self, request: &PutSchedule) -> Result<()> {
        let (zone, _) = split_zone(request.recurrence.as_deref().unwrap_or_default());
        if zone.is_some() && !self.cluster.supports(Feature::ScheduleTimeZones) {
            return Err(Error::bad_request(
                "recurrence: a time zone needs a finalized upgrade. Use UTC, or run \
                 `conclave cluster upgrade finalize`",
            ));
        }
        Ok(())
    }

    async fn accept_schedule_parameters(&self, deployment: &DeploymentId, parameters: &JsonObject) -> Result<()> {
        self.authorize_operation_inputs(parameters)?;
        self.reject_masked_values(deployment, "parameters", parameters).await?;
        self.record_sent_secrets(deployment, &parameters.values().cloned().collect())
            .await
    }

    /// Checks that the caller may make this change. A schedule runs with its creator's permissions, so users who may
    /// have fewer can only disable it.
    async fn check_editor(
        &self,
        deployment: &conclave_store::WritableResource<DeploymentId>,
        stored: &StoredSchedule,
        new: &ScheduleSpec,
    ) -> Result<()> {
        let only_disables = !new.enabled
            && *new
                == ScheduleSpec {
                    enabled: false,
                    next: new.next,
                    ..stored.spec.clone()
                };
        if only_disables || self.user_id() == stored.creator {
            return Ok(());
        }
        if self.authorize(Permission::Administrators).is_ok() {
            // The editor could otherwise approve a request that only carries the creator's name.
            if self
                .store
                .requires_approval(deployment.tenant(), deployment.id())
                .await?
            {
                return Err(Error::forbidden(format!(
                    "the deployment requires approvals, so only `{}` can change the schedule `{}`; you can disable or \
                     delete it",
                    stored.owner.user, stored.id
                )));
            }
            return Ok(());
        }
        Err(Error::forbidden(format!(
            "the schedule `{}` runs as user `{}`, so only that user or a manager of the tenant can change it; \
             you can disable or delete it",
            stored.id, stored.owner.user
        )))
    }
}

pub fn with_next_occurrences(mut schedule: Schedule) -> Schedule {
    let table = Timetable::from_stored(&schedule.rule, schedule.since.0, schedule.until.map(|until| until.0)).ok();
    let next = table
        .iter()
        .flat_map(|table| table.after(clock::now()).take(NEXT_OCCURRENCES_MAX));
    // A list can have a million dates, for which `strftime` would interpret its format each time.
    let printer = DateTimePrinter::new().separator(b' ').precision(Some(0));
    let print = |at| printer.datetime_to_string(&Offset::UTC.to_datetime(at));
    schedule.all_next_occurrences = next.map(print).collect();
    schedule
}
