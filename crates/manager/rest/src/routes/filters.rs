//! Filters of blueprints and deployments that people have given a name.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_intake::check_id;
use conclave_intake::rules::{self, BLUEPRINTS, DEPLOYMENTS, Subject};
use conclave_store::{NewFilter, Resource};

use crate::body::Body;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{listed, shown};
use crate::shape::Kind::{List, Text};
use crate::state::{Object, RestState};
use crate::table::Routes;
use crate::visibility;

/// Ids that begin with it are the manager's.
const RESERVED: &str = "csys-";

pub(super) fn routes() -> Routes {
    let blueprints = of(
        &BLUEPRINTS,
        Resource::BLUEPRINTS_FILTERS,
        "/filters/blueprints",
        "/filters/blueprints/{id}",
    );
    blueprints.merge(of(
        &DEPLOYMENTS,
        Resource::DEPLOYMENTS_FILTERS,
        "/filters/deployments",
        "/filters/deployments/{id}",
    ))
}

/// The routes of one kind of filters.
fn of(subject: &'static Subject, filters: Resource, all: &'static str, one: &'static str) -> Routes {
    Routes::default()
        .get(all, "filter_list", |state, caller, query| {
            list(subject, state, caller, query)
        })
        .lists(filters)
        .get(one, "filter_get", |state, caller, id, query| {
            get(subject, state, caller, id, query)
        })
        .put(one, "filter_create", |state, caller, id, body| {
            create(subject, state, caller, id, body)
        })
        .takes(List, &["filter_rules"])
        .takes(Text, &["visibility"])
        .patch(one, "filter_update", |state, caller, id, body| {
            update(subject, state, caller, id, body)
        })
        .takes(List, &["filter_rules"])
        .takes(Text, &["visibility"])
        .delete(one, "filter_delete", |state, caller, id| {
            delete(subject, state, caller, id)
        })
}

fn refuse_reserved(id: &str) -> Result<(), ApiError> {
    if id.to_lowercase().starts_with(RESERVED) {
        let message = format!("filter_id: IDs that begin with {RESERVED} are reserved for built-in filters");
        return Err(ApiError::bad(message));
    }
    Ok(())
}

async fn list(
    subject: &Subject,
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    listed(&state, &caller, subject.filters()?, query.as_deref()).await
}

async fn get(
    subject: &Subject,
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    shown(&state, &caller, subject.filters()?, &id, query.as_deref()).await
}

async fn create(
    subject: &Subject,
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    check_id("filter_id", &id)?;
    refuse_reserved(&id)?;
    let rules = body.get("filter_rules").map(|rules| subject.rules(rules)).transpose()?;
    let rules = rules.filter(|rules| !rules.is_empty());
    let new = NewFilter {
        tenant: caller.tenant()?.to_owned(),
        id: id.clone(),
        visibility: visibility::asked(&caller, &body)?.unwrap_or_default(),
        rules: rules::shown(&rules.ok_or_else(|| ApiError::bad("filter_rules are missing"))?),
        creator: caller.principal.user.id,
    };
    state.store.filter_create(subject.filters()?, &new).await?;
    shown(&state, &caller, subject.filters()?, &id, None).await
}

/// Changes a filter. New rules about labels replace those about labels, and so do those about attributes.
async fn update(
    subject: &Subject,
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    refuse_reserved(&id)?;
    let own = caller.own(&state, subject.filters()?, &id).await?;
    let rules = body.get("filter_rules").map(|rules| subject.rules(rules)).transpose()?;
    let visibility = visibility::asked(&caller, &body)?;
    if rules.is_none() && visibility.is_none() {
        return Err(ApiError::bad("either filter_rules or visibility is required"));
    }
    let rules = rules.as_deref().map(rules::shown);
    state.store.filter_update(&own, rules.as_ref(), visibility).await?;
    shown(&state, &caller, subject.filters()?, &id, None).await
}

async fn delete(
    subject: &Subject,
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    refuse_reserved(&id)?;
    let own = caller.own(&state, subject.filters()?, &id).await?;
    state.store.filter_delete(&own).await?;
    Ok(StatusCode::NO_CONTENT)
}
