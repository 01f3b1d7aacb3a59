//! Prometheus' API, for the managers' own metrics.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use conclave_metrics::{Whose, promql};
use conclave_runtime::clock;
use serde::Serialize;
use serde_json::{Value, json};

use super::Form;
use crate::error::ApiError;
use crate::shape::Content;
use crate::shape::Kind::Text;
use crate::state::{Object, RestState};
use crate::table::Routes;

const INSTANT: [&str; 3] = ["query", "time", "timeout"];
const RANGE: [&str; 5] = ["query", "start", "end", "step", "timeout"];
const MATCHING: [&str; 4] = ["match[]", "start", "end", "limit"];
/// Each is a query.
const SELECTORS_MAX: usize = 20;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/metrics/api/v1/query", "status_get", instant)
        .post("/metrics/api/v1/query", "status_get", instant)
        .takes(Text, &INSTANT)
        .content(Content::Form)
        .get("/metrics/api/v1/query_range", "status_get", range)
        .post("/metrics/api/v1/query_range", "status_get", range)
        .takes(Text, &RANGE)
        .content(Content::Form)
        .get("/metrics/api/v1/series", "status_get", series)
        .post("/metrics/api/v1/series", "status_get", series)
        .takes(Text, &MATCHING)
        .content(Content::Form)
        .get("/metrics/api/v1/labels", "status_get", labels)
        .post("/metrics/api/v1/labels", "status_get", labels)
        .takes(Text, &MATCHING)
        .content(Content::Form)
        .get("/metrics/api/v1/label/{name}/values", "status_get", values)
}

type Answer = Result<Json<Object>, ApiError>;

/// With what Prometheus' clients read of an error.
fn failed(error: ApiError, kind: &'static str) -> ApiError {
    error.with("status", "error").with("errorType", kind).also_as_error()
}

fn refused(why: impl ToString) -> ApiError {
    failed(ApiError::bad(why.to_string()), "bad_data")
}

fn success(data: impl Serialize) -> Answer {
    Ok(Json(json!({"status": "success", "data": data})))
}

fn now() -> f64 {
    clock::now().as_duration().as_secs_f64()
}

impl Form {
    /// A number of seconds, a time or a duration.
    fn seconds(&self, name: &str) -> Result<Option<f64>, ApiError> {
        let Some(text) = self.get(name) else { return Ok(None) };
        let written = || {
            text.parse()
                .ok()
                .or_else(|| text.parse().ok().map(jiff::Timestamp::as_duration))
        };
        let seconds = text.parse().ok().or_else(|| written().map(|time| time.as_secs_f64()));
        match seconds.filter(|seconds| (0.0..9e9).contains(seconds)) {
            None => Err(refused(format!("{name}: seconds are expected"))),
            seconds => Ok(seconds),
        }
    }
}

/// The series that a query in InfluxQL finds.
async fn ask(state: &RestState, form: &Form, query: String) -> Result<Vec<Value>, ApiError> {
    let timeout = form.seconds("timeout")?.map_or(Duration::MAX, Duration::from_secs_f64);
    let parameters = [("q".into(), query), ("epoch".into(), "s".into())];
    let asking = tokio::time::timeout(timeout, state.metrics.query(Whose::Managers, &parameters));
    let late = |_| {
        failed(
            ApiError::unavailable("the query takes longer than its timeout"),
            "timeout",
        )
    };
    let (_, answer) = asking.await.map_err(late)??;
    let mut answer: Value = conclave_runtime::compute(move || serde_json::from_str(&answer))
        .await?
        .map_err(|error| ApiError::internal(error.to_string()))?;
    if let Some(why) = answer["error"].as_str().or(answer["results"][0]["error"].as_str()) {
        return Err(refused(why));
    }
    let series = answer.pointer_mut("/results/0/series").and_then(Value::as_array_mut);
    Ok(series.map(std::mem::take).unwrap_or_default())
}

async fn instant(State(state): State<RestState>, form: Form) -> Answer {
    form.only(&INSTANT)?;
    let expression = form.get("query").unwrap_or_default();
    let at = form.seconds("time")?.unwrap_or_else(now);
    // Grafana tries a data source with a sum.
    let terms = expression.split('+').map(|term| term.trim().parse::<f64>());
    if let Ok(sum) = terms.sum::<Result<f64, _>>() {
        return success(json!({"resultType": "scalar", "result": [at, sum.to_string()]}));
    }
    let query = promql::translate(expression, at - 60.0, at, 0.0).map_err(refused)?;
    success(promql::data(&ask(&state, &form, query).await?, Some(at)))
}

async fn range(State(state): State<RestState>, form: Form) -> Answer {
    form.only(&RANGE)?;
    let needed = |name| form.seconds(name)?.ok_or_else(|| refused(format!("{name} is missing")));
    let expression = form.get("query").unwrap_or_default();
    let query = promql::translate(expression, needed("start")?, needed("end")?, needed("step")?);
    success(promql::data(&ask(&state, &form, query.map_err(refused)?).await?, None))
}

/// The series that any `match[]` names; without one, all.
async fn matching(state: &RestState, form: &Form) -> Result<Vec<Value>, ApiError> {
    form.only(&MATCHING)?;
    let (start, end) = (
        form.seconds("start")?.unwrap_or(0.0),
        form.seconds("end")?.unwrap_or_else(now),
    );
    let given = form.0.iter().filter(|(name, _)| name == "match[]");
    let mut selectors: Vec<&str> = given.map(|(_, selector)| selector.as_str()).collect();
    match selectors.len() {
        0 => selectors.push(r#"{__name__!=""}"#),
        1..=SELECTORS_MAX => {}
        _ => return Err(refused(format!("match[]: {SELECTORS_MAX} at most are expected"))),
    }
    let mut found = Vec::new();
    for selector in selectors {
        found.extend(ask(state, form, promql::find(selector, start, end).map_err(refused)?).await?);
    }
    Ok(found)
}

/// In order, each once, and as many as `limit` says; 0 is all.
fn listed(form: &Form, items: impl Iterator<Item = impl Ord + Serialize>) -> Answer {
    let limit = match form.get("limit").map(str::parse) {
        None | Some(Ok(0)) => usize::MAX,
        Some(Ok(limit)) => limit,
        Some(Err(_)) => return Err(refused("limit: a number is expected")),
    };
    success(Vec::from_iter(BTreeSet::from_iter(items).into_iter().take(limit)))
}

async fn series(State(state): State<RestState>, form: Form) -> Answer {
    listed(&form, matching(&state, &form).await?.iter().map(promql::labels))
}

async fn labels(State(state): State<RestState>, form: Form) -> Answer {
    let found = matching(&state, &form).await?;
    listed(
        &form,
        found.iter().flat_map(|series| promql::labels(series).into_keys()),
    )
}

async fn values(State(state): State<RestState>, Path(name): Path<String>, form: Form) -> Answer {
    let found = matching(&state, &form).await?;
    listed(
        &form,
        found
            .iter()
            .filter_map(|series| promql::labels(series).remove(name.as_str())),
    )
}
