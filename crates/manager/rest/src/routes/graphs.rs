//! Routes for stored task graphs, and for the state that a plugin's workflow code reports. Only the workflow's own
//! process may write that state, and only while the manager that started it owns the execution.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use conclave_executor::{OperationUpdate, WorkflowRecorder};
use conclave_store::{AgentChange, Resource, StoredOperation};
use conclave_types::{ExecutionStatus, GraphId, OperationId, OperationState};
use serde_json::Value;

use crate::agent_api::TaskCaller;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{ListParams, get_resource, list_resources};
use crate::request_schema::BodyKind;
use crate::request_schema::JsonKind::{Any, List, Mapping, Text};
use crate::route_table::Routes;
use crate::state::{Object, RestState};

/// Maximum size of a posted graph. It allows for a thousand node instances with 20 tasks each, where every task is
/// stored with all of its arguments.
const GRAPH_BYTES_MAX: usize = 256 << 20;

pub(super) fn routes() -> Routes {
    Routes::default()
        .post("/tasks_graphs", "operations", create)
        .fields(Text, &["name", "execution_id"])
        .fields(List, &["operations"])
        .body_kind(BodyKind::OpenFields)
        // The Python client repeats the path segment.
        .post("/tasks_graphs/tasks_graphs", "operations", create)
        .fields(Text, &["name", "execution_id"])
        .fields(List, &["operations"])
        .body_kind(BodyKind::OpenFields)
        .body_limit(GRAPH_BYTES_MAX)
        .with_precondition(|state, caller| caller_workflow_record(state, caller).map(drop))
        .get("/tasks_graphs", "operations", graphs)
        .lists(Resource::TASKS_GRAPHS)
        .get("/operations", "operations", operations)
        .lists(Resource::OPERATIONS)
        .get("/operations/{id}", "operations", operation)
        .put("/operations/{id}", "operations", operation_create)
        .fields(Text, &["graph_id", "name", "type"])
        .fields(List, &["dependencies"])
        .fields(Mapping, &["parameters"])
        .body_kind(BodyKind::OpenFields)
        .patch("/operations/{id}", "operations", operation_update)
        .fields(Text, &["state", "exception"])
        .fields(Any, &["result", "exception_causes"])
        .body_kind(BodyKind::OpenFields)
        .patch("/executions/{id}", "operations", execution_update)
        .fields(Text, &["status", "error"])
        .body_kind(BodyKind::OpenFields)
}

async fn graphs(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    list_resources(&state, &caller, Resource::TASKS_GRAPHS, query.as_deref()).await
}

async fn operations(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    let mut params = ListParams::parse(Resource::OPERATIONS, caller.scope(), query.as_deref())?;
    let is_internal = |(name, _): &(String, Vec<String>)| name == "skip_internal";
    if let Some(index) = params.query.equal.iter().position(is_internal) {
        let (name, values) = &mut params.query.equal[index];
        if values.iter().any(|value| value.eq_ignore_ascii_case("true")) {
            *name = "type".into();
            *values = ["RemoteWorkflowTask", "SubgraphTask"].map(str::to_owned).to_vec();
        } else {
            params.query.equal.remove(index);
        }
    }
    params.respond(&state.store, Resource::OPERATIONS).await
}

async fn operation(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> Result<Json<Object>, ApiError> {
    // A Python agent treats an operation that is already started as interrupted, so a task that it has not taken yet is
    // reported as `sent`.
    let task_caller = TaskCaller::from_headers(&state, &headers).await?;
    if task_caller.is_some_and(|TaskCaller { task, .. }| task.taken_by.is_none() && task.offer.id.to_string() == id) {
        return Ok(Json(serde_json::json!({"id": id, "state": "sent", "parameters": {}})));
    }
    get_resource(&state, &caller, Resource::OPERATIONS, &id, None).await
}

/// Checks that the body is a JSON object and returns the record of the calling workflow process.
fn record(state: &RestState, caller: &Caller, body: &Value) -> Result<WorkflowRecorder, ApiError> {
    if !body.is_object() {
        return Err(ApiError::bad_request("a JSON object is expected"));
    }
    caller_workflow_record(state, caller)
}

fn caller_workflow_record(state: &RestState, caller: &Caller) -> Result<WorkflowRecorder, ApiError> {
    // The status is 400 because clients retry a 403 for a minute.
    let Some((execution, _)) = &caller.principal.execution else {
        return Err(ApiError::bad_request("only a workflow process may write this"));
    };
    let missing = || {
        ApiError::bad_request(format!(
            "execution {execution} is not a plugin workflow that this manager is running"
        ))
    };
    state.executor.workflow_recorder(*execution).ok_or_else(missing)
}

fn required_string<'b>(body: &'b Value, key: &str) -> Result<&'b str, ApiError> {
    body[key]
        .as_str()
        .ok_or_else(|| ApiError::bad_request(format!("{key}: a string is required")))
}

fn id(text: &str) -> Result<OperationId, ApiError> {
    text.parse()
        .map_err(|_| ApiError::bad_request(format!("{text} is not a valid operation ID")))
}

