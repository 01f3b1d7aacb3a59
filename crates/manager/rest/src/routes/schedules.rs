//! Schedules of deployments (docs/workflows.md#schedules).

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use conclave_runtime::clock;
use conclave_schedules::{Rule, RuleError, Timetable, moment};
use conclave_store::{ListQuery, Own, Resource, ScheduleTerms, StoreError};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::identity::check_id;
use crate::body::Body;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{Asked, pairs};
use crate::shape::Kind::Any;
use crate::state::{Object, RestState};
use crate::table::Routes;

/// Occurrences that are foreseen for those who look.
const FORESEEN: usize = 1000;

/// What a request may say of a schedule.
const FIELDS: [&str; 12] = [
    "workflow_id",
    "parameters",
    "execution_arguments",
    "since",
    "until",
    "recurrence",
    "count",
    "weekdays",
    "rrule",
    "slip",
    "stop_on_fail",
    "enabled",
];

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

impl From<RuleError> for ApiError {
    fn from(error: RuleError) -> Self {
        Self::bad(error.to_string())
    }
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

/// The terms of a new schedule.
fn new_terms(body: &Body, now: Timestamp) -> Result<ScheduleTerms, ApiError> {
    for name in ["workflow_id", "since"] {
        if body.text(name)?.is_none_or(str::is_empty) {
            return Err(ApiError::bad(format!("{name} is missing from json request body")));
        }
    }
    let blank = ScheduleTerms {
        workflow: String::new(),
        parameters: json!({}),
        arguments: json!({}),
        since: now,
        until: None,
        rule: json!({}),
        slip: 0,
        stop_on_fail: false,
        enabled: true,
        next: None,
    };
    terms(body, blank, now)
}

/// What a request makes of the terms that there are. What it does not speak of stays.
fn terms(body: &Body, before: ScheduleTerms, now: Timestamp) -> Result<ScheduleTerms, ApiError> {
    body.only(&FIELDS)?;
    let time = |name: &str| match body.text(name)?.filter(|text| !text.is_empty()) {
        Some(text) => Ok::<_, ApiError>(Some(moment(text, now)?)),
        None => Ok(None),
    };
    let rule = rule(body, &before.rule)?;
    let mut after = ScheduleTerms {
        workflow: body.text("workflow_id")?.map_or(before.workflow, str::to_owned),
        parameters: body
            .object("parameters")?
            .map_or(before.parameters, |given| given.clone().into()),
        arguments: body
            .object("execution_arguments")?
            .map_or(Ok(before.arguments), arguments)?,
        since: time("since")?.unwrap_or(before.since),
        until: time("until")?.or(before.until),
        rule: serde_json::to_value(&rule).map_err(|error| ApiError::internal(error.to_string()))?,
        slip: body.number("slip")?.unwrap_or(before.slip),
        stop_on_fail: body.flag("stop_on_fail")?.unwrap_or(before.stop_on_fail),
        enabled: body.flag("enabled")?.unwrap_or(before.enabled),
        next: before.next,
    };
    let table = Timetable::new(&rule, after.since, after.until)?;
    let (was, is) = (
        (before.since, before.until, &before.rule, before.enabled),
        (after.since, after.until, &after.rule, after.enabled),
    );
    // An occurrence that is due stays so when only other things change.
    if was != is {
        after.next = table.after(now).next();
    }
    Ok(after)
}

fn rule(body: &Body, before: &Value) -> Result<Rule, ApiError> {
    let text = |name: &str| Ok::<_, ApiError>(body.text(name)?.filter(|text| !text.is_empty()).map(str::to_owned));
    let count = body
        .number("count")?
        .map(|count| u32::try_from(count).unwrap_or_default());
    let weekdays = body.texts("weekdays")?.filter(|days| !days.is_empty());
    let weekdays = weekdays.map(|days| days.iter().map(|day| day.trim().to_uppercase()).collect::<Vec<_>>());
    let recurrence = text("recurrence")?;
    let is_repeated = recurrence.is_some() || count.is_some() || weekdays.is_some();
    match (text("rrule")?, serde_json::from_value(before.clone())) {
        (Some(_), _) if is_repeated => Err(ApiError::bad(
            "`rrule` cannot be provided together with `recurrence`, `weekdays` or `count`.",
        )),
        (Some(rrule), _) => Ok(Rule::Calendar { rrule }),
        (None, Ok(rule @ Rule::Calendar { .. })) if !is_repeated => Ok(rule),
        (
            None,
            Ok(Rule::Repeated {
                recurrence: before,
                count: counted,
                weekdays: days,
            }),
        ) => Ok(Rule::Repeated {
            recurrence: recurrence.or(before),
            count: count.or(counted),
            weekdays: weekdays.or(days),
        }),
        (None, _) => Ok(Rule::Repeated {
            recurrence,
            count,
            weekdays,
        }),
    }
}

/// How executions are run, as it is stored: clients say `dry_run`, blueprints `is_dry_run`.
fn arguments(given: &Map<String, Value>) -> Result<Value, ApiError> {
    let body = Body::from(given.clone());
    body.only(&[
        "allow_custom_parameters",
        "force",
        "dry_run",
        "is_dry_run",
        "wait_after_fail",
    ])?;
    let flag = |name: &str| Ok::<_, ApiError>(body.flag(name)?.unwrap_or_default());
    Ok(json!({
        "allow_custom_parameters": flag("allow_custom_parameters")?, "force": flag("force")?,
        "is_dry_run": flag("dry_run")? || flag("is_dry_run")?,
        "wait_after_fail": body.number("wait_after_fail")?.unwrap_or(600),
    }))
}

/// The schedules that a blueprint declares for a new deployment with these workflows.
pub(super) fn declared(
    settings: &Value,
    workflows: &Value,
    now: Timestamp,
) -> Result<Vec<(String, ScheduleTerms)>, ApiError> {
    let schedules = settings["default_schedules"].as_object();
    let read = |(id, schedule): (&String, &Value)| {
        let wrong = |why: String| ApiError::bad(format!("deployment_settings.default_schedules.{id}: {why}"));
        let fields = schedule.as_object().into_iter().flatten();
        let named = fields.map(|(name, value)| {
            let name = match name.as_str() {
                "workflow" => "workflow_id",
                "workflow_parameters" => "parameters",
                "stop_after_fail" => "stop_on_fail",
                "default_enabled" => "enabled",
                other => other,
            };
            (name.to_owned(), value.clone())
        });
        let terms = new_terms(&Body::from(named.collect::<Map<_, _>>()), now);
        let terms = terms.map_err(|error| wrong(error.to_string()))?;
        match workflows.get(&terms.workflow) {
            Some(_) => Ok((id.clone(), terms)),
            None => Err(wrong(format!("there is no workflow {}", terms.workflow))),
        }
    };
    schedules.into_iter().flatten().map(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> Timestamp {
        "2026-01-01T08:00:30Z".parse().unwrap()
    }

    fn body(fields: Value) -> Body {
        let Value::Object(fields) = fields else { unreachable!() };
        Body::from(fields)
    }

    #[test]
    fn what_a_change_does_not_speak_of_stays() {
        let given = json!({
            "workflow_id": "heal", "since": "2026-01-01T09:00:00", "recurrence": "1 day", "weekdays": [" mo"], "count": "5",
            "execution_arguments": {"dry_run": true}, "until": null,
        });
        let terms = new_terms(&body(given), now()).unwrap();
        assert_eq!(terms.next.unwrap().to_string(), "2026-01-05T09:00:00Z");
        assert_eq!(terms.arguments["is_dry_run"], true);
        let change =
            |fields: Value, later: &str| super::terms(&body(fields), terms.clone(), later.parse().unwrap()).unwrap();
        let late = "2026-01-05T09:00:01Z";
        assert_eq!(
            change(json!({"slip": 5}), late).next,
            terms.next,
            "what is due stays due"
        );
        let twice = change(json!({"recurrence": "2 weeks"}), late);
        assert_eq!(twice.next.unwrap().to_string(), "2026-01-12T09:00:00Z");
        assert_eq!(
            twice.rule,
            json!({"recurrence": "2 weeks", "count": 5, "weekdays": ["MO"]})
        );
        let ruled = change(json!({"rrule": "FREQ=DAILY"}), late);
        assert_eq!(ruled.rule, json!({"rrule": "FREQ=DAILY"}));
        let both = super::terms(&body(json!({"rrule": "FREQ=DAILY", "count": 2})), terms.clone(), now());
        assert!(both.unwrap_err().to_string().contains("cannot be provided together"));
    }

    #[test]
    fn blueprints_declare_schedules_in_their_own_words() {
        let settings = |workflow: &str| {
            json!({"default_schedules": {"nightly": {
                "workflow": workflow, "since": "+1 day", "recurrence": "1 d", "default_enabled": false, "stop_after_fail": true,
                "workflow_parameters": {"a": 1}, "execution_arguments": {"force": true},
            }}})
        };
        let found = declared(&settings("heal"), &json!({"heal": {}}), now()).unwrap();
        let [(id, terms)] = found.as_slice() else {
            panic!("{found:?}")
        };
        assert_eq!(
            (id.as_str(), terms.since.to_string().as_str()),
            ("nightly", "2026-01-02T08:00:00Z")
        );
        assert!(terms.stop_on_fail && !terms.enabled && terms.parameters == json!({"a": 1}));
        let refused = declared(&settings("dance"), &json!({}), now()).unwrap_err().to_string();
        assert!(
            refused.contains("default_schedules.nightly: there is no workflow dance"),
            "{refused}"
        );
        assert!(declared(&json!({}), &json!({}), now()).unwrap().is_empty());
    }
}
