//! Handlers for users.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_auth::{Ldap, hash_password};
use conclave_services::check_id_starts_with_letter;
use conclave_store::{Resource, StoreError, TenantScope, UserChange, UserRow};

use super::{check_role, get_by_name};
use crate::body::Body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{ListParams, resource_for_get_data};
use crate::state::{Object, RestState};

fn resource(query: Option<&str>) -> Resource {
    resource_for_get_data(query, Resource::USERS, Resource::USERS_WITH_DATA)
}

async fn get_user(state: &RestState, username: &str, query: Option<&str>) -> Result<Json<Object>, ApiError> {
    Ok(Json(get_by_name(state, resource(query), username, query).await?))
}

pub(super) async fn list(State(state): State<RestState>, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    let resource = resource(query.as_deref());
    let params = ListParams::parse(resource, TenantScope::All, query.as_deref())?;
    params.respond(&state.store, resource).await
}

pub(super) async fn me(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    get_user(&state, &caller.principal.user.username, query.as_deref()).await
}

pub(super) async fn get(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    if !is_caller(&caller, &name) {
        caller.authorize("user_get")?;
    }
    let user = find(&state, &name).await?;
    get_user(&state, &user.username, query.as_deref()).await
}

pub(super) async fn create(State(state): State<RestState>, body: Body) -> Result<(StatusCode, Json<Object>), ApiError> {
    let required = |name: &str| {
        body.string(name)?
            .ok_or_else(|| ApiError::bad_request(format!("{name} is missing")))
    };
    let (name, role) = (required("username")?, body.string("role")?.unwrap_or("default"));
    // Login only accepts names in this format.
    check_id_starts_with_letter("username", name)?;
    check_role(role, "system_role")?;
    let hash = validate_and_hash(required("password")?).await?;
    state.store.user_create(name, &hash, role).await?;
    Ok((StatusCode::CREATED, get_user(&state, name, None).await?))
}

/// Changes the password, the role or the console's getting-started setting. Clients change one of them per request, and
/// only that is accepted.
pub(super) async fn update(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let (password, role) = (body.string("password")?, body.string("role")?);
    let is_own_account = is_caller(&caller, &name);
    if is_own_account && role.is_none() {
        caller.reject_execution_token()?;
    } else {
        caller.authorize("user_update")?;
    }
    let user = find(&state, &name).await?;
    let change = match (password, role, body.flag("show_getting_started")?) {
        (Some(_), ..) if Ldap::is_ldap_user(&user) => {
            return Err(ApiError::illegal_action(format!(
                "the password of `{name}` is managed by the LDAP server: change it there"
            )));
        }
        (Some(password), None, None) => UserChange::Password(validate_and_hash(password).await?),
        (None, Some(role), None) => {
            check_role(role, "system_role")?;
            reject_bootstrap_admin(&user, "have another role")?;
            UserChange::Role(role.to_owned())
        }
        (None, None, Some(show)) => UserChange::GettingStarted(show),
        _ => {
            return Err(ApiError::bad_request(
                "one of password, role and show_getting_started is expected",
            ));
        }
    };
    state.store.user_update(user.id, &change).await?;
    get_user(&state, &user.username, None).await
}

pub(super) async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<Object>, ApiError> {
    let user = find(&state, &name).await?;
    reject_bootstrap_admin(&user, "be deleted")?;
    if user.id == caller.principal.user.id {
        return Err(ApiError::bad_request("you can't delete yourself"));
    }
    let object = get_user(&state, &user.username, None).await?;
    state.store.user_delete(user.id).await?;
    Ok(object)
}

pub(super) async fn activate(
    State(state): State<RestState>,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let (active, status_text) = match body.string("action")? {
        Some("activate") => (true, "active"),
        Some("deactivate") => (false, "inactive"),
        _ => return Err(ApiError::bad_request("action: activate or deactivate is expected")),
    };
    let user = find(&state, &name).await?;
    reject_bootstrap_admin(&user, "be deactivated")?;
    if !state.store.user_activate(user.id, active).await? {
        return Err(ApiError::conflict(format!(
            "user `{}` is already {status_text}",
            user.username
        )));
    }
    get_user(&state, &user.username, None).await
}

pub(super) async fn unlock(State(state): State<RestState>, Path(name): Path<String>) -> Result<Json<Object>, ApiError> {
    let user = find(&state, &name).await?;
    if !state.store.user_unlock(user.id).await? {
        return Err(ApiError::conflict(format!(
            "user `{}` is already unlocked",
            user.username
        )));
    }
    get_user(&state, &user.username, None).await
}

fn is_caller(caller: &Caller, name: &str) -> bool {
    caller.principal.user.username.to_lowercase() == name.to_lowercase()
}

async fn find(state: &RestState, name: &str) -> Result<UserRow, ApiError> {
    let user = state.store.user_find(name).await?;
    Ok(user.ok_or_else(|| StoreError::not_found("User", name))?)
}

/// Rejects an action on the bootstrap administrator, so that one user always has full permissions.
fn reject_bootstrap_admin(user: &UserRow, action: &str) -> Result<(), ApiError> {
    if user.id == 0 {
        return Err(ApiError::bad_request(format!(
            "`{}`, the first administrator, can't {action}",
            user.username
        )));
    }
    Ok(())
}

async fn validate_and_hash(password: &str) -> Result<String, ApiError> {
    if !(5..=256).contains(&password.chars().count()) {
        return Err(ApiError::bad_request("a password must have 5 to 256 characters"));
    }
    let password = password.to_owned();
    let hashing = tokio::task::spawn_blocking(move || hash_password(&password));
    hashing.await.map_err(|error| ApiError::internal(error.to_string()))
}
