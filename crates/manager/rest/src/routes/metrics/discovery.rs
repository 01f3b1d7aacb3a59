//! The routes of the Prometheus HTTP API with which Grafana discovers what a data source offers.

use std::collections::BTreeMap;

use serde_json::json;

use super::prometheus::{PrometheusResult, success};
use super::{Form, Parameters};
use crate::route_table::Route;
use crate::state::RestState;

struct Metadata;
struct Exemplars;

impl Parameters for Metadata {
    const FIELDS: &[(&str, &str)] = &[
        ("metric", "The name of one metric."),
        ("limit", "The maximum number of metrics."),
        (
            "limit_per_metric",
            "Has no effect, because each metric has one description.",
        ),
    ];
}

impl Parameters for Exemplars {
    const FIELDS: &[(&str, &str)] = &[
        ("query", "The expression in PromQL."),
        ("start", "The start of the time range."),
        ("end", "The end of the time range."),
    ];
}

pub(super) fn routes() -> Vec<Route> {
    routes! {
        /// Lists the types and help texts of the managers' metrics.
        GET "/metrics/api/v1/metadata", StatusGet => metadata(form: Raw);
        /// Returns Conclave's version, in the format of Prometheus.
        GET "/metrics/api/v1/status/buildinfo", StatusGet => build_info();
        /// Returns no rule groups, because the managers evaluate no Prometheus rules.
        GET "/metrics/api/v1/rules", StatusGet => rules();
        /// Returns no exemplars, because the managers record none.
        GET "/metrics/api/v1/query_exemplars", StatusGet => exemplars(form: Raw);
        /// Returns no exemplars for a query that is given as a form.
        POST "/metrics/api/v1/query_exemplars", StatusGet => exemplars(form: Raw).read_only();
    }
}

async fn metadata(state: &RestState, form: Form<Metadata>) -> PrometheusResult {
    form.reject_unknown()?;
    let is_requested = |name: &str| form.get("metric").is_none_or(|metric| metric == name);
    let all = state.metrics.metadata().into_iter();
    let requested = all.filter(|(name, _)| is_requested(name)).take(form.limit()?);
    let data: BTreeMap<_, _> = requested.map(|(name, metadata)| (name, [metadata])).collect();
    success(data, Vec::new())
}

async fn build_info(_: &RestState) -> PrometheusResult {
    success(
        json!({"application": "Conclave", "version": env!("CARGO_PKG_VERSION")}),
        Vec::new(),
    )
}

async fn rules(_: &RestState) -> PrometheusResult {
    success(json!({"groups": []}), Vec::new())
}

async fn exemplars(_: &RestState, form: Form<Exemplars>) -> PrometheusResult {
    form.reject_unknown()?;
    success(json!([]), Vec::new())
}
