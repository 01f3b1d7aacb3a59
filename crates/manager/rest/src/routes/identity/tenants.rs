//! Handlers for tenants and their members.

use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_services::check_id;
use conclave_store::{Member, Resource, TenantScope};

use super::{check_role, get_by_name};
use crate::body::Body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{ListParams, query_flag, resource_for_get_data};
use crate::state::{Object, RestState};

/// Names that a tenant cannot have, because they are API paths under `/tenants`.
const RESERVED_NAMES: [&str; 2] = ["users", "user-groups"];

fn resource(query: Option<&str>) -> Resource {
    resource_for_get_data(query, Resource::TENANTS, Resource::TENANTS_WITH_DATA)
}

async fn get_tenant(state: &RestState, name: &str, query: Option<&str>) -> Result<Json<Object>, ApiError> {
    Ok(Json(get_by_name(state, resource(query), name, query).await?))
}

pub(super) async fn list(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    if query_flag(query.as_deref(), "_get_data") {
        caller.authorize("tenant_list_get_data")?;
    }
    let resource = resource(query.as_deref());
    let mut params = ListParams::parse(resource, TenantScope::All, query.as_deref())?;
    if !caller.principal.is_sys_admin() {
        params.query.equal.push(("name".into(), caller.principal.tenants()));
    }
    params.respond(&state.store, resource).await
}

pub(super) async fn get(
    State(state): State<RestState>,
    caller: Caller,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    caller.principal.authorize("tenant_get", Some(&name))?;
    get_tenant(&state, &name, query.as_deref()).await
}

pub(super) async fn create(
    State(state): State<RestState>,
    Path(name): Path<String>,
    body: Bytes,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    check_id("tenant_name", &name)?;
    // Clients send an empty `rabbitmq_password`, or no body at all.
    if serde_json::from_slice::<Object>(&body)
        .is_ok_and(|body| !body["rabbitmq_password"].is_null() && body["rabbitmq_password"] != "")
    {
        return Err(ApiError::bad_request(
            "rabbitmq_password is not supported: tenants have no broker account; each agent has its own",
        ));
    }
    if RESERVED_NAMES.contains(&name.as_str()) {
        return Err(ApiError::bad_request(format!(
            "a tenant can't be called `{name}`: that name is reserved by the API"
        )));
    }
    state.store.tenant_create(&name).await?;
    Ok((StatusCode::CREATED, get_tenant(&state, &name, None).await?))
}

pub(super) async fn delete(State(state): State<RestState>, Path(name): Path<String>) -> Result<Json<Object>, ApiError> {
    if name == "default_tenant" {
        return Err(ApiError::bad_request("the default tenant cannot be deleted"));
    }
    let object = get_tenant(&state, &name, None).await?;
    state.store.tenant_delete(&name).await?;
    // The files are removed so that a new tenant with the same name starts empty.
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

/// The role of a user or group in a tenant.
struct Membership<'a> {
    tenant: &'a str,
    member: Member<'a>,
    role: Option<&'a str>,
}

/// Parses a membership request and checks that the caller has the permission for that kind of member in the specified
/// tenant.
fn membership<'a>(caller: &Caller, body: &'a Body, verb: &str) -> Result<Membership<'a>, ApiError> {
    let (member, kind) = match (body.string("username")?, body.string("group_name")?) {
        (Some(name), None) => (Member::User(name), "user"),
        (None, Some(name)) => (Member::Group(name), "group"),
        _ => return Err(ApiError::bad_request("one of username and group_name is expected")),
    };
    let tenant = body.string("tenant_name")?;
    let tenant = tenant.ok_or_else(|| ApiError::bad_request("tenant_name is missing"))?;
    caller
        .principal
        .authorize(&format!("tenant_{verb}_{kind}"), Some(tenant))?;
    let role = body.string("role")?;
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
    get_tenant(&state, tenant, None).await
}

pub(super) async fn member_update(
    State(state): State<RestState>,
    caller: Caller,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let Membership { tenant, member, role } = membership(&caller, &body, "update")?;
    let role = role.ok_or_else(|| ApiError::bad_request("role is missing"))?;
    state.store.member_update(tenant, member, role).await?;
    get_tenant(&state, tenant, None).await
}

pub(super) async fn member_remove(
    State(state): State<RestState>,
    caller: Caller,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let Membership { tenant, member, .. } = membership(&caller, &body, "remove")?;
    state.store.member_remove(tenant, member).await?;
    get_tenant(&state, tenant, None).await
}
