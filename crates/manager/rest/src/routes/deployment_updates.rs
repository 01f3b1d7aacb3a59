//! Routes for deployment updates and their previews (docs/deployment-updates.md).

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::response::Response;
use conclave_executor::{ExecutionGroupRequest, UpdateDeploymentRequest, UpdatePlan};
use conclave_store::{Resource, SideEffects, TenantScope};
use serde_json::{Map, Value};
use uuid::Uuid;

use crate::body::Body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{ListParams, list_resources};
use crate::request_schema::JsonKind::{Any, Boolean};
use crate::route_table::Routes;
use crate::state::{Object, RestState};

pub(super) fn routes() -> Routes {
    let initiation = "/deployment-updates/{id}/update/initiate";
    Routes::default()
        .get("/deployment-updates", "deployment_update_list", list)
        .lists(Resource::UPDATES)
        .get("/deployment-updates/{id}", "deployment_update_get", get)
        .post(initiation, "deployment_update_create", initiate)
        .fields(Boolean, &FLAGS)
        .fields(Any, &OTHER_FIELDS)
        .put(initiation, "deployment_update_create", initiate)
        .fields(Boolean, &FLAGS)
        .fields(Any, &OTHER_FIELDS)
        .post(
            "/deployment-updates/{id}/update/finalize",
            "deployment_update_create",
            finalize,
        )
}

/// The boolean fields of an update request.
const FLAGS: [&str; 13] = [
    "preview",
    "skip_install",
    "skip_uninstall",
    "skip_reinstall",
    "skip_drift_check",
    "skip_heal",
    "force_reinstall",
    "ignore_failure",
    "install_first",
    "update_plugins",
    "runtime_only_evaluation",
    "auto_correct_types",
    "force",
];
/// The other fields. `reevaluate_active_statuses` has no effect, because an update always ends when its execution does.
const OTHER_FIELDS: [&str; 4] = ["blueprint_id", "inputs", "reinstall_list", "reevaluate_active_statuses"];

async fn initiate(
    State(state): State<RestState>,
    caller: Caller,
    Path(deployment): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let (request, plan, side_effects) = plan_update(&state, &caller, deployment, &body, None).await?;
    let id = state.executor.update_create(&request, plan, side_effects).await;
    let id = id.map_err(|error| ApiError::from(error).conflict_as("existing_running_execution_error"))?;
    get_update(&state, &caller, &id, None).await
}

/// The workflow that clients use to update several deployments.
pub(super) const GROUP_UPDATE_WORKFLOW: &str = "csys_update_deployment";

/// Updates the deployments of a group, each in its own execution. A deployment that cannot be updated gets an execution
/// that has already failed.
pub(super) async fn initiate_all(
    state: &RestState,
    caller: &Caller,
    request: &ExecutionGroupRequest,
) -> Result<Uuid, ApiError> {
    caller.authorize("deployment_update_create")?;
    let (mut group, mut rejected) = (None, Vec::new());
    for deployment in state.executor.group_deployments(request).await? {
        let body = Body::from(request.parameters_of(&deployment));
        // Updates are planned sequentially, because each plan is as large as its deployment.
        let started = match plan_update(state, caller, deployment.clone(), &body, group).await {
            Ok((mut update, plan, side_effects)) => {
                if update.group.is_none() {
                    group = Some(state.executor.group_create_empty(request).await?);
                    update.group = group;
                }
                let started = state.executor.update_create(&update, plan, side_effects).await;
                started.map(drop).map_err(ApiError::from)
            }
            Err(error) => Err(error),
        };
        match started {
            Err(error) if error.is_transient() => return Err(error),
            Err(error) => rejected.push((deployment, error)),
            Ok(()) => {}
        }
    }
    let Some(group) = group else {
        let first = rejected.into_iter().next().map(|(_, error)| error);
        return Err(first.unwrap_or_else(|| ApiError::bad_request("there are no deployments to update")));
    };
    let rejected = rejected
        .into_iter()
        .map(|(deployment, error)| (deployment, error.to_string()));
    state
        .executor
        .group_add_rejected(group, request, rejected.collect())
        .await?;
    Ok(group)
}

