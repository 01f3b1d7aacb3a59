//! Charts of metrics, downsampled by InfluxDB.

use conclave_runtime::clock;
use maud::{Markup, html};
use serde_json::Value;

use crate::api::text;
use crate::visitor::Visitor;

/// The selectable time ranges: query parameter value, label and length in seconds.
const TIME_RANGES: [(&str, &str, i64); 4] = [
    ("", "Hour", 3600),
    ("day", "Day", 86_400),
    ("week", "Week", 7 * 86_400),
    ("month", "Month", 30 * 86_400),
];
const POINTS: i64 = 120;
/// Dash patterns that distinguish the lines, because colour is reserved for status.
const STROKES: [&str; 5] = ["none", "6 3", "1.5 3", "9 3 1.5 3", "3 6"];

/// A chart's title, `SELECT` expression, series name and `WHERE` condition.
type Chart = (&'static str, &'static str, &'static str, &'static str);

const MANAGER_CHARTS: [Chart; 4] = [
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
const HOST_CHARTS: [Chart; 3] = [
    ("CPU (% of a core)", "mean(value)", "cpu_total_user", "true"),
    (
        "Available memory (MiB)",
        "min(value) / 1048576",
        "memory_MemAvailable",
        "true",
    ),
    ("Load average", "mean(value)", "loadavg_01", "true"),
];

pub(super) async fn render_for_managers(visitor: &Visitor) -> Markup {
    section(visitor, "_managers", "", &MANAGER_CHARTS).await
}

pub(super) async fn render_for_instance(visitor: &Visitor, instance: &conclave_model::NodeInstance) -> Markup {
    let prefix = format!("{}.{}.{}.", instance.deployment_id, instance.node_id, instance.id);
    section(
        visitor,
        &visitor.tenant,
        &prefix.replace(['"', '\\', ' ', ',', '=', '#'], "_"),
        &HOST_CHARTS,
    )
    .await
}

/// Renders the charts that have data. Query errors are ignored, because the cluster page reports InfluxDB failures.
async fn section(visitor: &Visitor, database: &str, prefix: &str, charts: &[Chart]) -> Markup {
    let (span, _, seconds) = TIME_RANGES
        .into_iter()
        .find(|span| span.0 == visitor.param("span"))
        .unwrap_or(TIME_RANGES[0]);
    let step = seconds / POINTS;
    let from = clock::now().as_second() / step * step - seconds;
    let query = |(_, value, series, condition): &Chart| {
        format!(
            "SELECT {value} FROM \"{prefix}{series}\" WHERE {condition} AND time >= {from}s GROUP BY time({step}s), \
             instance fill(none);"
        )
    };
    let queries: String = charts.iter().map(query).collect();
    let response: Value = visitor
        .api
        .get("/metrics/query", &[("db", database), ("epoch", "s"), ("q", &queries)])
        .await
        .unwrap_or_default();
    let found: Vec<_> = charts
        .iter()
        .enumerate()
        .filter_map(|(at, chart)| Some((chart.0, response["results"][at]["series"].as_array()?)))
        .collect();
    html! {
        @if !found.is_empty() {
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
                div.charts { @for (title, series) in found { (chart(title, series, from, step)) } }
            }
        }
    }
}

fn chart(title: &str, series: &[Value], from: i64, step: i64) -> Markup {
    let points = |one: &Value| -> Vec<(i64, f64)> {
        one["values"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|row| Some(((row[0].as_i64()? - from) / step, row[1].as_f64()?)))
            .collect()
    };
    let lines: Vec<_> = series
        .iter()
        .zip(STROKES.iter().cycle())
        .map(|(one, stroke)| (text(&one["tags"], "instance"), stroke, points(one)))
        .collect();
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
