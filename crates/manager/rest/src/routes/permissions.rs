//! Which role holds which permission.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use conclave_auth::{PERMISSIONS, ROLES};
use conclave_store::StoreError;
use serde_json::{Value, json};

use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::paged;
use crate::state::{Object, RestState};
use crate::table::Routes;

pub(super) fn routes() -> Routes {
    // A change holds in all tenants: who manages one of them may not make it.
    Routes::default()
        .get("/permissions", "administrators", list)
        .get("/permissions/{role}", "administrators", of_role)
        .put("/permissions/{role}/{permission}", "manager_manage", allow)
        .delete("/permissions/{role}/{permission}", "manager_manage", disallow)
}

/// Roles and permissions as the configuration shows them.
pub(super) fn authorization(caller: &Caller) -> Value {
    let roles = ROLES
        .iter()
        .map(|role| json!({"name": role.name, "type": role.kind, "description": role.description}));
    let holders = |permission| {
        ROLES
            .iter()
            .map(|role| role.name)
            .filter(|role| caller.principal.role_holds(role, permission))
            .collect::<Value>()
    };
    let permissions = PERMISSIONS.iter().map(|(name, _)| (*name, holders(name)));
    json!({"roles": roles.collect::<Value>(), "permissions": permissions.collect::<Value>()})
}

fn held_by(caller: &Caller, role: &str) -> Vec<Value> {
    let held = PERMISSIONS
        .iter()
        .filter(|(name, _)| caller.principal.role_holds(role, name));
    held.map(|(name, _)| json!({"role": role, "permission": name}))
        .collect()
}

fn check_role(role: &str) -> Result<(), StoreError> {
    let found = ROLES.iter().find(|known| known.name == role);
    found.map(drop).ok_or_else(|| StoreError::unknown("Role", role))
}

async fn list(caller: Caller, RawQuery(query): RawQuery) -> Result<Json<Object>, ApiError> {
    paged(
        ROLES.iter().flat_map(|role| held_by(&caller, role.name)).collect(),
        "permission",
        query.as_deref(),
    )
}

async fn of_role(
    caller: Caller,
    Path(role): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    check_role(&role)?;
    paged(held_by(&caller, &role), "permission", query.as_deref())
}

/// Refuses what there is not, and what would leave the cluster without an administrator or show what is private.
fn check_change(role: &str, permission: &str) -> Result<(), ApiError> {
    check_role(role)?;
    if !PERMISSIONS.iter().any(|(name, _)| *name == permission) {
        return Err(StoreError::unknown("Permission", permission).into());
    }
    if role == "sys_admin" || ["administrators", "all_tenants"].contains(&permission) {
        return Err(ApiError::illegal(
            "the permissions of sys_admin, and the holders of administrators and all_tenants, cannot be changed: \
             give the user another role instead",
        ));
    }
    Ok(())
}

async fn allow(
    State(state): State<RestState>,
    caller: Caller,
    Path((role, permission)): Path<(String, String)>,
) -> Result<Json<Object>, ApiError> {
    check_change(&role, &permission)?;
    if caller.principal.role_holds(&role, &permission) {
        return Err(ApiError::conflict(format!(
            "{role} already has the permission {permission}"
        )));
    }
    state.store.permission_set(&role, &permission, true).await?;
    Ok(Json(json!({"role": role, "permission": permission})))
}

async fn disallow(
    State(state): State<RestState>,
    caller: Caller,
    Path((role, permission)): Path<(String, String)>,
) -> Result<StatusCode, ApiError> {
    check_change(&role, &permission)?;
    if !caller.principal.role_holds(&role, &permission) {
        return Err(ApiError::not_found(format!(
            "{role} does not have the permission {permission}"
        )));
    }
    state.store.permission_set(&role, &permission, false).await?;
    Ok(StatusCode::NO_CONTENT)
}
