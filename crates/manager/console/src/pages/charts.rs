//! Charts of metrics, downsampled by InfluxDB.

use conclave_runtime::clock;
use http::StatusCode;
use maud::{Markup, html};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::api::ApiError;
use crate::visitor::Visitor;

/// The selectable time ranges: query parameter value, label and length in seconds.
const TIME_RANGES: [(&str, &str, i64); 4] = [
    ("", "Hour", 3600),
    ("day", "Day", 86_400),
    ("week", "Week", 7 * 86_400),
    ("month", "Month", 30 * 86_400),
];
const POINTS: i64 = 120;
/// The number of lines that one chart can distinguish.
pub(super) const MAX_LINES: usize = 5;
/// Dash patterns that distinguish the lines, because colour is reserved for status.
const STROKES: [&str; MAX_LINES] = ["none", "6 3", "1.5 3", "9 3 1.5 3", "3 6"];

/// A chart's title, `SELECT` expression, series name and `WHERE` condition.
pub(super) type Chart<'a> = (&'a str, &'a str, &'a str, &'a str);

const MANAGER_CHARTS: [Chart<'static>; 4] = [
    (
        "Requests per second",
        "non_negative_derivative(max(value), 1s)",
        "conclave_part_detail",
        "part = 'requests' AND detail = 'served.count'",
    ),
    (
        "Memory (MiB)",
        "max(value) / 1048576",
        "process_resident_memory_bytes",
        "true",
    ),
    (
        "Replication lag (KiB)",
        "max(value) / 1024",
        "conclave_postgres_lag_bytes",
        "true",
    ),
    (
        "Free disk space (GiB)",
        "min(value) / 1073741824",
        "conclave_part_detail",
        "part = 'disk' AND detail = 'free_bytes'",
    ),
];
pub(super) const HOST_CHARTS: [Chart<'static>; 3] = [
    ("CPU (% of a core)", "mean(value)", "cpu_total_user", "true"),
    (
        "Available memory (MiB)",
        "min(value) / 1048576",
        "memory_MemAvailable",
        "true",
    ),
    ("Load average", "mean(value)", "loadavg_01", "true"),
];

/// The series whose names have a common prefix, such as those of one host.
#[derive(Default)]
pub(super) struct Source {
    pub(super) prefix: String,
    /// The name in the legend. A manager's series has its name in a tag instead.
    pub(super) caption: String,
}

#[derive(Deserialize)]
struct QueryResponse<Row> {
    results: Vec<StatementResult<Row>>,
}

