//! Users.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_auth::{Ldap, hash_password};
use conclave_intake::check_lettered_id;
use conclave_store::{Resource, StoreError, TenantScope, UserChange, UserRow};

use super::{check_role, named};
use crate::body::Body;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{Asked, whole_if_asked};
use crate::state::{Object, RestState};

fn resource(query: Option<&str>) -> Resource {
    whole_if_asked(query, Resource::USERS, Resource::USERS_WITH_DATA)
}

async fn shown(state: &RestState, username: &str, query: Option<&str>) -> Result<Json<Object>, ApiError> {
    Ok(Json(named(state, resource(query), username, query).await?))
}

pub(super) async fn list(State(state): State<RestState>, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    let resource = resource(query.as_deref());
    let asked = Asked::read(resource, TenantScope::All, query.as_deref())?;
    asked.respond(&state.store, resource).await
}

pub(super) async fn me(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    shown(&state, &caller.principal.user.username, query.as_deref()).await
}

pub(super) async fn get(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    if !is_own(&caller, &name) {
        caller.may("user_get")?;
    }
    let user = find(&state, &name).await?;
    shown(&state, &user.username, query.as_deref()).await
}

pub(super) async fn create(State(state): State<RestState>, body: Body) -> Result<(StatusCode, Json<Object>), ApiError> {
    let needed = |name: &str| {
        body.text(name)?
            .ok_or_else(|| ApiError::bad(format!("{name} is missing")))
    };
    let (name, role) = (needed("username")?, body.text("role")?.unwrap_or("default"));
    // Nobody logs in by another name.
    check_lettered_id("username", name)?;
    check_role(role, "system_role")?;
    let hash = hashed(needed("password")?).await?;
    state.store.user_create(name, &hash, role).await?;
    Ok((StatusCode::CREATED, shown(&state, name, None).await?))
}

/// Changes the password, the role, or what the console shows: one at a time, as clients do.
pub(super) async fn update(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let (password, role) = (body.text("password")?, body.text("role")?);
    let own = is_own(&caller, &name);
    if own && role.is_none() {
        caller.in_person()?;
    } else {
        caller.may("user_update")?;
    }
    let user = find(&state, &name).await?;
    let change = match (password, role, body.flag("show_getting_started")?) {
        (Some(_), ..) if Ldap::has_password_of(&user) => {
            return Err(ApiError::illegal(format!(
                "the password of `{name}` is managed by the LDAP server: change it there"
            )));
        }
        (Some(password), None, None) => UserChange::Password(hashed(password).await?),
        (None, Some(role), None) => {
            check_role(role, "system_role")?;
            not_the_first(&user, "have another role")?;
            UserChange::Role(role.to_owned())
        }
        (None, None, Some(shown)) => UserChange::GettingStarted(shown),
        _ => {
            return Err(ApiError::bad(
                "one of password, role and show_getting_started is expected",
            ));
        }
    };
    state.store.user_update(user.id, &change).await?;
    shown(&state, &user.username, None).await
}

pub(super) async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<Object>, ApiError> {
    let user = find(&state, &name).await?;
    not_the_first(&user, "be deleted")?;
    if user.id == caller.principal.user.id {
        return Err(ApiError::bad("you can't delete yourself"));
    }
    let object = shown(&state, &user.username, None).await?;
    state.store.user_delete(user.id).await?;
    Ok(object)
}

pub(super) async fn activate(
    State(state): State<RestState>,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let (active, word) = match body.text("action")? {
        Some("activate") => (true, "active"),
        Some("deactivate") => (false, "inactive"),
        _ => return Err(ApiError::bad("action: activate or deactivate is expected")),
    };
    let user = find(&state, &name).await?;
    not_the_first(&user, "be deactivated")?;
    if !state.store.user_activate(user.id, active).await? {
        return Err(ApiError::conflict(format!(
            "user `{}` is already {word}",
            user.username
        )));
    }
    shown(&state, &user.username, None).await
}

pub(super) async fn unlock(State(state): State<RestState>, Path(name): Path<String>) -> Result<Json<Object>, ApiError> {
    let user = find(&state, &name).await?;
    if !state.store.user_unlock(user.id).await? {
        return Err(ApiError::conflict(format!(
            "user `{}` is already unlocked",
            user.username
        )));
    }
    shown(&state, &user.username, None).await
}

fn is_own(caller: &Caller, name: &str) -> bool {
    caller.principal.user.username.to_lowercase() == name.to_lowercase()
}

async fn find(state: &RestState, name: &str) -> Result<UserRow, ApiError> {
    let user = state.store.user_find(name).await?;
    Ok(user.ok_or_else(|| StoreError::unknown("User", name))?)
}

/// There is always one who may do everything.
fn not_the_first(user: &UserRow, what: &str) -> Result<(), ApiError> {
    if user.id == 0 {
        return Err(ApiError::bad(format!(
            "`{}`, the first administrator, can't {what}",
            user.username
        )));
    }
    Ok(())
}

async fn hashed(password: &str) -> Result<String, ApiError> {
    if !(5..=256).contains(&password.chars().count()) {
        return Err(ApiError::bad("a password must have 5 to 256 characters"));
    }
    let password = password.to_owned();
    let hashing = tokio::task::spawn_blocking(move || hash_password(&password));
    hashing.await.map_err(|error| ApiError::internal(error.to_string()))
}
