//! The Prometheus HTTP API, for the managers' own metrics.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};

use conclave_metrics::MetricsError;
use conclave_promql::{Labels, PromqlError, PromqlResult, Query, Selection, Steps};
use conclave_runtime::{clock, compute};
use conclave_services::{Error, Result};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

use super::{Form, Parameters, metrics_error, with_error_field};
use crate::route_table::Route;
use crate::state::RestState;

struct Instant;
struct Range;
struct Match;

impl Parameters for Instant {
    const FIELDS: &[(&str, &str)] = &[
        QUERY,
        ("time", "The time of the evaluation. The default is now."),
        TIMEOUT,
        LIMIT,
        STATS,
    ];
}

impl Parameters for Range {
    const FIELDS: &[(&str, &str)] = &[
        QUERY,
        START,
        END,
        ("step", "The interval between evaluations."),
        TIMEOUT,
        LIMIT,
        STATS,
    ];
}

impl Parameters for Match {
    const FIELDS: &[(&str, &str)] = &[
        ("match[]", "A series selector."),
        START,
        END,
        ("limit", "The maximum number of items."),
    ];
}

const QUERY: (&str, &str) = ("query", "The expression in PromQL.");
const TIMEOUT: (&str, &str) = ("timeout", "The timeout of the evaluation.");
const LIMIT: (&str, &str) = ("limit", "The maximum number of series, or 0 for all.");
const STATS: (&str, &str) = ("stats", "Any value adds the timings and the number of samples read.");
const START: (&str, &str) = ("start", "The start, in RFC 3339 or Unix time.");
const END: (&str, &str) = ("end", "The end, in RFC 3339 or Unix time.");
/// Maximum number of `match[]` selectors. Each one runs a separate query.
const SELECTORS_MAX: usize = 20;

pub(super) fn routes() -> Vec<Route> {
    routes! {
        /// Evaluates a PromQL expression at one time.
        GET "/metrics/api/v1/query", StatusGet => instant(form: Raw).or_status(&[422]);
        /// Evaluates a PromQL expression at one time, given as a form.
        POST "/metrics/api/v1/query", StatusGet => instant(form: Raw).or_status(&[422]).read_only();
        /// Evaluates a PromQL expression over a range of time.
        GET "/metrics/api/v1/query_range", StatusGet => range(form: Raw).or_status(&[422]);
        /// Evaluates a PromQL expression over a range of time, given as a form.
        POST "/metrics/api/v1/query_range", StatusGet => range(form: Raw).or_status(&[422]).read_only();
        /// Lists the series that match selectors.
        GET "/metrics/api/v1/series", StatusGet => series(form: Raw).or_status(&[422]);
        /// Lists the series that match selectors, given as a form.
        POST "/metrics/api/v1/series", StatusGet => series(form: Raw).or_status(&[422]).read_only();
        /// Lists the label names of the series that match selectors.
        GET "/metrics/api/v1/labels", StatusGet => labels(form: Raw).or_status(&[422]);
        /// Lists the label names of the series that match selectors, given as a form.
        POST "/metrics/api/v1/labels", StatusGet => labels(form: Raw).or_status(&[422]).read_only();
        /// Lists the values of a label.
        GET "/metrics/api/v1/label/{name}/values", StatusGet => values(name: Path, form: Raw).or_status(&[422]);
    }
}

pub(super) type PrometheusResult = Result<PrometheusResponse>;

#[derive(Serialize, JsonSchema)]
pub(super) struct PrometheusResponse {
    status: &'static str,
    /// The result, serialized in advance on the blocking pool because it can have millions of values.
    #[schemars(with = "Value", description = "The result, in the format of Prometheus.")]
    data: Box<RawValue>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    infos: Vec<String>,
}

#[derive(Serialize)]
struct QueryData {
    #[serde(flatten)]
    result: PromqlResult,
    #[serde(skip_serializing_if = "Option::is_none")]
    stats: Option<Value>,
}

/// Adds the error fields that Prometheus clients read.
fn prometheus_error(error: Error, kind: &'static str) -> Error {
    with_error_field(error.with_field("status", "error").with_field("errorType", kind))
}

fn bad_data(reason: impl ToString) -> Error {
    prometheus_error(Error::bad_request(reason.to_string()), "bad_data")
}

fn promql_error(error: PromqlError) -> Error {
    match error {
        PromqlError::Invalid(_) | PromqlError::Unsupported(_) => bad_data(error),
        PromqlError::Ambiguous(_) | PromqlError::TooLarge(..) => execution_error(error),
    }
}

fn execution_error(reason: impl ToString) -> Error {
    prometheus_error(Error::bad_request(reason.to_string()).with_status(422), "execution")
}

fn read_error(error: MetricsError) -> Error {
    match error {
        MetricsError::Rejected(_) | MetricsError::TooManyRows => execution_error(error),
        _ => prometheus_error(metrics_error(error), "unavailable"),
    }
}

