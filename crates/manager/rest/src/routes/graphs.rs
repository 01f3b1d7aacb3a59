//! Stored graphs, and what the code of a plugin's workflow records of itself. Only its own process may write that, for as long as the manager
//! that has started it owns the execution.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use conclave_executor::{OperationUpdate, WorkflowRecord};
use conclave_store::{AgentChange, Resource, StoredOperation};
use conclave_types::{ExecutionStatus, GraphId, OperationId, OperationState};
use serde_json::Value;

use crate::error::ApiError;
use crate::for_agents::AtWork;
use crate::guard::Caller;
use crate::list::{Asked, listed, shown};
use crate::shape::Content;
use crate::shape::Kind::{Any, List, Mapping, Text};
use crate::state::{Object, RestState};
use crate::table::Routes;

/// A thousand instances have 20 tasks each, and each is stored with all that it is told.
const GRAPH_BYTES_MAX: usize = 256 << 20;

pub(super) fn routes() -> Routes {
    Routes::default()
        .post("/tasks_graphs", "operations", create)
        .takes(Text, &["name", "execution_id"])
        .takes(List, &["operations"])
        .content(Content::MoreFields)
        // The Python client doubles the name.
        .post("/tasks_graphs/tasks_graphs", "operations", create)
        .takes(Text, &["name", "execution_id"])
        .takes(List, &["operations"])
        .content(Content::MoreFields)
        .bodies_up_to(GRAPH_BYTES_MAX)
        .get("/tasks_graphs", "operations", graphs)
        .lists(Resource::TASKS_GRAPHS)
        .get("/operations", "operations", operations)
        .lists(Resource::OPERATIONS)
        .get("/operations/{id}", "operations", operation)
        .put("/operations/{id}", "operations", operation_create)
        .takes(Text, &["graph_id", "name", "type"])
        .takes(List, &["dependencies"])
        .takes(Mapping, &["parameters"])
        .content(Content::MoreFields)
        .patch("/operations/{id}", "operations", operation_update)
        .takes(Text, &["state", "exception"])
        .takes(Any, &["result", "exception_causes"])
        .content(Content::MoreFields)
        .patch("/executions/{id}", "operations", execution_update)
        .takes(Text, &["status", "error"])
        .content(Content::MoreFields)
}

async fn graphs(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    listed(&state, &caller, Resource::TASKS_GRAPHS, query.as_deref()).await
}

async fn operations(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    let mut asked = Asked::read(Resource::OPERATIONS, caller.scope(), query.as_deref())?;
    let is_internal = |(name, _): &(String, Vec<String>)| name == "skip_internal";
    if let Some(at) = asked.query.equal.iter().position(is_internal) {
        let (name, values) = &mut asked.query.equal[at];
        if values.iter().any(|value| value.eq_ignore_ascii_case("true")) {
            *name = "type".into();
            *values = ["RemoteWorkflowTask", "SubgraphTask"].map(str::to_owned).to_vec();
        } else {
            asked.query.equal.remove(at);
        }
    }
    asked.respond(&state.store, Resource::OPERATIONS).await
}

async fn operation(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> Result<Json<Object>, ApiError> {
    // A Python agent holds one that has started for interrupted.
    let at_work = AtWork::of(&state, &headers).await?;
    if at_work.is_some_and(|AtWork { task, .. }| task.taken_by.is_none() && task.offer.id.to_string() == id) {
        return Ok(Json(serde_json::json!({"id": id, "state": "sent", "parameters": {}})));
    }
    shown(&state, &caller, Resource::OPERATIONS, &id, None).await
}

/// The record of the workflow whose process calls.
fn record(state: &RestState, caller: &Caller, body: &Value) -> Result<WorkflowRecord, ApiError> {
    if !body.is_object() {
        return Err(ApiError::bad("a JSON object is expected"));
    }
    // Not 403, which clients repeat for a minute.
    let Some((execution, _)) = &caller.principal.execution else {
        return Err(ApiError::bad("only a workflow process may write this"));
    };
    let missing = || {
        ApiError::bad(format!(
            "execution {execution} is not a plugin workflow that this manager is running"
        ))
    };
    state.executor.workflow_record(*execution).ok_or_else(missing)
}

fn text<'b>(body: &'b Value, key: &str) -> Result<&'b str, ApiError> {
    body[key]
        .as_str()
        .ok_or_else(|| ApiError::bad(format!("{key}: a string is required")))
}

