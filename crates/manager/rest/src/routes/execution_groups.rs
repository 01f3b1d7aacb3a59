//! Groups of executions (docs/execution-groups.md).

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::response::Response;
use conclave_executor::GroupOrder;
use conclave_store::{ExecutionGroupChange, Resource, StoreError};
use serde_json::Value;
use uuid::Uuid;

use super::updates;
use crate::body::Body;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{listed, shown};
use crate::shape::Kind::{Flag, List, Mapping, Number, Text};
use crate::state::{Object, RestState};
use crate::table::Routes;

/// Executions of a group that run at once, where the request does not say it.
const CONCURRENCY: i32 = 5;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/execution-groups", "execution_group_list", list)
        .lists(Resource::EXECUTION_GROUPS)
        .post("/execution-groups", "execution_group_create", start)
        .takes(Text, &["deployment_group_id", "workflow_id"])
        .takes(List, &["deployment_ids"])
        .takes(Mapping, &["default_parameters", "parameters"])
        .takes(Flag, &["force"])
        .takes(Number, &["concurrency"])
        .get("/execution-groups/{id}", "execution_group_get", one)
        .post("/execution-groups/{id}", "execution_group_cancel", act)
        .takes(Text, &["action"])
        .patch("/execution-groups/{id}", "execution_group_update", change)
        .takes(Text, &["success_group_id", "failure_group_id"])
        .takes(Number, &["concurrency"])
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    listed(&state, &caller, Resource::EXECUTION_GROUPS, query.as_deref()).await
}

async fn one(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    shown(&state, &caller, Resource::EXECUTION_GROUPS, &id, query.as_deref()).await
}

async fn start(State(state): State<RestState>, caller: Caller, body: Body) -> Result<Json<Object>, ApiError> {
    let owner = caller.reader()?;
    let text = |name: &str| Ok::<_, ApiError>(body.text(name)?.filter(|text| !text.is_empty()).map(str::to_owned));
    let missing = |name: &str| ApiError::bad(format!("{name} is missing from json request body"));
    let deployments = body.texts("deployment_ids")?;
    let deployment_group = text("deployment_group_id")?;
    if deployments.is_none() && deployment_group.is_none() {
        return Err(missing("deployment_group_id"));
    }
    for deployment in deployments.iter().flatten() {
        caller.own(&state, Resource::DEPLOYMENTS, deployment).await?;
    }
    let order = GroupOrder {
        owner,
        creator: caller.principal.user.id,
        workflow: text("workflow_id")?.ok_or_else(|| missing("workflow_id"))?,
        deployment_group,
        deployments: deployments.unwrap_or_default(),
        default_parameters: body.object("default_parameters")?.cloned().unwrap_or_default(),
        parameters: body.object("parameters")?.cloned().unwrap_or_default(),
        allow_custom_parameters: false,
        force: body.flag("force")?.unwrap_or_default(),
        concurrency: body.number("concurrency")?.unwrap_or(CONCURRENCY),
    };
    let of_one = order.parameters.values().filter_map(Value::as_object);
    for parameters in of_one.chain([&order.default_parameters]) {
        caller.may_give(parameters)?;
    }
    let id = match order.workflow.as_str() {
        updates::OF_GROUP => updates::initiate_all(&state, &caller, &order).await?,
        _ => state.executor.group_start(&order).await?,
    };
    shown(&state, &caller, Resource::EXECUTION_GROUPS, &id.to_string(), None).await
}

async fn act(
    State(state): State<RestState>,
    caller: Caller,
    Path(path): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let own = caller.own(&state, Resource::EXECUTION_GROUPS, &path).await?;
    let tenant = own.tenant();
    let id = id(&path)?;
    match body.text("action")?.unwrap_or_default() {
        action @ ("cancel" | "force-cancel" | "kill") => state.executor.group_cancel(tenant, id, action).await?,
        "resume" => state.executor.group_resume(tenant, id, false).await?,
        "force-resume" => state.executor.group_resume(tenant, id, true).await?,
        other => {
            return Err(ApiError::bad(format!(
                "Invalid action: {other}, Valid action values are: cancel, force-cancel, kill, resume, force-resume"
            )));
        }
    }
    shown(&state, &caller, Resource::EXECUTION_GROUPS, &path, None).await
}

async fn change(
    State(state): State<RestState>,
    caller: Caller,
    Path(path): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let own = caller.own(&state, Resource::EXECUTION_GROUPS, &path).await?;
    let tenant = own.tenant();
    let text = |name: &str| Ok::<_, ApiError>(body.text(name)?.map(str::to_owned));
    let change = ExecutionGroupChange {
        concurrency: body.number("concurrency")?,
        success_group: text("success_group_id")?,
        failure_group: text("failure_group_id")?,
    };
    state.store.execution_group_change(tenant, id(&path)?, &change).await?;
    shown(&state, &caller, Resource::EXECUTION_GROUPS, &path, None).await
}

fn id(path: &str) -> Result<Uuid, ApiError> {
    let id: Option<Uuid> = path.parse().ok();
    Ok(id.ok_or_else(|| StoreError::unknown("ExecutionGroup", path))?)
}
