//! Routes for executions, their groups and their schedules.

use conclave_model::{
    DeleteExecutions, DeletedExecutions, Deployment, ErrorCode, Execution, ExecutionDetails, ExecutionFilters,
    ExecutionGroup, ExecutionId, List, Schedule,
};
use conclave_runtime::compute;
use conclave_services::{Result, Session, with_next_occurrences};
use conclave_store::JsonText;

use crate::list::{Listed, Selection, list};
use crate::object;
use crate::reply::{GetOptions, Include, Rendered};
use crate::route_table::Route;

const START_ERRORS: &[ErrorCode] = &[
    ErrorCode::NonexistentWorkflow,
    ErrorCode::UnavailableWorkflow,
    ErrorCode::IllegalExecutionParameters,
    ErrorCode::ExistingRunningExecution,
    ErrorCode::DependentExists,
    ErrorCode::EnteringMaintenance,
];

pub(super) fn routes() -> Vec<Route> {
    routes! {
        /// Lists executions.
        GET "/executions", ExecutionList =>
            executions(filters: Query, selection: Raw).errors(&[ErrorCode::NotFound]);
        /// Starts, queues or schedules a workflow on a deployment.
        POST "/executions", ExecutionStart =>
            Session::execution_start(request: Body).created().errors(START_ERRORS).idempotent()
                .audited("start execution", "deployment_id workflow_id id parameters:keys allow_custom_parameters \
                    force queue dry_run scheduled_time wait_after_fail")
                .actions(&[("dry_run", "true", "start dry run"), ("scheduled_time", "*", "schedule execution")])
                .checkable();
        /// Returns the instances that a request to start a workflow would create, change or delete.
        POST "/execution-previews", ExecutionStart =>
            Session::execution_preview(request: Body).errors(START_ERRORS).read_only();
        /// Deletes finished executions with their events.
        DELETE "/executions", ExecutionDelete => delete(filters: Query, selection: Raw, request: Body)
            .audited("delete executions", "_range _all_tenants id workflow_id status deployment_id created_by \
                keep_last to_datetime");
        /// Returns an execution, and what it is waiting for.
        GET "/executions/{id}", ExecutionGet =>
            get(id: Path, options: Query).errors(&[ErrorCode::NoSuchIncludeField]);
        /// Cancels or resumes an execution.
        POST "/executions/{id}", ExecutionCancel => Session::execution_control(id: Path, request: Body).idempotent()
            .audited("control execution", "action")
            .actions(&[
                ("action", "cancel", "cancel execution"),
                ("action", "force-cancel", "force-cancel execution"),
                ("action", "kill", "kill execution"),
                ("action", "resume", "resume execution"),
                ("action", "force-resume", "force-resume execution"),
            ]).checkable();
        /// Returns an execution's request for approval, with its preview.
        GET "/executions/{id}/approval", ExecutionGet => Session::approval_get(id: Path).uncached();
        /// Approves another user's execution, which then begins.
        POST "/executions/{id}/approve", ExecutionApprove => Session::approval_decide[true](id: Path, request: Body)
            .audited("approve execution", "comment").checkable();
        /// Rejects another user's execution, which then fails without running.
        POST "/executions/{id}/reject", ExecutionApprove => Session::approval_decide[false](id: Path, request: Body)
            .audited("reject execution", "comment").checkable();
        /// Returns whether an execution has left the queue.
        GET "/executions/{id}/should-start", ExecutionShouldStart => Session::execution_should_start(id: Path);
        /// Lists execution groups.
        GET "/execution-groups", ExecutionGroupList => list<ExecutionGroup>(selection: Raw);
        /// Starts a workflow on several deployments.
        POST "/execution-groups", ExecutionGroupCreate =>
            Session::execution_group_start(request: Body).errors(START_ERRORS).idempotent()
                .audited("start execution group", "workflow_id deployment_group_id deployment_ids \
                    default_parameters:keys parameters:keys force concurrency max_failures");
        /// Returns an execution group.
        GET "/execution-groups/{id}", ExecutionGroupGet =>
            object::get<ExecutionGroup>(id: Path, options: Query).errors(&[ErrorCode::NoSuchIncludeField]);
        /// Cancels or resumes the executions of a group.
        POST "/execution-groups/{id}", ExecutionGroupCancel =>
            Session::execution_group_control(id: Path, request: Body).idempotent()
                .audited("control execution group", "action")
                .actions(&[
                    ("action", "cancel", "cancel execution group"),
                    ("action", "force-cancel", "force-cancel execution group"),
                    ("action", "kill", "kill execution group"),
                    ("action", "resume", "resume execution group"),
                    ("action", "force-resume", "force-resume execution group"),
                ]).checkable();
        /// Cancels the remaining updates of a group, and starts a group that undoes the successful ones.
        POST "/execution-groups/{id}/revert", ExecutionGroupCreate =>
            Session::execution_group_revert(id: Path).errors(START_ERRORS).idempotent()
                .audited("revert execution group", "").checkable();
        /// Changes the concurrency, the limit of failures or the outcome groups of an execution group.
        PATCH "/execution-groups/{id}", ExecutionGroupUpdate =>
            Session::execution_group_update(id: Path, request: Body)
                .audited("update execution group", "concurrency max_failures success_group_id failure_group_id")
                .checkable();
        /// Lists schedules.
        GET "/execution-schedules", ExecutionScheduleList => schedules(selection: Raw);
        /// Returns a schedule with its next occurrences.
        GET "/execution-schedules/{id}", ExecutionScheduleGet => Session::schedule_get(id: Path, of: Query);
        /// Creates a schedule, which runs with the caller's permissions.
        PUT "/execution-schedules/{id}", ExecutionScheduleCreate =>
            Session::schedule_create(id: Path, of: Query, request: Body).created().errors(START_ERRORS).idempotent()
                .audited("create schedule", "deployment_id workflow_id parameters:keys execution_arguments since \
                    until recurrence count weekdays rrule slip stop_on_fail enabled reset");
        /// Changes a schedule.
        PATCH "/execution-schedules/{id}", ExecutionScheduleCreate =>
            Session::schedule_update(id: Path, of: Query, request: Body).created().errors(START_ERRORS)
                .audited("update schedule", "deployment_id workflow_id parameters:keys execution_arguments since \
                    until recurrence count weekdays rrule slip stop_on_fail enabled reset")
                .actions(&[("enabled", "false", "pause schedule"), ("enabled", "true", "resume schedule")]).checkable();
        /// Deletes a schedule.
        DELETE "/execution-schedules/{id}", ExecutionScheduleCreate =>
            Session::schedule_delete(id: Path, of: Query).audited("delete schedule", "deployment_id").checkable();
    }
}

