//! The Prometheus HTTP API, for the managers' own metrics.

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
use crate::request_schema::BodyKind;
use crate::request_schema::JsonKind::Text;
use crate::route_table::Routes;
use crate::state::RestState;

const INSTANT_PARAMETERS: [&str; 3] = ["query", "time", "timeout"];
const RANGE_PARAMETERS: [&str; 5] = ["query", "start", "end", "step", "timeout"];
const MATCH_PARAMETERS: [&str; 4] = ["match[]", "start", "end", "limit"];
/// Maximum number of `match[]` selectors. Each one runs a separate query.
const SELECTORS_MAX: usize = 20;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/metrics/api/v1/query", "status_get", instant)
        .post("/metrics/api/v1/query", "status_get", instant)
        .fields(Text, &INSTANT_PARAMETERS)
        .body_kind(BodyKind::Form)
        .get("/metrics/api/v1/query_range", "status_get", range)
        .post("/metrics/api/v1/query_range", "status_get", range)
        .fields(Text, &RANGE_PARAMETERS)
        .body_kind(BodyKind::Form)
        .get("/metrics/api/v1/series", "status_get", series)
        .post("/metrics/api/v1/series", "status_get", series)
        .fields(Text, &MATCH_PARAMETERS)
        .body_kind(BodyKind::Form)
        .get("/metrics/api/v1/labels", "status_get", labels)
        .post("/metrics/api/v1/labels", "status_get", labels)
        .fields(Text, &MATCH_PARAMETERS)
        .body_kind(BodyKind::Form)
        .get("/metrics/api/v1/label/{name}/values", "status_get", values)
}

type PrometheusResult = Result<Json<SuccessResponse>, ApiError>;

#[derive(Serialize)]
struct SuccessResponse {
    status: &'static str,
    /// The result, serialized in advance on the blocking pool because it can have millions of values.
    data: Box<RawValue>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    infos: Vec<String>,
}

/// Adds the error fields that Prometheus clients read.
fn prometheus_error(error: ApiError, kind: &'static str) -> ApiError {
    error
        .with_field("status", "error")
        .with_field("errorType", kind)
        .with_error_field()
}

fn bad_data(reason: impl ToString) -> ApiError {
    prometheus_error(ApiError::bad_request(reason.to_string()), "bad_data")
}

impl From<PromqlError> for ApiError {
    fn from(error: PromqlError) -> Self {
        match error {
            PromqlError::Invalid(_) | PromqlError::Unsupported(_) => bad_data(error),
            PromqlError::Ambiguous(_) | PromqlError::TooLarge(..) => execution_error(error),
        }
    }
}

fn execution_error(reason: impl ToString) -> ApiError {
    prometheus_error(
        ApiError::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "bad_parameters_error",
            reason.to_string(),
        ),
        "execution",
    )
}

fn read_error(error: MetricsError) -> ApiError {
    match error {
        MetricsError::Rejected(_) | MetricsError::TooManyRows => execution_error(error),
        _ => prometheus_error(error.into(), "unavailable"),
    }
}

fn success(data: impl Serialize, infos: Vec<String>) -> PrometheusResult {
    let data = to_raw_value(&data).map_err(|error| ApiError::internal(error.to_string()))?;
    Ok(Json(SuccessResponse {
        status: "success",
        data,
        infos,
    }))
}

fn now() -> i64 {
    clock::now().as_millisecond()
}

impl Form {
    /// Parses a parameter into milliseconds. The value may be a number of seconds, a timestamp or a duration.
    fn milliseconds(&self, name: &str) -> Result<Option<i64>, ApiError> {
        let Some(text) = self.get(name) else { return Ok(None) };
        let parse_duration = || {
            text.parse()
                .ok()
                .or_else(|| text.parse().ok().map(jiff::Timestamp::as_duration))
        };
        let seconds = text
            .parse()
            .ok()
            .or_else(|| parse_duration().map(|time| time.as_secs_f64()));
        match seconds.filter(|seconds| (0.0..9e9).contains(seconds)) {
            Some(seconds) => Ok(Some((seconds * 1000.0).round() as i64)),
            None => Err(bad_data(format!("{name}: seconds are expected"))),
        }
    }
}