fn id(text: &str) -> Result<OperationId, ApiError> {
    text.parse()
        .map_err(|_| ApiError::bad(format!("{text} is not a valid operation ID")))
}

fn state_of(text: &str) -> Result<OperationState, ApiError> {
    text.parse()
        .map_err(|error: conclave_types::UnknownOperationState| ApiError::bad(error.to_string()))
}

/// An operation as the library describes it.
fn stored(body: &mut Value, id: OperationId) -> Result<StoredOperation, ApiError> {
    let mut parameters = body["parameters"].take();
    let context = parameters.pointer_mut("/task_kwargs/kwargs/__cloudify_context");
    if let Some(context) = context.and_then(Value::as_object_mut) {
        // There may be secrets among them, and each operation is told them when it runs.
        context.shift_remove("workflow_parameters");
    }
    let dependencies = body["dependencies"].as_array().into_iter().flatten();
    Ok(StoredOperation {
        id,
        name: body["name"].as_str().unwrap_or_default().to_owned(),
        type_name: text(body, "type")?.to_owned(),
        state: body["state"].as_str().map_or(Ok(OperationState::Pending), state_of)?,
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
        _ => return Err(ApiError::bad("operations: a list is required")),
    };
    let operations = operations.into_iter().map(|mut operation| {
        let id = id(text(&operation, "id")?)?;
        stored(&mut operation, id)
    });
    let operations = operations.collect::<Result<Vec<_>, _>>()?;
    let graph = record.graph_create(text(&body, "name")?, &operations).await?;
    let object = shown(&state, &caller, Resource::TASKS_GRAPHS, &graph.to_string(), None).await?;
    Ok((StatusCode::CREATED, object))
}

async fn operation_create(
    State(state): State<RestState>,
    caller: Caller,
    Path(path): Path<String>,
    Json(mut body): Json<Value>,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    let record = record(&state, &caller, &body)?;
    let graph: GraphId = text(&body, "graph_id")?
        .parse()
        .map_err(|_| ApiError::bad("graph_id: not a valid graph ID"))?;
    let operation = stored(&mut body, id(&path)?)?;
    record.operation_create(graph, operation).await?;
    let object = shown(&state, &caller, Resource::OPERATIONS, &path, None).await?;
    Ok((StatusCode::CREATED, object))
}

async fn operation_update(
    State(state): State<RestState>,
    caller: Caller,
    Path(path): Path<String>,
    headers: HeaderMap,
    Json(mut body): Json<Value>,
) -> Result<StatusCode, ApiError> {
    // So a Python agent takes its task. The end is in its reply.
    if let Some(AtWork { agent, task, .. }) = AtWork::of(&state, &headers).await? {
        let (hash, life) = (&task.offer.token_hash, agent.life.as_deref().unwrap_or("python"));
        if body["state"] == "started" && !state.store.remote_task_take(hash, hash, life).await? {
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
    let given = |value: Value| Some(value).filter(|value| !value.is_null());
    let update = OperationUpdate {
        state: body["state"].as_str().map(state_of).transpose()?,
        exception: body["exception"].as_str().map(str::to_owned),
        result: given(body["result"].take()),
        causes: given(body["exception_causes"].take()),
    };
    record.operation_update(id(&path)?, &update).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// The status of an execution, as its own process has it.
async fn execution_update(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    Json(body): Json<Value>,
) -> Result<Json<Object>, ApiError> {
    text(&body, "status")?;
    // Whoever asks about one that is not there is told that first.
    drop(shown(&state, &caller, Resource::EXECUTIONS, &id, None).await?);
    let record = record(&state, &caller, &body)?;
    if caller
        .principal
        .execution
        .as_ref()
        .is_some_and(|(own, _)| own.to_string() != id)
    {
        return Err(ApiError::bad("the token belongs to another execution"));
    }
    let status: ExecutionStatus = text(&body, "status")?
        .parse()
        .map_err(|error: conclave_types::UnknownExecutionStatus| ApiError::bad(error.to_string()))?;
    record.status_update(status, body["error"].as_str()).await?;
    shown(&state, &caller, Resource::EXECUTIONS, &id, None).await
}
