//! Routes for stored task graphs, and for the state that a plugin's workflow code reports.

use axum::http::request::Parts;
use conclave_model::{
    ErrorCode, Operation, OperationFilters, OperationId, OperationState, TasksGraph, UpdateOperation,
};
use conclave_services::{Result, Session};
use conclave_store::JsonText;
use serde_json::json;

use crate::agent_api::TaskCaller;
use crate::list::{Listed, Selection, list};
use crate::object;
use crate::reply::{GetOptions, Include, Rendered};
use crate::route_table::Route;
use crate::state::RestState;

/// Maximum size of a posted graph. It allows for a thousand node instances with 20 tasks each, where every task is
/// stored with all of its arguments. It also applies to one task and to its result, which a workflow posts again.
const GRAPH_BYTES_MAX: usize = 256 << 20;

pub(super) fn routes() -> Vec<Route> {
    routes! {
        /// Lists the task graphs of executions.
        GET "/tasks_graphs", Operations => list<TasksGraph>(selection: Raw);
        /// Stores a task graph. Only the process of the execution's workflow may do this.
        POST "/tasks_graphs", Operations =>
            Session::graph_create(request: LenientBody).created().body_limit(GRAPH_BYTES_MAX).precondition(is_workflow)
                .audited_for_users("create task graph", "name operations:hidden");
        /// Stores a task graph. The Python client repeats the path segment.
        POST "/tasks_graphs/tasks_graphs", Operations =>
            Session::graph_create(request: LenientBody).created().body_limit(GRAPH_BYTES_MAX).precondition(is_workflow)
                .audited_for_users("create task graph", "name operations:hidden");
        /// Lists the tasks of graphs.
        GET "/operations", Operations => operations(filters: Query, selection: Raw);
        /// Returns a task.
        GET "/operations/{id}", Operations =>
            operation(id: Path, options: Query, state: Raw, parts: Raw).errors(&[ErrorCode::NoSuchIncludeField]);
        /// Adds a task to a graph. Only the process of the execution's workflow may do this.
        PUT "/operations/{id}", Operations => Session::operation_create(id: Path, request: LenientBody).created()
            .body_limit(GRAPH_BYTES_MAX)
                .audited_for_users("create operation", "graph_id name type state dependencies parameters:keys");
        /// Stores the state of a task, as reported by its workflow process or its agent.
        PATCH "/operations/{id}", Operations =>
            operation_update(id: Path, request: LenientBody, state: Raw, parts: Raw).body_limit(GRAPH_BYTES_MAX)
                .audited_for_users("update operation", "state result:hidden exception:hidden exception_causes:hidden");
        /// Stores the status of an execution, as reported by its workflow process.
        PATCH "/executions/{id}", Operations =>
            Session::execution_status_report(id: Path, request: LenientBody).errors(&[ErrorCode::InvalidStatusUpdate])
                .audited_for_users("report execution status", "status error:hidden");
    }
}

fn is_workflow(session: &Session) -> Result<()> {
    session.workflow_recorder().map(drop)
}

async fn operations(
    session: &Session,
    filters: OperationFilters,
    mut selection: Selection<Operation>,
) -> Listed<Operation> {
    if filters.skip_internal {
        selection.require("type", &["RemoteWorkflowTask", "SubgraphTask"]);
    }
    list(session, selection).await
}

async fn operation(
    session: &Session,
    id: OperationId,
    options: GetOptions,
    state: RestState,
    parts: Parts,
) -> Result<Rendered<Operation>> {
    // A Python agent treats an operation that is already started as interrupted, so a task that it has not taken yet is
    // reported as `sent`.
    let caller = TaskCaller::from_headers(&state, &parts.headers).await?;
    if let Some(TaskCaller { agent, task, .. }) = caller
        && task.taken_by.is_none()
        && task.offer.id == id
    {
        let sent = json!({"id": id, "tenant_name": agent.tenant, "state": OperationState::Sent, "parameters": {}});
        return Ok(Rendered::object(JsonText::of(&sent)?, Include::default()));
    }
    object::get::<Operation>(session, id, options).await
}

async fn operation_update(
    session: &Session,
    id: OperationId,
    request: UpdateOperation,
    state: RestState,
    parts: Parts,
) -> Result<()> {
    match TaskCaller::from_headers(&state, &parts.headers).await? {
        Some(TaskCaller { agent, task, .. }) => session.operation_claim(&agent, &task, request).await,
        None => session.operation_update(id, request).await,
    }
}