/// Clients poll this route, so `waits_for` is not queried if `_include` omits it.
async fn get(session: &Session, id: ExecutionId, options: GetOptions) -> Result<Rendered<ExecutionDetails>> {
    let include = Include::of::<ExecutionDetails>(options._include.as_deref())?;
    let json = match include.omits(&["waits_for", "can_resume"]) {
        true => object::stored_fields::<Execution>(session, id, &include).await?,
        false => JsonText::of(&session.execution_get(id).await?)?,
    };
    Ok(Rendered::object(json, include))
}

async fn executions(
    session: &Session,
    filters: ExecutionFilters,
    mut selection: Selection<Execution>,
) -> Listed<Execution> {
    if !filters._include_system_workflows {
        selection.require("is_system_workflow", &["false"]);
    }
    if let Some(group) = &filters._group_id {
        selection.require("execution_group_id", &[group]);
    }
    let page = selection.fetch_included(session).await?;
    // After deleting a deployment, a client polls its executions until the deployment is gone. An empty list therefore
    // returns 404 if the deployment does not exist.
    for id in selection
        .values_of("deployment_id")
        .filter(|_| page.items.is_empty())
        .unwrap_or_default()
    {
        let only_id = Include::of::<Deployment>(Some("id"))?;
        object::stored_fields::<Deployment>(session, id.clone().into(), &only_id).await?;
    }
    selection.respond_unparsed(page)
}

async fn delete(
    session: &Session,
    filters: ExecutionFilters,
    mut selection: Selection<Execution>,
    request: DeleteExecutions,
) -> Result<List<DeletedExecutions>> {
    if let Some(group) = &filters._group_id {
        selection.require("execution_group_id", &[group]);
    }
    Ok(List::complete(vec![
        session.executions_delete(&selection.query, request).await?,
    ]))
}

async fn schedules(session: &Session, selection: Selection<Schedule>) -> Listed<Schedule> {
    if selection.include::<Schedule>()?.omits(&["all_next_occurrences"]) {
        return list(session, selection).await;
    }
    let page = selection.fetch_unparsed(session).await?;
    let complete = |stored: JsonText| Result::<_>::Ok(JsonText::of(&with_next_occurrences(stored.decode()?))?);
    selection.respond_unparsed(compute(move || page.try_map(complete)).await??)
}