#[derive(Deserialize)]
struct StatementResult<Row> {
    series: Option<Vec<Series<Row>>>,
    error: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct Series<Row> {
    name: String,
    #[serde(default)]
    tags: Tags,
    pub(super) values: Vec<Row>,
}

#[derive(Default, Deserialize)]
struct Tags {
    instance: String,
}

/// A time in seconds, and the value at that time.
type Sample = (i64, Option<f64>);

/// Returns the start of the names of an instance's series, without the characters that InfluxDB cannot store.
pub(super) fn series_prefix(deployment: &str, node: &str, instance: &str) -> String {
    format!("{deployment}.{node}.{instance}.").replace(['"', '\\', ' ', ',', '=', '#'], "_")
}

/// Runs InfluxQL statements, and returns the series of each one.
pub(super) async fn query<Row: DeserializeOwned>(
    visitor: &Visitor,
    database: &str,
    statements: &str,
) -> Result<Vec<Vec<Series<Row>>>, ApiError> {
    let parameters = [("db", database), ("epoch", "s"), ("q", statements)];
    let response: QueryResponse<Row> = visitor.api.get("/metrics/query", &parameters).await?;
    let mut all_series = Vec::new();
    for result in response.results {
        if let Some(error) = result.error {
            return Err(ApiError::new(StatusCode::BAD_GATEWAY, error));
        }
        all_series.push(result.series.unwrap_or_default());
    }
    Ok(all_series)
}

pub(super) async fn render_for_managers(visitor: &Visitor) -> Markup {
    optional_section(visitor, "_managers", Source::default(), &MANAGER_CHARTS).await
}

pub(super) async fn render_for_instance(visitor: &Visitor, instance: &conclave_model::NodeInstance) -> Markup {
    let source = Source {
        prefix: series_prefix(&instance.deployment_id, &instance.node_id, &instance.id),
        caption: String::new(),
    };
    optional_section(visitor, &visitor.tenant, source, &HOST_CHARTS).await
}

/// Renders nothing without data. Query errors are ignored, because the cluster page reports InfluxDB failures.
async fn optional_section(visitor: &Visitor, database: &str, source: Source, charts: &[Chart<'_>]) -> Markup {
    match figures(visitor, database, &[source], charts).await {
        Ok(figures) if !figures.is_empty() => section(visitor, &figures),
        _ => html! {},
    }
}

fn selected_range(visitor: &Visitor) -> (&'static str, &'static str, i64) {
    let selected = TIME_RANGES.into_iter().find(|range| range.0 == visitor.param("span"));
    selected.unwrap_or(TIME_RANGES[0])
}

/// Renders the charts that have data in the selected time range, each with a line for every series of the sources.
pub(super) async fn figures(
    visitor: &Visitor,
    database: &str,
    sources: &[Source],
    charts: &[Chart<'_>],
) -> Result<Vec<Markup>, ApiError> {
    let (_, _, seconds) = selected_range(visitor);
    let step = seconds / POINTS;
    let from = clock::now().as_second() / step * step - seconds;
    let mut statements = String::new();
    for (_, value, metric, condition) in charts {
        let names: Vec<String> = sources
            .iter()
            .map(|source| format!("\"{}{metric}\"", source.prefix))
            .collect();
        statements.push_str(&format!(
            "SELECT {value} FROM {} WHERE {condition} AND time >= {from}s GROUP BY time({step}s), instance fill(none);",
            names.join(", ")
        ));
    }
    let results = query::<Sample>(visitor, database, &statements).await?;
    let mut figures = Vec::new();
    for ((title, ..), series) in charts.iter().zip(results) {
        if !series.is_empty() {
            figures.push(chart(title, sources, &series, from, step));
        }
    }
    Ok(figures)
}

/// Renders charts below the links that select the time range.
pub(super) fn section(visitor: &Visitor, figures: &[Markup]) -> Markup {
    let (span, ..) = selected_range(visitor);
    html! {
        section #charts aria-labelledby="measured" {
            div.title {
                h2 #measured { "Metrics" }
                nav.tabs.spans aria-label="Time range" { @for (name, caption, _) in TIME_RANGES {
                    a href={(visitor.with_param("span", name)) "#charts"}
                        aria-current=[(name == span).then_some("true")]
                    {
                        (caption)
                    }
                } }
            }
            @if figures.is_empty() { p.dim { "There are no points in this time range." } }
            div.charts { @for figure in figures { (figure) } }
        }
    }
}

fn chart(title: &str, sources: &[Source], all_series: &[Series<Sample>], from: i64, step: i64) -> Markup {
    let point = |(time, value): &Sample| Some(((time - from) / step, (*value)?));
    let mut lines = Vec::new();
    for (source_index, source) in sources.iter().enumerate() {
        let own_series = all_series
            .iter()
            .filter(|series| series.name.starts_with(&source.prefix));
        for (series_index, series) in own_series.enumerate() {
            // A host has the same pattern in every chart, also if another host lacks a metric.
            let stroke = STROKES[(source_index + series_index) % MAX_LINES];
            let points: Vec<(i64, f64)> = series.values.iter().filter_map(point).collect();
            lines.push((format!("{}{}", source.caption, series.tags.instance), stroke, points));
        }
    }
    let top = axis_maximum(
        lines
            .iter()
            .flat_map(|line| &line.2)
            .map(|point| point.1)
            .fold(0.0, f64::max),
    );
    html! {
        figure.chart {
            figcaption.title { span { (title) } span.dim.small { "0 to " (top) } }
            svg viewBox={"0 0 " (POINTS) " 100"} preserveAspectRatio="none" aria-hidden="true" {
                @for (_, stroke, points) in &lines { path.path stroke-dasharray=(stroke) d=(path(points, top)) {} }
            }
            p.legend { @for (name, stroke, points) in &lines { span {
                svg width="16" height="8" aria-hidden="true" { path.path stroke-dasharray=(stroke) d="M0 4h16" {} }
                (name)
                @if let Some((_, last)) = points.last() { " " b { (format!("{last:.0$}", usize::from(top < 50.0))) } }
            } } }
        }
    }
}

/// Rounds up to the next value in the sequence 1, 2, 5, 10, 20 and so on.
fn axis_maximum(max: f64) -> f64 {
    let power = 10_f64.powf(max.max(1.0).log10().floor());
    [1.0, 2.0, 5.0]
        .into_iter()
        .map(|times| times * power)
        .find(|top| *top >= max)
        .unwrap_or(10.0 * power)
}

/// Builds the SVG path of a series. Gaps are not bridged, and an isolated point is drawn as a dot.
fn path(points: &[(i64, f64)], top: f64) -> String {
    let segment = |run: &[(i64, f64)]| {
        format!(
            "M{}h0",
            run.iter()
                .map(|(x, y)| format!("{x} {:.1}", 100.0 - 100.0 * y.max(0.0) / top))
                .collect::<Vec<_>>()
                .join(" ")
        )
    };
    points.chunk_by(|one, next| next.0 == one.0 + 1).map(segment).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axis_is_rounded_and_gaps_are_not_bridged() {
        assert_eq!(
            [0.0, 1.1, 50.0, 731.0].map(|max| axis_maximum(max).to_string()),
            ["1", "2", "50", "1000"]
        );
        assert_eq!(path(&[(0, 0.0), (1, 1.0), (3, 2.0)], 2.0), "M0 100.0 1 50.0h0M3 0.0h0");
    }
}
