//! Tenants and their members.

use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_intake::check_id;
use conclave_store::{Member, Resource, TenantScope};

use super::{check_role, named};
use crate::body::Body;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{Asked, flag, whole_if_asked};
use crate::state::{Object, RestState};

/// Addresses of the API below `/tenants`.
const TAKEN: [&str; 2] = ["users", "user-groups"];

fn resource(query: Option<&str>) -> Resource {
    whole_if_asked(query, Resource::TENANTS, Resource::TENANTS_WITH_DATA)
}

async fn shown(state: &RestState, name: &str, query: Option<&str>) -> Result<Json<Object>, ApiError> {
    Ok(Json(named(state, resource(query), name, query).await?))
}

pub(super) async fn list(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    if flag(query.as_deref(), "_get_data") {
        caller.may("tenant_list_get_data")?;
    }
    let resource = resource(query.as_deref());
    let mut asked = Asked::read(resource, TenantScope::All, query.as_deref())?;
    if !caller.principal.is_sys_admin() {
        asked.query.equal.push(("name".into(), caller.principal.tenants()));
    }
    asked.respond(&state.store, resource).await
}

pub(super) async fn get(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    caller.principal.authorize("tenant_get", Some(&name))?;
    shown(&state, &name, query.as_deref()).await
}

pub(super) async fn create(
    State(state): State<RestState>,
    Path(name): Path<String>,
    body: Bytes,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    check_id("tenant_name", &name)?;
    // Clients send an empty one, or no body.
    if serde_json::from_slice::<Object>(&body)
        .is_ok_and(|body| !body["rabbitmq_password"].is_null() && body["rabbitmq_password"] != "")
    {
        return Err(ApiError::bad(
            "rabbitmq_password is not supported: tenants have no broker account; each agent has its own",
        ));
    }
    if TAKEN.contains(&name.as_str()) {
        return Err(ApiError::bad(format!(
            "a tenant can't be called `{name}`: that name is reserved by the API"
        )));
    }
    state.store.tenant_create(&name).await?;
    Ok((StatusCode::CREATED, shown(&state, &name, None).await?))
}

pub(super) async fn delete(State(state): State<RestState>, Path(name): Path<String>) -> Result<Json<Object>, ApiError> {
    if name == "default_tenant" {
        return Err(ApiError::bad("the default tenant cannot be deleted"));
    }
    let object = shown(&state, &name, None).await?;
    state.store.tenant_delete(&name).await?;
    // Another one of its name begins with nothing.
    let areas = [
        "blueprints",
        "uploaded-blueprints",
        "deployments",
        conclave_workdirs::AREA,
        "tenant-resources",
    ];
    state
        .files
        .remove_all(&areas.map(|area| format!("{area}/{name}")))
        .await?;
    Ok(object)
}

/// Who is to have which role where.
struct Membership<'a> {
    tenant: &'a str,
    member: Member<'a>,
    role: Option<&'a str>,
}

/// Reads a membership for a caller with the permission for its kind, in the tenant that it names.
fn membership<'a>(caller: &Caller, body: &'a Body, verb: &str) -> Result<Membership<'a>, ApiError> {
    let (member, kind) = match (body.text("username")?, body.text("group_name")?) {
        (Some(name), None) => (Member::User(name), "user"),
        (None, Some(name)) => (Member::Group(name), "group"),
        _ => return Err(ApiError::bad("one of username and group_name is expected")),
    };
    let tenant = body.text("tenant_name")?;
    let tenant = tenant.ok_or_else(|| ApiError::bad("tenant_name is missing"))?;
    caller
        .principal
        .authorize(&format!("tenant_{verb}_{kind}"), Some(tenant))?;
    let role = body.text("role")?;
    if let Some(role) = role {
        check_role(role, "tenant_role")?;
    }
    Ok(Membership { tenant, member, role })
}

pub(super) async fn member_add(
    State(state): State<RestState>,
    caller: Caller,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let Membership { tenant, member, role } = membership(&caller, &body, "add")?;
    state.store.member_add(tenant, member, role.unwrap_or("user")).await?;
    shown(&state, tenant, None).await
}

pub(super) async fn member_update(
    State(state): State<RestState>,
    caller: Caller,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let Membership { tenant, member, role } = membership(&caller, &body, "update")?;
    let role = role.ok_or_else(|| ApiError::bad("role is missing"))?;
    state.store.member_update(tenant, member, role).await?;
    shown(&state, tenant, None).await
}

pub(super) async fn member_remove(
    State(state): State<RestState>,
    caller: Caller,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let Membership { tenant, member, .. } = membership(&caller, &body, "remove")?;
    state.store.member_remove(tenant, member).await?;
    shown(&state, tenant, None).await
}
