//! Inter-deployment dependencies: which deployment uses which.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_store::{NewDependency, Resource};
use serde_json::{Value, json};

use crate::body::only;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{listed, shown, whole};
use crate::shape::Kind::{Any, Flag, List, Text};
use crate::state::{Object, RestState};
use crate::table::Routes;

const DEPENDENCY: [&str; 6] = [
    "dependency_creator",
    "source_deployment",
    "target_deployment",
    "target_deployment_func",
    "external_source",
    "external_target",
];

const PATH: &str = "/deployments/inter-deployment-dependencies";

pub(super) fn routes() -> Routes {
    let (creation, deletion) = (
        "inter_deployment_dependency_create",
        "inter_deployment_dependency_delete",
    );
    Routes::default()
        .get(PATH, "inter_deployment_dependency_list", list)
        .lists(Resource::DEPENDENCIES)
        .put(PATH, creation, create)
        .takes(Any, &DEPENDENCY)
        .post(PATH, creation, create_many)
        .takes(Text, &["source_deployment_id"])
        .takes(List, &["inter_deployment_dependencies"])
        .delete(PATH, deletion, delete)
        .takes(Any, &DEPENDENCY)
        .takes(Flag, &["is_component_deletion"])
        .put("/deployments/{id}/inter-deployment-dependencies", creation, replace)
        .takes(List, &["inter_deployment_dependencies"])
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    listed(&state, &caller, Resource::DEPENDENCIES, query.as_deref()).await
}

fn read(body: &Value) -> Result<NewDependency, ApiError> {
    only(body, &DEPENDENCY)?;
    let text = |key: &str| body[key].as_str().map(str::to_owned);
    let object = |key: &str| body.get(key).filter(|value| !value.is_null()).cloned();
    let new = NewDependency {
        creator: text("dependency_creator").ok_or_else(|| ApiError::bad("dependency_creator is missing"))?,
        target: text("target_deployment").filter(|target| !target.trim().is_empty()),
        target_function: object("target_deployment_func"),
        external_source: object("external_source"),
        external_target: object("external_target"),
    };
    let others = [&new.target_function, &new.external_source, &new.external_target];
    if new.target.is_none() && others.iter().all(|other| other.is_none()) {
        return Err(ApiError::bad("target_deployment or target_deployment_func is missing"));
    }
    Ok(new)
}

async fn create(
    State(state): State<RestState>,
    caller: Caller,
    Json(body): Json<Value>,
) -> Result<Json<Object>, ApiError> {
    let reader = caller.reader()?;
    let new = read(&body)?;
    let source = source(&body["source_deployment"], &new)?;
    used_by(&state, &caller, source).await?;
    if let (Some(target), None, None, None) = (
        &new.target,
        &new.target_function,
        &new.external_source,
        &new.external_target,
    ) {
        // It must be there now; later it may go and come again.
        state.store.deployment_facts_read(&reader, target).await?;
    }
    let creator = caller.principal.user.id;
    let ids = state
        .store
        .dependencies_create(&reader.tenant, creator, source, &[new], false)
        .await?;
    let id = ids.first().map(ToString::to_string).unwrap_or_default();
    shown(&state, &caller, Resource::DEPENDENCIES, &id, None).await
}

/// Refuses a using deployment that is not the caller's to change.
async fn used_by(state: &RestState, caller: &Caller, source: Option<&str>) -> Result<(), ApiError> {
    if let Some(source) = source {
        caller.own(state, Resource::DEPLOYMENTS, source).await?;
    }
    Ok(())
}

/// The deployment that uses the other one, unless it is on another manager.
fn source<'b>(named: &'b Value, new: &NewDependency) -> Result<Option<&'b str>, ApiError> {
    match named.as_str() {
        _ if new.external_source.is_some() => Ok(None),
        Some(source) => Ok(Some(source)),
        None => Err(ApiError::bad("the source deployment is missing")),
    }
}

async fn create_many(
    State(state): State<RestState>,
    caller: Caller,
    Json(body): Json<Value>,
) -> Result<Json<Object>, ApiError> {
    store(&state, &caller, &body["source_deployment_id"], &body, false).await
}

async fn replace(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    Json(body): Json<Value>,
) -> Result<Json<Object>, ApiError> {
    store(&state, &caller, &Value::String(id), &body, true).await
}

async fn store(
    state: &RestState,
    caller: &Caller,
    named: &Value,
    body: &Value,
    replace: bool,
) -> Result<Json<Object>, ApiError> {
    let given = body["inter_deployment_dependencies"].as_array();
    let given = given.ok_or_else(|| ApiError::bad("inter_deployment_dependencies: a list is expected"))?;
    let new = given.iter().map(read).collect::<Result<Vec<_>, _>>()?;
    let source = match new.first() {
        Some(first) => source(named, first)?,
        None => named.as_str(),
    };
    used_by(state, caller, source).await?;
    let creator = caller.principal.user.id;
    let ids = state
        .store
        .dependencies_create(caller.tenant()?, creator, source, &new, replace)
        .await?;
    Ok(whole(ids.iter().map(|id| json!({"id": id})).collect()))
}

async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Json(body): Json<Value>,
) -> Result<StatusCode, ApiError> {
    let text = |key: &str| body[key].as_str();
    let creator = text("dependency_creator").ok_or_else(|| ApiError::bad("dependency_creator is missing"))?;
    let source = text("source_deployment").filter(|_| body["external_source"].is_null());
    used_by(&state, &caller, source).await?;
    state
        .store
        .dependency_delete(caller.tenant()?, creator, source, text("target_deployment"))
        .await?;
    Ok(StatusCode::NO_CONTENT)
}
