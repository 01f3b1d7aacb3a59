//! Routes that list the labels of blueprints and deployments.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use conclave_services::labels::ALLOWED_RESERVED_KEYS;
use conclave_store::{NestedItem, Resource};
use serde_json::Value;

use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{ListParams, query_flag, unpaginated};
use crate::route_table::Routes;
use crate::state::{Object, RestState};

pub(super) fn routes() -> Routes {
    let blueprints = routes_for(Resource::BLUEPRINTS, "/labels/blueprints", "/labels/blueprints/{key}");
    blueprints.merge(routes_for(
        Resource::DEPLOYMENTS,
        "/labels/deployments",
        "/labels/deployments/{key}",
    ))
}

fn routes_for(resource: Resource, keys: &'static str, values: &'static str) -> Routes {
    Routes::default()
        .get(keys, "labels_list", move |state, caller, query| {
            labels(resource, state, caller, None, query)
        })
        .get(values, "labels_list", move |state, caller, key, query| {
            labels(resource, state, caller, Some(key), query)
        })
}

/// Lists the label keys in use on the resources that the caller can see, or the values of one key. With `_reserved`,
/// lists the reserved keys that users may set.
async fn labels(
    resource: Resource,
    State(state): State<RestState>,
    caller: Caller,
    key: Option<Path<String>>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let query = query.as_deref();
    if key.is_none() && query_flag(query, "_reserved") {
        return Ok(unpaginated(ALLOWED_RESERVED_KEYS.map(Value::from).into()));
    }
    let params = ListParams::parse(resource, caller.scope(), query)?;
    let part = key.map_or(NestedItem::LabelKeys, |Path(key)| {
        NestedItem::LabelValues(key.to_lowercase())
    });
    let response = params.fetch_nested_page(&state.store, resource, &part, &[], |label| label);
    response.await
}