/// Parses an update request and computes its plan and side effects.
async fn plan_update(
    state: &RestState,
    caller: &Caller,
    deployment: String,
    body: &Body,
    group: Option<Uuid>,
) -> Result<(UpdateDeploymentRequest, UpdatePlan, SideEffects), ApiError> {
    let reader = caller.reader()?;
    let known: Vec<&str> = FLAGS.iter().chain(&OTHER_FIELDS).copied().collect();
    body.allow_only(&known)?;
    body.flag("reevaluate_active_statuses")?;
    caller.modifiable(state, Resource::DEPLOYMENTS, &deployment).await?;
    let scope = TenantScope::from(&reader);
    let current = state
        .store
        .resource_get(Resource::DEPLOYMENTS, &scope, &deployment)
        .await?;
    let mut parameters = Map::new();
    for name in FLAGS {
        let default_value = match name {
            "update_plugins" => true,
            "runtime_only_evaluation" => current[name] == Value::Bool(true),
            _ => false,
        };
        parameters.insert(name.into(), Value::Bool(body.flag(name)?.unwrap_or(default_value)));
    }
    let blueprint = body.string("blueprint_id")?;
    if let Some(blueprint) = blueprint {
        state
            .store
            .resource_get(Resource::BLUEPRINTS, &scope, blueprint)
            .await?;
    }
    parameters.insert(
        "blueprint_id".into(),
        blueprint.map_or_else(|| current["blueprint_id"].clone(), Value::from),
    );
    parameters.insert(
        "inputs".into(),
        body.object("inputs")?.cloned().unwrap_or_default().into(),
    );
    parameters.insert(
        "reinstall_list".into(),
        reinstall_list(state, &reader.tenant, &deployment, body).await?,
    );
    let request = UpdateDeploymentRequest {
        reader,
        creator: caller.principal.user.id,
        deployment,
        parameters: Value::Object(parameters),
        group,
    };
    let plan = state.executor.plan_update(&request).await?;
    let side_effects = state.resource_service.side_effects(&request, &current, &plan).await?;
    Ok((request, plan, side_effects))
}

/// Returns the node instances to reinstall. Each of them must exist.
async fn reinstall_list(state: &RestState, tenant: &str, deployment: &str, body: &Body) -> Result<Value, ApiError> {
    let invalid = || ApiError::bad_request("reinstall_list: a list of node instance ids is expected");
    let ids = match body.get("reinstall_list") {
        None => return Ok(Value::Array(Vec::new())),
        Some(Value::Array(ids)) => ids,
        Some(_) => return Err(invalid()),
    };
    let rows = state.store.deployment_rows_get(tenant, deployment).await?;
    for id in ids {
        let id = id.as_str().ok_or_else(invalid)?;
        if !rows.instances.iter().any(|instance| instance["id"] == id) {
            return Err(ApiError::bad_request(format!(
                "reinstall_list: {deployment} has no node instance {id}"
            )));
        }
    }
    Ok(Value::Array(ids.clone()))
}

/// Only returns the update, which its workflow finalizes. The route exists for clients that call it anyway.
async fn finalize(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<Object>, ApiError> {
    get_update(&state, &caller, &id, None).await
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    list_resources(&state, &caller, Resource::UPDATES, query.as_deref()).await
}

async fn get(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    get_update(&state, &caller, &id, query.as_deref()).await
}

async fn get_update(
    state: &RestState,
    caller: &Caller,
    id: &str,
    query: Option<&str>,
) -> Result<Json<Object>, ApiError> {
    let params = ListParams::parse(Resource::UPDATES, caller.scope(), query)?;
    let mut object = state
        .store
        .resource_get(Resource::UPDATES, &params.query.scope, id)
        .await?;
    // Lists omit the plan, because it is as large as the deployment.
    object["deployment_plan"] = state.store.update_plan_get(id).await?;
    Ok(Json(params.select_fields(object)?))
}
