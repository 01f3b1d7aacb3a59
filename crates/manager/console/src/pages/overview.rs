//! The overview page: problems that need attention, and recent activity.

use std::sync::Arc;

use conclave_runtime::clock;
use jiff::{SignedDuration, Timestamp};
use maud::{Markup, html};
use serde_json::Value;

use super::{executions, get_started};
use crate::api::{ApiError, items, text, total};
use crate::formatting::{ago, capitalize, format_number, parse_time, pluralize, summarize_error};
use crate::layout::{Page, Tab};
use crate::status_icons::{StatusIcon, deployment_status};
use crate::visitor::Visitor;

/// Maximum number of deployments to load. Any others are only counted.
const MAX_DEPLOYMENTS: &str = "1000";
/// Maximum number of failed deployments to show in detail.
const MAX_FAILURES_SHOWN: usize = 10;
const RUNNING: [&str; 6] = [
    "pending",
    "started",
    "queued",
    "cancelling",
    "force_cancelling",
    "kill_cancelling",
];
/// Maximum number of executions to load for the 24-hour chart.
const MAX_CHART_EXECUTIONS: &str = "5000";
const HOURS: usize = 24;

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let now = clock::now();
    let day = (now - SignedDuration::from_hours(24)).to_string();
    let since = format!("created_at,{day},");
    let deployments_query = [
        ("_size", MAX_DEPLOYMENTS),
        ("_sort", "id"),
        (
            "_include",
            "id,display_name,installation_status,latest_execution,latest_execution_status,latest_execution_workflow_id",
        ),
    ];
    let mut running = RUNNING.map(|status| ("status", status)).to_vec();
    running.extend([("_size", "20"), ("_sort", "-created_at")]);
    let ended = [
        ("_size", MAX_CHART_EXECUTIONS),
        ("_sort", "-created_at"),
        ("_range", since.as_str()),
        ("_include", "id,status,created_at"),
    ];
    let (deployments, running, ended, cluster) = tokio::join!(
        visitor.api.get("/deployments", &deployments_query),
        visitor.api.get("/executions", &running),
        visitor.api.get("/executions", &ended),
        visitor.console.cluster.status(),
    );
    let (deployments, running, ended) = (deployments?, running?, ended?);
    let cluster = cluster.unwrap_or_default();
    let is_healthy = text(&cluster, "status") == "healthy";
    if total(&deployments) == 0 && is_healthy {
        return get_started::page(&visitor).await;
    }
    let failed: Vec<&Value> = items(&deployments)
        .iter()
        .filter(|deployment| deployment_status(deployment).0 == StatusIcon::Failed)
        .collect();
    let failed_executions = load_failed_executions(&visitor, &failed).await?;
    let others = total(&deployments) - failed.len();
    let main = html! {
        div.head { div { h1 {
            @if failed.is_empty() {
                @if is_healthy { "No problems detected. " } @else { "The cluster needs attention. " }
                span.dim { (capitalize(&pluralize(others, "deployment"))) " in this tenant." }
            } @else {
                (capitalize(&pluralize(failed.len(), "deployment"))) @if failed.len() == 1 { " needs attention. " } @else { " need attention. " }
                @if others > 0 { span.dim { (format_number(others)) @if others == 1 { " other has no failures." } @else { " others have no failures." } } }
            }
        } } }
        div.split {
            div.stack {
                @if !failed.is_empty() || !is_healthy {
                    section aria-labelledby="needs" {
                        h2.sr #needs { "Needs attention" }
                        ul.needs {
                            (render_cluster_problems(&visitor, &cluster))
                            @for deployment in failed.iter().take(MAX_FAILURES_SHOWN) { (render_failed_deployment(&visitor, deployment, &failed_executions, now)) }
                        }
                        @if failed.len() > MAX_FAILURES_SHOWN { p.dim { (format_number(failed.len() - MAX_FAILURES_SHOWN)) " more in the list below." } }
                    }
                }
                section aria-labelledby="runs" {
                    div.title { h2 #runs { "Active executions" } a.dim href=(visitor.page_url("/executions")) { "View all" } }
                    @if items(&running).is_empty() { p.dim { "No active executions." } }
                    @else { (executions::table(&visitor, items(&running), now)) }
                }
                section aria-labelledby="all" {
                    div.title {
                        h2 #all { "All deployments" }
                        a.dim href=(visitor.page_url("/deployments")) { "List view" }
                    }
                    ul.many {
                        @for deployment in items(&deployments) {
                            @let (icon, status_text) = deployment_status(deployment);
                            li { a href=(visitor.resource_url("deployments", text(deployment, "id"))) { (icon.with_aria_label(status_text)) (display_name(deployment)) } }
                        }
                    }
                    @if total(&deployments) > items(&deployments).len() {
                        p.dim { "Showing the first " (format_number(items(&deployments).len())) " of " (format_number(total(&deployments))) "." }
                    }
                }
            }
            aside.stack { (render_execution_chart(items(&ended), now)) }
        }
    };
    Ok(Page::new("Overview", Tab::Overview, main))
}

