//! Which labels blueprints and deployments have.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use conclave_intake::labels::ALLOWED;
use conclave_store::{Part, Resource};
use serde_json::Value;

use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{Asked, flag, whole};
use crate::state::{Object, RestState};
use crate::table::Routes;

pub(super) fn routes() -> Routes {
    let blueprints = of(Resource::BLUEPRINTS, "/labels/blueprints", "/labels/blueprints/{key}");
    blueprints.merge(of(
        Resource::DEPLOYMENTS,
        "/labels/deployments",
        "/labels/deployments/{key}",
    ))
}

fn of(resource: Resource, keys: &'static str, values: &'static str) -> Routes {
    Routes::default()
        .get(keys, "labels_list", move |state, caller, query| {
            labels(resource, state, caller, None, query)
        })
        .get(values, "labels_list", move |state, caller, key, query| {
            labels(resource, state, caller, Some(key), query)
        })
}

/// The keys that are in use on what the caller sees, or the values of one; with `_reserved` the manager's keys that people may use.
async fn labels(
    resource: Resource,
    State(state): State<RestState>,
    caller: Caller,
    key: Option<Path<String>>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let query = query.as_deref();
    if key.is_none() && flag(query, "_reserved") {
        return Ok(whole(ALLOWED.map(Value::from).into()));
    }
    let asked = Asked::read(resource, caller.scope(), query)?;
    let part = key.map_or(Part::LabelKeys, |Path(key)| Part::LabelValues(key.to_lowercase()));
    let answer = asked.answer_parts(&state.store, resource, &part, &[], |label| label);
    answer.await
}
