//! Updates of deployments, and previews of them (docs/deployment-updates.md).

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::response::Response;
use conclave_executor::{GroupOrder, Outlook, UpdateOrder};
use conclave_store::{Resource, SideEffects, TenantScope};
use serde_json::{Map, Value};
use uuid::Uuid;

use crate::body::Body;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{Asked, listed};
use crate::shape::Kind::{Any, Flag};
use crate::state::{Object, RestState};
use crate::table::Routes;

pub(super) fn routes() -> Routes {
    let initiation = "/deployment-updates/{id}/update/initiate";
    Routes::default()
        .get("/deployment-updates", "deployment_update_list", list)
        .lists(Resource::UPDATES)
        .get("/deployment-updates/{id}", "deployment_update_get", one)
        .post(initiation, "deployment_update_create", initiate)
        .takes(Flag, &FLAGS)
        .takes(Any, &OTHERS)
        .put(initiation, "deployment_update_create", initiate)
        .takes(Flag, &FLAGS)
        .takes(Any, &OTHERS)
        .post(
            "/deployment-updates/{id}/update/finalize",
            "deployment_update_create",
            finalize,
        )
}

/// What is on or off.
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
/// The rest. That an update ends with its execution always holds: there is nothing to reevaluate.
const OTHERS: [&str; 4] = ["blueprint_id", "inputs", "reinstall_list", "reevaluate_active_statuses"];

async fn initiate(
    State(state): State<RestState>,
    caller: Caller,
    Path(deployment): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let (order, outlook, side_effects) = foresee(&state, &caller, deployment, &body, None).await?;
    let id = state.executor.update_create(&order, outlook, side_effects).await;
    let id = id.map_err(|error| ApiError::from(error).conflict_as("existing_running_execution_error"))?;
    shown(&state, &caller, &id, None).await
}

/// The workflow by which clients ask for updates of many deployments.
pub(super) const OF_GROUP: &str = "csys_update_deployment";

/// Updates the deployments of a group, each by an execution of its own. One that can't be updated has failed from the beginning.
pub(super) async fn initiate_all(state: &RestState, caller: &Caller, order: &GroupOrder) -> Result<Uuid, ApiError> {
    caller.may("deployment_update_create")?;
    let (mut group, mut refused) = (None, Vec::new());
    for deployment in state.executor.group_deployments(order).await? {
        let body = Body::from(order.parameters_of(&deployment));
        // One after the other: each is as large as its deployment.
        let begun = match foresee(state, caller, deployment.clone(), &body, group).await {
            Ok((mut update, outlook, side_effects)) => {
                if update.group.is_none() {
                    group = Some(state.executor.group_open(order).await?);
                    update.group = group;
                }
                let begun = state.executor.update_create(&update, outlook, side_effects).await;
                begun.map(drop).map_err(ApiError::from)
            }
            Err(error) => Err(error),
        };
        match begun {
            Err(error) if error.is_passing() => return Err(error),
            Err(error) => refused.push((deployment, error)),
            Ok(()) => {}
        }
    }
    let Some(group) = group else {
        let first = refused.into_iter().next().map(|(_, error)| error);
        return Err(first.unwrap_or_else(|| ApiError::bad("there are no deployments to update")));
    };
    let refused = refused
        .into_iter()
        .map(|(deployment, error)| (deployment, error.to_string()));
    state.executor.group_refuse(group, order, refused.collect()).await?;
    Ok(group)
}

/// What a request wants, with what it would do.
async fn foresee(
    state: &RestState,
    caller: &Caller,
    deployment: String,
    body: &Body,
    group: Option<Uuid>,
) -> Result<(UpdateOrder, Outlook, SideEffects), ApiError> {
    let reader = caller.reader()?;
    let known: Vec<&str> = FLAGS.iter().chain(&OTHERS).copied().collect();
    body.only(&known)?;
    body.flag("reevaluate_active_statuses")?;
    caller.own(state, Resource::DEPLOYMENTS, &deployment).await?;
    let scope = TenantScope::from(&reader);
    let now = state.store.one(Resource::DEPLOYMENTS, &scope, &deployment).await?;
    let mut parameters = Map::new();
    for name in FLAGS {
        let usual = match name {
            "update_plugins" => true,
            "runtime_only_evaluation" => now[name] == Value::Bool(true),
            _ => false,
        };
        parameters.insert(name.into(), Value::Bool(body.flag(name)?.unwrap_or(usual)));
    }
    let blueprint = body.text("blueprint_id")?;
    if let Some(blueprint) = blueprint {
        state.store.one(Resource::BLUEPRINTS, &scope, blueprint).await?;
    }
    parameters.insert(
        "blueprint_id".into(),
        blueprint.map_or_else(|| now["blueprint_id"].clone(), Value::from),
    );
    parameters.insert(
        "inputs".into(),
        body.object("inputs")?.cloned().unwrap_or_default().into(),
    );
    parameters.insert(
        "reinstall_list".into(),
        instances(state, &reader.tenant, &deployment, body).await?,
    );
    let order = UpdateOrder {
        reader,
        creator: caller.principal.user.id,
        deployment,
        parameters: Value::Object(parameters),
        group,
    };
    let outlook = state.executor.update_foresee(&order).await?;
    let side_effects = state.intake.side_effects(&order, &now, &outlook).await?;
    Ok((order, outlook, side_effects))
}

/// The instances that are to be installed anew; each must be there.
async fn instances(state: &RestState, tenant: &str, deployment: &str, body: &Body) -> Result<Value, ApiError> {
    let wrong = || ApiError::bad("reinstall_list: a list of node instance ids is expected");
    let listed = match body.get("reinstall_list") {
        None => return Ok(Value::Array(Vec::new())),
        Some(Value::Array(listed)) => listed,
        Some(_) => return Err(wrong()),
    };
    let rows = state.store.deployment_rows_get(tenant, deployment).await?;
    for id in listed {
        let id = id.as_str().ok_or_else(wrong)?;
        if !rows.instances.iter().any(|instance| instance["id"] == id) {
            return Err(ApiError::bad(format!(
                "reinstall_list: {deployment} has no node instance {id}"
            )));
        }
    }
    Ok(Value::Array(listed.clone()))
}

/// The workflow ends an update. This is for clients that do so too.
async fn finalize(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<Object>, ApiError> {
    shown(&state, &caller, &id, None).await
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    listed(&state, &caller, Resource::UPDATES, query.as_deref()).await
}

async fn one(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    shown(&state, &caller, &id, query.as_deref()).await
}

async fn shown(state: &RestState, caller: &Caller, id: &str, query: Option<&str>) -> Result<Json<Object>, ApiError> {
    let asked = Asked::read(Resource::UPDATES, caller.scope(), query)?;
    let mut object = state.store.one(Resource::UPDATES, &asked.query.scope, id).await?;
    // Lists do without it: it is as large as the deployment.
    object["deployment_plan"] = state.store.update_plan_get(id).await?;
    Ok(Json(asked.shape(object)?))
}
