//! Schedules of deployments (docs/schedules.md).

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use conclave_intake::check_id;
use conclave_intake::schedule::{FIELDS, new_terms, terms};
use conclave_runtime::clock;
use conclave_schedules::Timetable;
use conclave_store::{ListQuery, Own, Resource, StoreError};
use serde_json::json;

use crate::body::Body;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{Asked, pairs};
use crate::shape::Kind::Any;
use crate::state::{Object, RestState};
use crate::table::Routes;

/// Occurrences that are foreseen for those who look.
const FORESEEN: usize = 1000;

pub(super) fn routes() -> Routes {
    let one_of = "/execution-schedules/{id}";
    Routes::default()
        .get("/execution-schedules", "execution_schedule_list", list)
        .lists(Resource::SCHEDULES)
        .get(one_of, "execution_schedule_get", one)
        .put(one_of, "execution_schedule_create", create)
        .takes(Any, &FIELDS)
        .query(&["deployment_id"])
        .patch(one_of, "execution_schedule_create", change)
        .takes(Any, &FIELDS)
        .query(&["deployment_id"])
        .delete(one_of, "execution_schedule_create", delete)
        .query(&["deployment_id"])
}

async fn list(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let asked = Asked::read(Resource::SCHEDULES, caller.scope(), query.as_deref())?;
    asked.answer_as(&state.store, Resource::SCHEDULES, foreseen).await
}

async fn one(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let deployment = named(query.as_deref())?;
    shown(&state, &caller, &deployment, &id, query.as_deref()).await
}

async fn create(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
    body: Body,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    check_id("schedule_id", &id)?;
    let deployment = deployment(&state, &caller, query.as_deref()).await?;
    let terms = new_terms(&body, clock::now())?;
    body.object("parameters")?
        .map_or(Ok(()), |given| caller.may_give(given))?;
    let (owner, creator) = (caller.reader()?, caller.principal.user.id);
    state
        .executor
        .schedule_check(&owner, creator, deployment.id(), &terms)
        .await?;
    let (tenant, store) = (deployment.tenant(), &state.store);
    store
        .schedule_create(tenant, deployment.id(), creator, &id, &terms)
        .await?;
    let made = shown(&state, &caller, deployment.id(), &id, None).await?;
    Ok((StatusCode::CREATED, made))
}

async fn change(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
    body: Body,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    let deployment = deployment(&state, &caller, query.as_deref()).await?;
    body.object("parameters")?
        .map_or(Ok(()), |given| caller.may_give(given))?;
    loop {
        let stored = state
            .store
            .schedule_get(deployment.tenant(), deployment.id(), &id)
            .await?;
        let terms = terms(&body, stored.terms.clone(), clock::now())?;
        if terms.enabled {
            let check = state
                .executor
                .schedule_check(&stored.owner, stored.creator, deployment.id(), &terms);
            check.await?;
        }
        // An occurrence may have begun meanwhile: the change is made to what there is then.
        if state.store.schedule_change(&stored, &terms).await? {
            break;
        }
    }
    let changed = shown(&state, &caller, deployment.id(), &id, None).await?;
    Ok((StatusCode::CREATED, changed))
}

async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<StatusCode, ApiError> {
    let deployment = deployment(&state, &caller, query.as_deref()).await?;
    state
        .store
        .schedule_delete(deployment.tenant(), deployment.id(), &id)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Schedules are named within their deployments.
fn named(query: Option<&str>) -> Result<String, ApiError> {
    let found = pairs(query).into_iter().find(|(name, _)| name == "deployment_id");
    found
        .map(|(_, id)| id)
        .ok_or_else(|| ApiError::bad("deployment_id is missing from the query"))
}

/// The deployment whose schedules are to be changed.
async fn deployment(state: &RestState, caller: &Caller, query: Option<&str>) -> Result<Own, ApiError> {
    caller.own(state, Resource::DEPLOYMENTS, &named(query)?).await
}

async fn shown(
    state: &RestState,
    caller: &Caller,
    deployment: &str,
    id: &str,
    query: Option<&str>,
) -> Result<Json<Object>, ApiError> {
    let asked = Asked::read(Resource::SCHEDULES, caller.scope(), query)?;
    let named = ListQuery::all(asked.query.scope.clone())
        .with("id", id)
        .with("deployment_id", deployment);
    let found = state.store.list(Resource::SCHEDULES, &named).await?.items.pop();
    let found = found.ok_or_else(|| StoreError::unknown("ExecutionSchedule", id))?;
    Ok(Json(asked.shape(foreseen(found))?))
}

/// Adds the next occurrences.
fn foreseen(mut schedule: Object) -> Object {
    let time = |name: &str| schedule[name].as_str().and_then(|text| text.parse().ok());
    let table = time("since").and_then(|since| Timetable::stored(&schedule["rule"], since, time("until")).ok());
    let next = table
        .into_iter()
        .flat_map(|table| table.after(clock::now()).take(FORESEEN));
    let shown: Vec<String> = next.map(|at| at.strftime("%Y-%m-%d %H:%M:%S").to_string()).collect();
    schedule["all_next_occurrences"] = json!(shown);
    schedule
}