fn parse_state(text: &str) -> Result<OperationState, ApiError> {
    text.parse()
        .map_err(|error: conclave_types::UnknownOperationState| ApiError::bad_request(error.to_string()))
}

/// Parses an operation in the format that Cloudify's library sends.
fn parse_operation(body: &mut Value, id: OperationId) -> Result<StoredOperation, ApiError> {
    let mut parameters = body["parameters"].take();
    let context = parameters.pointer_mut("/task_kwargs/kwargs/__cloudify_context");
    if let Some(context) = context.and_then(Value::as_object_mut) {
        // Workflow parameters may contain secrets, so they are not stored. Each operation receives them when it runs.
        context.shift_remove("workflow_parameters");
    }
    let dependencies = body["dependencies"].as_array().into_iter().flatten();
    Ok(StoredOperation {
        id,
        name: body["name"].as_str().unwrap_or_default().to_owned(),
        type_name: required_string(body, "type")?.to_owned(),
        state: body["state"]
            .as_str()
            .map_or(Ok(OperationState::Pending), parse_state)?,
        dependencies: dependencies
            .map(|dependency| self::id(dependency.as_str().unwrap_or_default()))
            .collect::<Result<_, _>>()?,
        parameters,
        failure: None,
    })
}

async fn create(
    State(state): State<RestState>,
    caller: Caller,
    Json(mut body): Json<Value>,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    let record = record(&state, &caller, &body)?;
    let operations = match body["operations"].take() {
        Value::Null => Vec::new(),
        Value::Array(operations) => operations,
        _ => return Err(ApiError::bad_request("operations: a list is required")),
    };
    let operations = operations.into_iter().map(|mut operation| {
        let id = id(required_string(&operation, "id")?)?;
        parse_operation(&mut operation, id)
    });
    let operations = operations.collect::<Result<Vec<_>, _>>()?;
    let graph = record
        .graph_create(required_string(&body, "name")?, &operations)
        .await?;
    let object = get_resource(&state, &caller, Resource::TASKS_GRAPHS, &graph.to_string(), None).await?;
    Ok((StatusCode::CREATED, object))
}

async fn operation_create(
    State(state): State<RestState>,
    caller: Caller,
    Path(path): Path<String>,
    Json(mut body): Json<Value>,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    let record = record(&state, &caller, &body)?;
    let graph: GraphId = required_string(&body, "graph_id")?
        .parse()
        .map_err(|_| ApiError::bad_request("graph_id: not a valid graph ID"))?;
    let operation = parse_operation(&mut body, id(&path)?)?;
    record.operation_create(graph, operation).await?;
    let object = get_resource(&state, &caller, Resource::OPERATIONS, &path, None).await?;
    Ok((StatusCode::CREATED, object))
}

async fn operation_update(
    State(state): State<RestState>,
    caller: Caller,
    Path(path): Path<String>,
    headers: HeaderMap,
    Json(mut body): Json<Value>,
) -> Result<StatusCode, ApiError> {
    // A Python agent claims its task with this request. It reports the result in its reply message.
    if let Some(TaskCaller { agent, task, .. }) = TaskCaller::from_headers(&state, &headers).await? {
        let (hash, incarnation) = (&task.offer.token_hash, agent.incarnation.as_deref().unwrap_or("python"));
        if body["state"] == "started" && !state.store.remote_task_take(hash, hash, incarnation).await? {
            return Err(ApiError::conflict(format!("operation {path} was cancelled")));
        }
        state
            .store
            .agent_update(
                &agent.queue,
                AgentChange {
                    is_seen: true,
                    ..AgentChange::default()
                },
            )
            .await?;
        return Ok(StatusCode::NO_CONTENT);
    }
    let record = record(&state, &caller, &body)?;
    let non_null = |value: Value| Some(value).filter(|value| !value.is_null());
    let update = OperationUpdate {
        state: body["state"].as_str().map(parse_state).transpose()?,
        exception: body["exception"].as_str().map(str::to_owned),
        result: non_null(body["result"].take()),
        causes: non_null(body["exception_causes"].take()),
    };
    record.operation_update(id(&path)?, &update).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Stores the status of an execution, as reported by its workflow process.
async fn execution_update(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    Json(body): Json<Value>,
) -> Result<Json<Object>, ApiError> {
    required_string(&body, "status")?;
    // An unknown execution returns 404 before any other check.
    drop(get_resource(&state, &caller, Resource::EXECUTIONS, &id, None).await?);
    let record = record(&state, &caller, &body)?;
    if caller
        .principal
        .execution
        .as_ref()
        .is_some_and(|(token_execution, _)| token_execution.to_string() != id)
    {
        return Err(ApiError::bad_request("the token belongs to another execution"));
    }
    let status: ExecutionStatus = required_string(&body, "status")?
        .parse()
        .map_err(|error: conclave_types::UnknownExecutionStatus| ApiError::bad_request(error.to_string()))?;
    record.status_update(status, body["error"].as_str()).await?;
    get_resource(&state, &caller, Resource::EXECUTIONS, &id, None).await
}