/// Returns a deployment's display name, or its ID if it has none.
pub(super) fn display_name(deployment: &Value) -> &str {
    let display_name = text(deployment, "display_name");
    if display_name.is_empty() {
        text(deployment, "id")
    } else {
        display_name
    }
}

/// Loads the latest execution of each failed deployment that is shown in detail.
async fn load_failed_executions(visitor: &Visitor, failed: &[&Value]) -> Result<Vec<Value>, ApiError> {
    let ids = failed
        .iter()
        .take(MAX_FAILURES_SHOWN)
        .map(|deployment| ("id", text(deployment, "latest_execution")));
    let query: Vec<(&str, &str)> = ids.collect();
    if query.is_empty() {
        return Ok(Vec::new());
    }
    Ok(items(&visitor.api.get("/executions", &query).await?).to_vec())
}

fn render_failed_deployment(
    visitor: &Visitor,
    deployment: &Value,
    failed_executions: &[Value],
    now: Timestamp,
) -> Markup {
    let id = text(deployment, "latest_execution");
    let execution = failed_executions.iter().find(|execution| text(execution, "id") == id);
    let cause = execution
        .map(|execution| summarize_error(text(execution, "error")))
        .unwrap_or_default();
    let ended = execution.and_then(|execution| parse_time(&execution["ended_at"]));
    html! {
        li {
            (StatusIcon::Failed.with_aria_label("Failed"))
            div {
                h3 { a.plain href=(visitor.resource_url("deployments", text(deployment, "id"))) { (display_name(deployment)) } }
                p { (cause) }
                p.dim.small {
                    (text(deployment, "latest_execution_workflow_id"))
                    @if let Some(execution) = execution { " · Started by " (text(execution, "created_by")) }
                    @if let Some(ended) = ended { " · Failed " (ago(ended, now)) }
                }
            }
            div.row { a.button href=(visitor.resource_url("executions", id)) { "View" } }
        }
    }
}

fn render_cluster_problems(visitor: &Visitor, cluster: &Value) -> Markup {
    let causes = cluster["causes"].as_array().into_iter().flatten();
    html! {
        @for cause in causes.take(3) {
            li {
                (StatusIcon::Warning.with_aria_label("Cluster warning"))
                div { h3 { a.plain href=(visitor.page_url("/cluster")) { (text(cause, "what")) } } p { (text(cause, "why")) } }
                div.row { a.button href=(visitor.page_url("/cluster")) { "View" } }
            }
        }
    }
}

/// Renders a chart of succeeded and failed executions per hour for the last 24 hours.
fn render_execution_chart(executions: &[Value], now: Timestamp) -> Markup {
    let mut hours = [(0_u32, 0_u32); HOURS];
    for execution in executions {
        let Some(at) = parse_time(&execution["created_at"]) else {
            continue;
        };
        let age = usize::try_from(now.duration_since(at).as_hours())
            .unwrap_or(0)
            .min(HOURS - 1);
        match text(execution, "status") {
            "terminated" => hours[HOURS - 1 - age].0 += 1,
            "failed" => hours[HOURS - 1 - age].1 += 1,
            _ => {}
        }
    }
    let max_count = hours.iter().map(|(good, bad)| *good.max(bad)).max().unwrap_or(0).max(1);
    let height = |number: u32, full_height: u32| (number * full_height).div_ceil(max_count);
    let (good, bad) = hours.iter().fold((0, 0), |sum, hour| (sum.0 + hour.0, sum.1 + hour.1));
    let left = |hour: usize| format!("{:.2}%", hour as f64 * 100.0 / HOURS as f64 + 0.5);
    html! {
        section aria-labelledby="day" {
            div.title {
                h2 #day { "Executions, last 24 h" }
                span.legend {
                    span { (StatusIcon::Succeeded.decorative()) (good) " succeeded" }
                    @if bad > 0 { span.ill { (StatusIcon::Failed.decorative()) (bad) " failed" } }
                }
            }
            figure.picture {
                svg height="110" role="img" aria-label={"Executions per hour: " (good) " succeeded, " (bad) " failed"} {
                    @for (hour, (good, bad)) in hours.iter().enumerate() {
                        @let (up, down) = (height(*good, 62), height(*bad, 20));
                        @if *good > 0 { rect.good x=(left(hour)) y=(72 - up) width="3.1%" height=(up) rx="1.5" {} }
                        @if *bad > 0 { rect.bad x=(left(hour)) y="75" width="3.1%" height=(down) rx="1.5" {} }
                    }
                    line.axis x1="0" x2="100%" y1="73.5" y2="73.5" {}
                    text.t x="0.5%" y="108" { "24 h ago" }
                    text.t x="100%" y="108" text-anchor="end" { "now" }
                }
            }
        }
    }
}

pub(super) fn copy_button() -> Markup {
    html! { button.quiet type="button" data-copy { "Copy" } }
}
