//! Prometheus' API, for the managers' own metrics.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use conclave_metrics::MetricsError;
use conclave_promql::{Labels, PromqlError, Query, Selection, Steps};
use conclave_runtime::{clock, compute};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

use super::Form;
use crate::error::ApiError;
use crate::shape::Content;
use crate::shape::Kind::Text;
use crate::state::RestState;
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

type Answer = Result<Json<Success>, ApiError>;

#[derive(Serialize)]
struct Success {
    status: &'static str,
    /// Written aside: it may have millions of values.
    data: Box<RawValue>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    infos: Vec<String>,
}

/// With what Prometheus' clients read of an error.
fn failed(error: ApiError, kind: &'static str) -> ApiError {
    error.with("status", "error").with("errorType", kind).also_as_error()
}

fn refused(why: impl ToString) -> ApiError {
    failed(ApiError::bad(why.to_string()), "bad_data")
}

impl From<PromqlError> for ApiError {
    fn from(error: PromqlError) -> Self {
        match error {
            PromqlError::Invalid(_) | PromqlError::Unserved(_) => refused(error),
            PromqlError::Ambiguous(_) | PromqlError::TooLarge(..) => not_executed(error),
        }
    }
}

fn not_executed(why: impl ToString) -> ApiError {
    failed(
        ApiError::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "bad_parameters_error",
            why.to_string(),
        ),
        "execution",
    )
}

fn unread(error: MetricsError) -> ApiError {
    match error {
        MetricsError::Refused(_) | MetricsError::TooManyRows => not_executed(error),
        _ => failed(error.into(), "unavailable"),
    }
}

fn success(data: impl Serialize, infos: Vec<String>) -> Answer {
    let data = to_raw_value(&data).map_err(|error| ApiError::internal(error.to_string()))?;
    Ok(Json(Success {
        status: "success",
        data,
        infos,
    }))
}

fn now() -> i64 {
    clock::now().as_millisecond()
}

impl Form {
    /// Of a number of seconds, a time or a duration.
    fn milliseconds(&self, name: &str) -> Result<Option<i64>, ApiError> {
        let Some(text) = self.get(name) else { return Ok(None) };
        let written = || {
            text.parse()
                .ok()
                .or_else(|| text.parse().ok().map(jiff::Timestamp::as_duration))
        };
        let seconds = text.parse().ok().or_else(|| written().map(|time| time.as_secs_f64()));
        match seconds.filter(|seconds| (0.0..9e9).contains(seconds)) {
            Some(seconds) => Ok(Some((seconds * 1000.0).round() as i64)),
            None => Err(refused(format!("{name}: seconds are expected"))),
        }
    }
}

async fn evaluate(state: &RestState, form: &Form, steps: Steps) -> Answer {
    let text = form.get("query").ok_or_else(|| refused("query is missing"))?.to_owned();
    let evaluating = async {
        let query = compute(move || Query::parse(&text, steps)).await??;
        let read = state.metrics.samples(query.selections()).await.map_err(unread)?;
        let interval = query
            .selections()
            .iter()
            .filter_map(|selection| Some(selection.thinning?.interval))
            .max();
        let infos = interval.map(|interval| {
            format!(
                "this long time range was downsampled to one sample per {} s",
                interval / 1000
            )
        });
        compute(move || success(query.evaluate(&read)?, Vec::from_iter(infos))).await?
    };
    let timeout = form
        .milliseconds("timeout")?
        .map_or(Duration::MAX, |timeout| Duration::from_millis(timeout.unsigned_abs()));
    let late = |_| failed(ApiError::unavailable("the query timed out"), "timeout");
    tokio::time::timeout(timeout, evaluating).await.map_err(late)?
}

async fn instant(State(state): State<RestState>, form: Form) -> Answer {
    form.only(&INSTANT)?;
    evaluate(&state, &form, Steps::at(form.milliseconds("time")?.unwrap_or_else(now))).await
}

async fn range(State(state): State<RestState>, form: Form) -> Answer {
    form.only(&RANGE)?;
    let needed = |name| {
        form.milliseconds(name)?
            .ok_or_else(|| refused(format!("{name} is missing")))
    };
    evaluate(
        &state,
        &form,
        Steps::between(needed("start")?, needed("end")?, needed("step")?)?,
    )
    .await
}

/// The series that any `match[]` names; without one, all.
async fn matching(state: &RestState, form: &Form) -> Result<Vec<Labels>, ApiError> {
    form.only(&MATCHING)?;
    let (start, end) = (
        form.milliseconds("start")?.unwrap_or(0),
        form.milliseconds("end")?.unwrap_or_else(now),
    );
    let given = form.0.iter().filter(|(name, _)| name == "match[]");
    let mut selectors: Vec<String> = given.map(|(_, selector)| selector.clone()).collect();
    match selectors.len() {
        0 => selectors.push(r#"{__name__!=""}"#.to_owned()),
        1..=SELECTORS_MAX => {}
        _ => {
            return Err(refused(format!(
                "match[]: at most {SELECTORS_MAX} selectors are allowed"
            )));
        }
    }
    let mut found = Vec::new();
    for selector in selectors {
        let selection = compute(move || Selection::parse(&selector, start - 1, end)).await??;
        found.extend(state.metrics.labels(&selection).await.map_err(unread)?);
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
    success(
        Vec::from_iter(BTreeSet::from_iter(items).into_iter().take(limit)),
        Vec::new(),
    )
}

async fn series(State(state): State<RestState>, form: Form) -> Answer {
    listed(&form, matching(&state, &form).await?.into_iter())
}

async fn labels(State(state): State<RestState>, form: Form) -> Answer {
    listed(
        &form,
        matching(&state, &form).await?.into_iter().flat_map(Labels::into_keys),
    )
}

async fn values(State(state): State<RestState>, Path(name): Path<String>, form: Form) -> Answer {
    let found = matching(&state, &form).await?;
    listed(&form, found.into_iter().filter_map(|mut labels| labels.remove(&name)))
}
