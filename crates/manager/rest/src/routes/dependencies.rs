//! Routes for inter-deployment dependencies.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_store::{NewDependency, Resource};
use serde_json::{Value, json};

use crate::body::reject_unknown_fields;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{get_resource, list_resources, unpaginated};
use crate::request_schema::JsonKind::{Any, Boolean, List, Text};
use crate::route_table::Routes;
use crate::state::{Object, RestState};

const DEPENDENCY_FIELDS: [&str; 6] = [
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
        .fields(Any, &DEPENDENCY_FIELDS)
        .post(PATH, creation, create_many)
        .fields(Text, &["source_deployment_id"])
        .fields(List, &["inter_deployment_dependencies"])
        .delete(PATH, deletion, delete)
        .fields(Any, &DEPENDENCY_FIELDS)
        .fields(Boolean, &["is_component_deletion"])
        .put("/deployments/{id}/inter-deployment-dependencies", creation, replace)
        .fields(List, &["inter_deployment_dependencies"])
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    list_resources(&state, &caller, Resource::DEPENDENCIES, query.as_deref()).await
}

fn parse_dependency(body: &Value) -> Result<NewDependency, ApiError> {
    reject_unknown_fields(body, &DEPENDENCY_FIELDS)?;
    let text = |key: &str| body[key].as_str().map(str::to_owned);
    let object = |key: &str| body.get(key).filter(|value| !value.is_null()).cloned();
    let new = NewDependency {
        creator: text("dependency_creator").ok_or_else(|| ApiError::bad_request("dependency_creator is missing"))?,
        target: text("target_deployment").filter(|target| !target.trim().is_empty()),
        target_function: object("target_deployment_func"),
        external_source: object("external_source"),
        external_target: object("external_target"),
    };
    let others = [&new.target_function, &new.external_source, &new.external_target];
    if new.target.is_none() && others.iter().all(|other| other.is_none()) {
        return Err(ApiError::bad_request(
            "target_deployment or target_deployment_func is missing",
        ));
    }
    Ok(new)
}

async fn create(
    State(state): State<RestState>,
    caller: Caller,
    Json(body): Json<Value>,
) -> Result<Json<Object>, ApiError> {
    let reader = caller.reader()?;
    let new = parse_dependency(&body)?;
    let source = source(&body["source_deployment"], &new)?;
    authorize_source(&state, &caller, source).await?;
    if let (Some(target), None, None, None) = (
        &new.target,
        &new.target_function,
        &new.external_source,
        &new.external_target,
    ) {
        // The target must exist now. Later it may be deleted and recreated.
        state.store.deployment_info_get_visible(&reader, target).await?;
    }
    let creator = caller.principal.user.id;
    let ids = state
        .store
        .dependencies_create(&reader.tenant, creator, source, &[new], false)
        .await?;
    let id = ids.first().map(ToString::to_string).unwrap_or_default();
    get_resource(&state, &caller, Resource::DEPENDENCIES, &id, None).await
}

/// Rejects a source deployment that the caller may not modify.
async fn authorize_source(state: &RestState, caller: &Caller, source: Option<&str>) -> Result<(), ApiError> {
    if let Some(source) = source {
        caller.modifiable(state, Resource::DEPLOYMENTS, source).await?;
    }
    Ok(())
}

/// Returns the source (dependent) deployment, or `None` if it is on another manager.
fn source<'b>(source_id: &'b Value, new: &NewDependency) -> Result<Option<&'b str>, ApiError> {
    match source_id.as_str() {
        _ if new.external_source.is_some() => Ok(None),
        Some(source) => Ok(Some(source)),
        None => Err(ApiError::bad_request("the source deployment is missing")),
    }
}

async fn create_many(
    State(state): State<RestState>,
    caller: Caller,
    Json(body): Json<Value>,
) -> Result<Json<Object>, ApiError> {
    store_dependencies(&state, &caller, &body["source_deployment_id"], &body, false).await
}

async fn replace(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    Json(body): Json<Value>,
) -> Result<Json<Object>, ApiError> {
    store_dependencies(&state, &caller, &Value::String(id), &body, true).await
}

async fn store_dependencies(
    state: &RestState,
    caller: &Caller,
    source_id: &Value,
    body: &Value,
    replace: bool,
) -> Result<Json<Object>, ApiError> {
    let items = body["inter_deployment_dependencies"].as_array();
    let items = items.ok_or_else(|| ApiError::bad_request("inter_deployment_dependencies: a list is expected"))?;
    let new = items.iter().map(parse_dependency).collect::<Result<Vec<_>, _>>()?;
    let source = match new.first() {
        Some(first) => source(source_id, first)?,
        None => source_id.as_str(),
    };
    authorize_source(state, caller, source).await?;
    let creator = caller.principal.user.id;
    let ids = state
        .store
        .dependencies_create(caller.tenant()?, creator, source, &new, replace)
        .await?;
    Ok(unpaginated(ids.iter().map(|id| json!({"id": id})).collect()))
}

async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Json(body): Json<Value>,
) -> Result<StatusCode, ApiError> {
    let text = |key: &str| body[key].as_str();
    let creator = text("dependency_creator").ok_or_else(|| ApiError::bad_request("dependency_creator is missing"))?;
    let source = text("source_deployment").filter(|_| body["external_source"].is_null());
    authorize_source(&state, &caller, source).await?;
    state
        .store
        .dependency_delete(caller.tenant()?, creator, source, text("target_deployment"))
        .await?;
    Ok(StatusCode::NO_CONTENT)
}
