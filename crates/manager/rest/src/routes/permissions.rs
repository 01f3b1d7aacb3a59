//! Routes that list and change the permissions of roles.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use conclave_auth::{PERMISSIONS, ROLES};
use conclave_store::StoreError;
use serde_json::{Value, json};

use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::paginate;
use crate::route_table::Routes;
use crate::state::{Object, RestState};

pub(super) fn routes() -> Routes {
    // A change applies to all tenants, so tenant managers may not make it.
    Routes::default()
        .get("/permissions", "administrators", list)
        .get("/permissions/{role}", "administrators", list_for_role)
        .put("/permissions/{role}/{permission}", "manager_manage", grant)
        .delete("/permissions/{role}/{permission}", "manager_manage", revoke)
}

/// Returns the roles and permissions in the format that `GET /config` uses.
pub(super) fn authorization(caller: &Caller) -> Value {
    let roles = ROLES
        .iter()
        .map(|role| json!({"name": role.name, "type": role.kind, "description": role.description}));
    let holders = |permission| {
        ROLES
            .iter()
            .map(|role| role.name)
            .filter(|role| caller.principal.role_has_permission(role, permission))
            .collect::<Value>()
    };
    let permissions = PERMISSIONS.iter().map(|(name, _)| (*name, holders(name)));
    json!({"roles": roles.collect::<Value>(), "permissions": permissions.collect::<Value>()})
}

fn permissions_of(caller: &Caller, role: &str) -> Vec<Value> {
    let held = PERMISSIONS
        .iter()
        .filter(|(name, _)| caller.principal.role_has_permission(role, name));
    held.map(|(name, _)| json!({"role": role, "permission": name}))
        .collect()
}

fn check_role(role: &str) -> Result<(), StoreError> {
    let found = ROLES.iter().find(|known| known.name == role);
    found.map(drop).ok_or_else(|| StoreError::not_found("Role", role))
}

async fn list(caller: Caller, RawQuery(query): RawQuery) -> Result<Json<Object>, ApiError> {
    paginate(
        ROLES
            .iter()
            .flat_map(|role| permissions_of(&caller, role.name))
            .collect(),
        "permission",
        query.as_deref(),
    )
}

async fn list_for_role(
    caller: Caller,
    Path(role): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    check_role(&role)?;
    paginate(permissions_of(&caller, &role), "permission", query.as_deref())
}

/// Rejects an unknown role or permission, and any change that would leave the cluster without an administrator or
/// expose private resources.
fn check_change(role: &str, permission: &str) -> Result<(), ApiError> {
    check_role(role)?;
    if !PERMISSIONS.iter().any(|(name, _)| *name == permission) {
        return Err(StoreError::not_found("Permission", permission).into());
    }
    if role == "sys_admin" || ["administrators", "all_tenants"].contains(&permission) {
        return Err(ApiError::illegal_action(
            "the permissions of sys_admin, and the holders of administrators and all_tenants, cannot be changed: \
             give the user another role instead",
        ));
    }
    Ok(())
}

async fn grant(
    State(state): State<RestState>,
    caller: Caller,
    Path((role, permission)): Path<(String, String)>,
) -> Result<Json<Object>, ApiError> {
    check_change(&role, &permission)?;
    if caller.principal.role_has_permission(&role, &permission) {
        return Err(ApiError::conflict(format!(
            "{role} already has the permission {permission}"
        )));
    }
    state.store.permission_set(&role, &permission, true).await?;
    Ok(Json(json!({"role": role, "permission": permission})))
}

async fn revoke(
    State(state): State<RestState>,
    caller: Caller,
    Path((role, permission)): Path<(String, String)>,
) -> Result<StatusCode, ApiError> {
    check_change(&role, &permission)?;
    if !caller.principal.role_has_permission(&role, &permission) {
        return Err(ApiError::not_found(format!(
            "{role} does not have the permission {permission}"
        )));
    }
    state.store.permission_set(&role, &permission, false).await?;
    Ok(StatusCode::NO_CONTENT)
}
