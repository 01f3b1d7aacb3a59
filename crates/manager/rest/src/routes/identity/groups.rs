//! Handlers for user groups.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_services::check_id;
use conclave_store::{Resource, TenantScope};

use super::{check_role, get_by_name};
use crate::body::Body;
use crate::error::ApiError;
use crate::list::{ListParams, resource_for_get_data};
use crate::state::{Object, RestState};

fn resource(query: Option<&str>) -> Resource {
    resource_for_get_data(query, Resource::USER_GROUPS, Resource::USER_GROUPS_WITH_DATA)
}

async fn get_group(state: &RestState, name: &str, query: Option<&str>) -> Result<Json<Object>, ApiError> {
    Ok(Json(get_by_name(state, resource(query), name, query).await?))
}

pub(super) async fn list(State(state): State<RestState>, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    let resource = resource(query.as_deref());
    let params = ListParams::parse(resource, TenantScope::All, query.as_deref())?;
    params.respond(&state.store, resource).await
}

pub(super) async fn get(
    State(state): State<RestState>,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    get_group(&state, &name, query.as_deref()).await
}

pub(super) async fn create(State(state): State<RestState>, body: Body) -> Result<(StatusCode, Json<Object>), ApiError> {
    let name = body.string("group_name")?;
    let name = name.ok_or_else(|| ApiError::bad_request("group_name is missing"))?;
    check_id("group_name", name)?;
    if name == "users" {
        return Err(ApiError::bad_request(
            "a group can't be called `users`: that name is reserved by the API",
        ));
    }
    let role = body.string("role")?.unwrap_or("default");
    check_role(role, "system_role")?;
    let ldap_dn = body.string("ldap_group_dn")?.filter(|dn| !dn.is_empty());
    state.store.user_group_create(name, role, ldap_dn).await?;
    Ok((StatusCode::CREATED, get_group(&state, name, None).await?))
}

pub(super) async fn update(
    State(state): State<RestState>,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let role = body
        .string("role")?
        .ok_or_else(|| ApiError::bad_request("role is missing"))?;
    check_role(role, "system_role")?;
    state.store.user_group_update(&name, role).await?;
    get_group(&state, &name, None).await
}

pub(super) async fn delete(State(state): State<RestState>, Path(name): Path<String>) -> Result<Json<Object>, ApiError> {
    let object = get_group(&state, &name, None).await?;
    state.store.user_group_delete(&name).await?;
    Ok(object)
}

pub(super) async fn add_user(State(state): State<RestState>, body: Body) -> Result<Json<Object>, ApiError> {
    let (group, username) = membership(&body)?;
    state.store.user_group_add(group, username).await?;
    get_group(&state, group, None).await
}

pub(super) async fn remove_user(State(state): State<RestState>, body: Body) -> Result<Json<Object>, ApiError> {
    let (group, username) = membership(&body)?;
    state.store.user_group_remove(group, username).await?;
    get_group(&state, group, None).await
}

fn membership(body: &Body) -> Result<(&str, &str), ApiError> {
    match (body.string("group_name")?, body.string("username")?) {
        (Some(group), Some(username)) => Ok((group, username)),
        _ => Err(ApiError::bad_request("group_name and username are expected")),
    }
}