async fn evaluate(state: &RestState, form: &Form, steps: Steps) -> PrometheusResult {
    let text = form
        .get("query")
        .ok_or_else(|| bad_data("query is missing"))?
        .to_owned();
    let evaluating = async {
        let query = compute(move || Query::parse(&text, steps)).await??;
        let samples = state.metrics.samples(query.selections()).await.map_err(read_error)?;
        let interval = query
            .selections()
            .iter()
            .filter_map(|selection| Some(selection.downsampling?.interval))
            .max();
        let infos = interval.map(|interval| {
            format!(
                "this long time range was downsampled to one sample per {} s",
                interval / 1000
            )
        });
        compute(move || success(query.evaluate(&samples)?, Vec::from_iter(infos))).await?
    };
    let timeout = form
        .milliseconds("timeout")?
        .map_or(Duration::MAX, |timeout| Duration::from_millis(timeout.unsigned_abs()));
    let timed_out = |_| prometheus_error(ApiError::unavailable("the query timed out"), "timeout");
    tokio::time::timeout(timeout, evaluating).await.map_err(timed_out)?
}

async fn instant(State(state): State<RestState>, form: Form) -> PrometheusResult {
    form.reject_unknown(&INSTANT_PARAMETERS)?;
    evaluate(&state, &form, Steps::at(form.milliseconds("time")?.unwrap_or_else(now))).await
}

async fn range(State(state): State<RestState>, form: Form) -> PrometheusResult {
    form.reject_unknown(&RANGE_PARAMETERS)?;
    let required = |name| {
        form.milliseconds(name)?
            .ok_or_else(|| bad_data(format!("{name} is missing")))
    };
    evaluate(
        &state,
        &form,
        Steps::between(required("start")?, required("end")?, required("step")?)?,
    )
    .await
}

/// Returns the series that match any `match[]` selector, or all series if there is none.
async fn matching_series(state: &RestState, form: &Form) -> Result<Vec<Labels>, ApiError> {
    form.reject_unknown(&MATCH_PARAMETERS)?;
    let (start, end) = (
        form.milliseconds("start")?.unwrap_or(0),
        form.milliseconds("end")?.unwrap_or_else(now),
    );
    let matches = form.0.iter().filter(|(name, _)| name == "match[]");
    let mut selectors: Vec<String> = matches.map(|(_, selector)| selector.clone()).collect();
    match selectors.len() {
        0 => selectors.push(r#"{__name__!=""}"#.to_owned()),
        1..=SELECTORS_MAX => {}
        _ => {
            return Err(bad_data(format!(
                "match[]: at most {SELECTORS_MAX} selectors are allowed"
            )));
        }
    }
    let mut found = Vec::new();
    for selector in selectors {
        let selection = compute(move || Selection::parse(&selector, start - 1, end)).await??;
        found.extend(state.metrics.labels(&selection).await.map_err(read_error)?);
    }
    Ok(found)
}

/// Responds with the items sorted, deduplicated and truncated to `limit`. A limit of 0 means no limit.
fn list_response(form: &Form, items: impl Iterator<Item = impl Ord + Serialize>) -> PrometheusResult {
    let limit = match form.get("limit").map(str::parse) {
        None | Some(Ok(0)) => usize::MAX,
        Some(Ok(limit)) => limit,
        Some(Err(_)) => return Err(bad_data("limit: a number is expected")),
    };
    success(
        Vec::from_iter(BTreeSet::from_iter(items).into_iter().take(limit)),
        Vec::new(),
    )
}

async fn series(State(state): State<RestState>, form: Form) -> PrometheusResult {
    list_response(&form, matching_series(&state, &form).await?.into_iter())
}

async fn labels(State(state): State<RestState>, form: Form) -> PrometheusResult {
    list_response(
        &form,
        matching_series(&state, &form)
            .await?
            .into_iter()
            .flat_map(Labels::into_keys),
    )
}

async fn values(State(state): State<RestState>, Path(name): Path<String>, form: Form) -> PrometheusResult {
    let found = matching_series(&state, &form).await?;
    list_response(&form, found.into_iter().filter_map(|mut labels| labels.remove(&name)))
}
