//! Routes for execution groups (docs/execution-groups.md).

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::response::Response;
use conclave_executor::ExecutionGroupRequest;
use conclave_store::{ExecutionGroupChange, Resource, StoreError};
use serde_json::Value;
use uuid::Uuid;

use super::deployment_updates;
use crate::body::Body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{get_resource, list_resources};
use crate::request_schema::JsonKind::{Boolean, List, Mapping, Number, Text};
use crate::route_table::Routes;
use crate::state::{Object, RestState};

/// Default number of a group's executions that run concurrently.
const DEFAULT_CONCURRENCY: i32 = 5;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/execution-groups", "execution_group_list", list)
        .lists(Resource::EXECUTION_GROUPS)
        .post("/execution-groups", "execution_group_create", start)
        .fields(Text, &["deployment_group_id", "workflow_id"])
        .fields(List, &["deployment_ids"])
        .fields(Mapping, &["default_parameters", "parameters"])
        .fields(Boolean, &["force"])
        .fields(Number, &["concurrency"])
        .get("/execution-groups/{id}", "execution_group_get", get)
        .post("/execution-groups/{id}", "execution_group_cancel", cancel_or_resume)
        .fields(Text, &["action"])
        .patch("/execution-groups/{id}", "execution_group_update", update)
        .fields(Text, &["success_group_id", "failure_group_id"])
        .fields(Number, &["concurrency"])
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    list_resources(&state, &caller, Resource::EXECUTION_GROUPS, query.as_deref()).await
}

async fn get(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    get_resource(&state, &caller, Resource::EXECUTION_GROUPS, &id, query.as_deref()).await
}

async fn start(State(state): State<RestState>, caller: Caller, body: Body) -> Result<Json<Object>, ApiError> {
    let owner = caller.reader()?;
    let text = |name: &str| Ok::<_, ApiError>(body.string(name)?.filter(|text| !text.is_empty()).map(str::to_owned));
    let missing = |name: &str| ApiError::bad_request(format!("{name} is missing from json request body"));
    let deployments = body.strings("deployment_ids")?;
    let deployment_group = text("deployment_group_id")?;
    if deployments.is_none() && deployment_group.is_none() {
        return Err(missing("deployment_group_id"));
    }
    for deployment in deployments.iter().flatten() {
        caller.modifiable(&state, Resource::DEPLOYMENTS, deployment).await?;
    }
    let request = ExecutionGroupRequest {
        owner,
        creator: caller.principal.user.id,
        workflow: text("workflow_id")?.ok_or_else(|| missing("workflow_id"))?,
        deployment_group,
        deployments: deployments.unwrap_or_default(),
        default_parameters: body.object("default_parameters")?.cloned().unwrap_or_default(),
        parameters: body.object("parameters")?.cloned().unwrap_or_default(),
        allow_custom_parameters: false,
        force: body.flag("force")?.unwrap_or_default(),
        concurrency: body.number("concurrency")?.unwrap_or(DEFAULT_CONCURRENCY),
    };
    let per_deployment = request.parameters.values().filter_map(Value::as_object);
    for parameters in per_deployment.chain([&request.default_parameters]) {
        caller.authorize_operation_inputs(parameters)?;
    }
    let id = match request.workflow.as_str() {
        deployment_updates::GROUP_UPDATE_WORKFLOW => {
            deployment_updates::initiate_all(&state, &caller, &request).await?
        }
        _ => state.executor.group_start(&request).await?,
    };
    get_resource(&state, &caller, Resource::EXECUTION_GROUPS, &id.to_string(), None).await
}

async fn cancel_or_resume(
    State(state): State<RestState>,
    caller: Caller,
    Path(path): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let target = caller.modifiable(&state, Resource::EXECUTION_GROUPS, &path).await?;
    let tenant = target.tenant();
    let id = id(&path)?;
    match body.string("action")?.unwrap_or_default() {
        action @ ("cancel" | "force-cancel" | "kill") => state.executor.group_cancel(tenant, id, action).await?,
        "resume" => state.executor.group_resume(tenant, id, false).await?,
        "force-resume" => state.executor.group_resume(tenant, id, true).await?,
        other => {
            return Err(ApiError::bad_request(format!(
                "Invalid action: {other}, Valid action values are: cancel, force-cancel, kill, resume, force-resume"
            )));
        }
    }
    get_resource(&state, &caller, Resource::EXECUTION_GROUPS, &path, None).await
}

async fn update(
    State(state): State<RestState>,
    caller: Caller,
    Path(path): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let target = caller.modifiable(&state, Resource::EXECUTION_GROUPS, &path).await?;
    let tenant = target.tenant();
    let text = |name: &str| Ok::<_, ApiError>(body.string(name)?.map(str::to_owned));
    let change = ExecutionGroupChange {
        concurrency: body.number("concurrency")?,
        success_group: text("success_group_id")?,
        failure_group: text("failure_group_id")?,
    };
    state.store.execution_group_change(tenant, id(&path)?, &change).await?;
    get_resource(&state, &caller, Resource::EXECUTION_GROUPS, &path, None).await
}

fn id(path: &str) -> Result<Uuid, ApiError> {
    let id: Option<Uuid> = path.parse().ok();
    Ok(id.ok_or_else(|| StoreError::not_found("ExecutionGroup", path))?)
}
