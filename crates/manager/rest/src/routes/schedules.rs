//! Routes for deployment schedules (docs/schedules.md).

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use conclave_runtime::clock;
use conclave_schedules::Timetable;
use conclave_services::check_id;
use conclave_services::schedule::{FIELDS, new_schedule_spec, update_schedule_spec};
use conclave_store::{ListQuery, Resource, ScheduleSpec, StoreError, StoredSchedule, WritableResource};
use serde_json::json;

use crate::body::Body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{ListParams, query_pairs};
use crate::request_schema::JsonKind::Any;
use crate::route_table::Routes;
use crate::state::{Object, RestState};

/// Maximum number of upcoming occurrences in a response.
const NEXT_OCCURRENCES_MAX: usize = 1000;

pub(super) fn routes() -> Routes {
    let item_path = "/execution-schedules/{id}";
    Routes::default()
        .get("/execution-schedules", "execution_schedule_list", list)
        .lists(Resource::SCHEDULES)
        .get(item_path, "execution_schedule_get", get)
        .put(item_path, "execution_schedule_create", create)
        .fields(Any, &FIELDS)
        .query(&["deployment_id"])
        .patch(item_path, "execution_schedule_create", update)
        .fields(Any, &FIELDS)
        .query(&["deployment_id"])
        .delete(item_path, "execution_schedule_create", delete)
        .query(&["deployment_id"])
}

async fn list(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let params = ListParams::parse(Resource::SCHEDULES, caller.scope(), query.as_deref())?;
    params
        .fetch_page_as(&state.store, Resource::SCHEDULES, with_next_occurrences)
        .await
}

async fn get(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let deployment = deployment_id_parameter(query.as_deref())?;
    get_schedule(&state, &caller, &deployment, &id, query.as_deref()).await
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
    let terms = new_schedule_spec(&body, clock::now())?;
    body.object("parameters")?
        .map_or(Ok(()), |parameters| caller.authorize_operation_inputs(parameters))?;
    let (owner, creator) = (caller.reader()?, caller.principal.user.id);
    state
        .executor
        .schedule_check(&owner, creator, deployment.id(), &terms)
        .await?;
    let (tenant, store) = (deployment.tenant(), &state.store);
    store
        .schedule_create(tenant, deployment.id(), creator, &id, &terms)
        .await?;
    let created = get_schedule(&state, &caller, deployment.id(), &id, None).await?;
    Ok((StatusCode::CREATED, created))
}

async fn update(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
    body: Body,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    let deployment = deployment(&state, &caller, query.as_deref()).await?;
    body.object("parameters")?
        .map_or(Ok(()), |parameters| caller.authorize_operation_inputs(parameters))?;
    loop {
        let stored = state
            .store
            .schedule_get(deployment.tenant(), deployment.id(), &id)
            .await?;
        let terms = update_schedule_spec(&body, stored.spec.clone(), clock::now())?;
        check_editor(&caller, &stored, &terms)?;
        if terms.enabled {
            let check = state
                .executor
                .schedule_check(&stored.owner, stored.creator, deployment.id(), &terms);
            check.await?;
        }
        // An occurrence may have started in the meantime. In that case, the loop retries with the new state.
        if state.store.schedule_change(&stored, &terms).await? {
            break;
        }
    }
    let changed = get_schedule(&state, &caller, deployment.id(), &id, None).await?;
    Ok((StatusCode::CREATED, changed))
}

/// Checks that the caller may make this change. A schedule runs with its creator's permissions, so users who may have
/// fewer can only disable it.
fn check_editor(caller: &Caller, stored: &StoredSchedule, new: &ScheduleSpec) -> Result<(), ApiError> {
    let only_disables = !new.enabled
        && *new
            == ScheduleSpec {
                enabled: false,
                next: new.next,
                ..stored.spec.clone()
            };
    if only_disables || caller.principal.user.id == stored.creator || caller.authorize("administrators").is_ok() {
        return Ok(());
    }
    Err(ApiError::forbidden(format!(
        "the schedule `{}` runs as user `{}`, so only that user or a manager of the tenant can change it; you can disable or delete it",
        stored.id, stored.owner.user
    )))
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

/// Returns the `deployment_id` parameter. It is required because schedule IDs are only unique within a deployment.
fn deployment_id_parameter(query: Option<&str>) -> Result<String, ApiError> {
    let found = query_pairs(query).into_iter().find(|(name, _)| name == "deployment_id");
    found
        .map(|(_, id)| id)
        .ok_or_else(|| ApiError::bad_request("deployment_id is missing from the query"))
}

/// Returns the deployment whose schedules are changed, after checking that the caller may modify it.
async fn deployment(state: &RestState, caller: &Caller, query: Option<&str>) -> Result<WritableResource, ApiError> {
    caller.reject_execution_token()?;
    caller
        .modifiable(state, Resource::DEPLOYMENTS, &deployment_id_parameter(query)?)
        .await
}

async fn get_schedule(
    state: &RestState,
    caller: &Caller,
    deployment: &str,
    id: &str,
    query: Option<&str>,
) -> Result<Json<Object>, ApiError> {
    let params = ListParams::parse(Resource::SCHEDULES, caller.scope(), query)?;
    let by_id = ListQuery::all(params.query.scope.clone())
        .with("id", id)
        .with("deployment_id", deployment);
    let found = state.store.list(Resource::SCHEDULES, &by_id).await?.items.pop();
    let found = found.ok_or_else(|| StoreError::not_found("ExecutionSchedule", id))?;
    Ok(Json(params.select_fields(with_next_occurrences(found))?))
}

/// Adds the upcoming occurrences to a schedule.
fn with_next_occurrences(mut schedule: Object) -> Object {
    let time = |name: &str| schedule[name].as_str().and_then(|text| text.parse().ok());
    let table = time("since").and_then(|since| Timetable::from_stored(&schedule["rule"], since, time("until")).ok());
    let next = table
        .into_iter()
        .flat_map(|table| table.after(clock::now()).take(NEXT_OCCURRENCES_MAX));
    let formatted: Vec<String> = next.map(|at| at.strftime("%Y-%m-%d %H:%M:%S").to_string()).collect();
    schedule["all_next_occurrences"] = json!(formatted);
    schedule
}