pub(super) fn success(data: impl Serialize, infos: Vec<String>) -> PrometheusResult {
    let data = to_raw_value(&data)?;
    Ok(PrometheusResponse {
        status: "success",
        data,
        infos,
    })
}

fn now() -> i64 {
    clock::now().as_millisecond()
}

impl<P: Parameters> Form<P> {
    /// Returns the maximum number of items. A `limit` of 0 means no limit.
    pub(super) fn limit(&self) -> Result<usize> {
        match self.get("limit").map(str::parse) {
            None | Some(Ok(0)) => Ok(usize::MAX),
            Some(Ok(limit)) => Ok(limit),
            Some(Err(error)) => Err(bad_data(format!("limit: {error}"))),
        }
    }

    /// Parses a parameter into milliseconds. The value may be a number of seconds, a timestamp or a duration.
    fn milliseconds(&self, name: &str) -> Result<Option<i64>> {
        let Some(text) = self.get(name) else { return Ok(None) };
        let parse_duration = || {
            let span = text.parse::<jiff::Span>().ok();
            span.and_then(|span| span.to_duration(jiff::SpanRelativeTo::days_are_24_hours()).ok())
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

async fn evaluate(state: &RestState, form: &Form<impl Parameters>, steps: Steps) -> PrometheusResult {
    let text = form
        .get("query")
        .ok_or_else(|| bad_data("query is missing"))?
        .to_owned();
    let limit = form.limit()?;
    let has_stats = form.get("stats").is_some();
    let started_at = std::time::Instant::now();
    let evaluating = async {
        let query = compute(move || Query::parse(&text, steps))
            .await?
            .map_err(promql_error)?;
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
        let preparation = started_at.elapsed();
        compute(move || {
            let mut result = query.evaluate(&samples).map_err(promql_error)?;
            result.truncate(limit);
            let stats = has_stats.then(|| {
                let read = preparation.as_secs_f64();
                let total = started_at.elapsed().as_secs_f64();
                let count: usize = samples.iter().flatten().map(|series| series.samples.len()).sum();
                json!({
                    "timings": {
                        "queryPreparationTime": read,
                        "innerEvalTime": total - read,
                        "evalTotalTime": total,
                        "execTotalTime": total,
                    },
                    "samples": {"totalQueryableSamples": count},
                })
            });
            success(QueryData { result, stats }, Vec::from_iter(infos))
        })
        .await?
    };
    let timeout = form
        .milliseconds("timeout")?
        .map_or(Duration::MAX, |timeout| Duration::from_millis(timeout.unsigned_abs()));
    let timed_out = |_| prometheus_error(Error::unavailable("the query timed out"), "timeout");
    tokio::time::timeout(timeout, evaluating).await.map_err(timed_out)?
}

async fn instant(state: &RestState, form: Form<Instant>) -> PrometheusResult {
    form.reject_unknown()?;
    evaluate(state, &form, Steps::at(form.milliseconds("time")?.unwrap_or_else(now))).await
}

async fn range(state: &RestState, form: Form<Range>) -> PrometheusResult {
    form.reject_unknown()?;
    let required = |name| {
        form.milliseconds(name)?
            .ok_or_else(|| bad_data(format!("{name} is missing")))
    };
    evaluate(
        state,
        &form,
        Steps::between(required("start")?, required("end")?, required("step")?).map_err(promql_error)?,
    )
    .await
}

/// Returns the series that match any `match[]` selector, or all series if there is none.
async fn matching_series(state: &RestState, form: &Form<Match>) -> Result<Vec<Labels>> {
    form.reject_unknown()?;
    let start = form.milliseconds("start")?.unwrap_or(0);
    let end = form.milliseconds("end")?.unwrap_or_else(now);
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
        let selection = compute(move || Selection::parse(&selector, start - 1, end))
            .await?
            .map_err(promql_error)?;
        found.extend(state.metrics.labels(&selection).await.map_err(read_error)?);
    }
    Ok(found)
}

/// Responds with the items sorted, deduplicated and truncated to `limit`.
fn list_response(form: &Form<Match>, items: impl Iterator<Item = impl Ord + Serialize>) -> PrometheusResult {
    let limit = form.limit()?;
    success(
        Vec::from_iter(BTreeSet::from_iter(items).into_iter().take(limit)),
        Vec::new(),
    )
}

async fn series(state: &RestState, form: Form<Match>) -> PrometheusResult {
    list_response(&form, matching_series(state, &form).await?.into_iter())
}

async fn labels(state: &RestState, form: Form<Match>) -> PrometheusResult {
    list_response(
        &form,
        matching_series(state, &form)
            .await?
            .into_iter()
            .flat_map(Labels::into_keys),
    )
}

async fn values(state: &RestState, name: String, form: Form<Match>) -> PrometheusResult {
    let found = matching_series(state, &form).await?;
    list_response(&form, found.into_iter().filter_map(|mut labels| labels.remove(&name)))
}
