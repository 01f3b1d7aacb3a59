//! Routes for saved blueprint and deployment filters.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_services::check_id;
use conclave_services::rules::{self, BLUEPRINTS, DEPLOYMENTS, SearchTarget};
use conclave_store::{NewFilter, Resource};

use crate::body::Body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{get_resource, list_resources};
use crate::request_schema::JsonKind::{List, Text};
use crate::route_table::Routes;
use crate::state::{Object, RestState};
use crate::visibility;

/// ID prefix reserved for built-in filters.
const RESERVED_PREFIX: &str = "csys-";

pub(super) fn routes() -> Routes {
    let blueprints = routes_for(
        &BLUEPRINTS,
        Resource::BLUEPRINTS_FILTERS,
        "/filters/blueprints",
        "/filters/blueprints/{id}",
    );
    blueprints.merge(routes_for(
        &DEPLOYMENTS,
        Resource::DEPLOYMENTS_FILTERS,
        "/filters/deployments",
        "/filters/deployments/{id}",
    ))
}

/// Returns the routes for one kind of filter.
fn routes_for(
    subject: &'static SearchTarget,
    filters: Resource,
    list_path: &'static str,
    item_path: &'static str,
) -> Routes {
    Routes::default()
        .get(list_path, "filter_list", |state, caller, query| {
            list(subject, state, caller, query)
        })
        .lists(filters)
        .get(item_path, "filter_get", |state, caller, id, query| {
            get(subject, state, caller, id, query)
        })
        .put(item_path, "filter_create", |state, caller, id, body| {
            create(subject, state, caller, id, body)
        })
        .fields(List, &["filter_rules"])
        .fields(Text, &["visibility"])
        .patch(item_path, "filter_update", |state, caller, id, body| {
            update(subject, state, caller, id, body)
        })
        .fields(List, &["filter_rules"])
        .fields(Text, &["visibility"])
        .delete(item_path, "filter_delete", |state, caller, id| {
            delete(subject, state, caller, id)
        })
}

fn reject_reserved(id: &str) -> Result<(), ApiError> {
    if id.to_lowercase().starts_with(RESERVED_PREFIX) {
        let message = format!("filter_id: IDs that begin with {RESERVED_PREFIX} are reserved for built-in filters");
        return Err(ApiError::bad_request(message));
    }
    Ok(())
}

async fn list(
    subject: &SearchTarget,
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    list_resources(&state, &caller, subject.filters()?, query.as_deref()).await
}

async fn get(
    subject: &SearchTarget,
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    get_resource(&state, &caller, subject.filters()?, &id, query.as_deref()).await
}

async fn create(
    subject: &SearchTarget,
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    check_id("filter_id", &id)?;
    reject_reserved(&id)?;
    let rules = body
        .get("filter_rules")
        .map(|rules| subject.parse_rules(rules))
        .transpose()?;
    let rules = rules.filter(|rules| !rules.is_empty());
    let new = NewFilter {
        tenant: caller.tenant()?.to_owned(),
        id: id.clone(),
        visibility: visibility::from_body(&caller, &body)?.unwrap_or_default(),
        rules: rules::to_json(&rules.ok_or_else(|| ApiError::bad_request("filter_rules are missing"))?),
        creator: caller.principal.user.id,
    };
    state.store.filter_create(subject.filters()?, &new).await?;
    get_resource(&state, &caller, subject.filters()?, &id, None).await
}

/// Updates a filter. New label rules replace the existing label rules, and new attribute rules replace the existing
/// attribute rules.
async fn update(
    subject: &SearchTarget,
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    reject_reserved(&id)?;
    let target = caller.modifiable(&state, subject.filters()?, &id).await?;
    let rules = body
        .get("filter_rules")
        .map(|rules| subject.parse_rules(rules))
        .transpose()?;
    let visibility = visibility::from_body(&caller, &body)?;
    if rules.is_none() && visibility.is_none() {
        return Err(ApiError::bad_request("either filter_rules or visibility is required"));
    }
    let rules = rules.as_deref().map(rules::to_json);
    state.store.filter_update(&target, rules.as_ref(), visibility).await?;
    get_resource(&state, &caller, subject.filters()?, &id, None).await
}

async fn delete(
    subject: &SearchTarget,
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    reject_reserved(&id)?;
    let target = caller.modifiable(&state, subject.filters()?, &id).await?;
    state.store.filter_delete(&target).await?;
    Ok(StatusCode::NO_CONTENT)
}
