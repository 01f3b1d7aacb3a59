//! The cluster page: health, failure tolerance, nodes and failover history.

use std::sync::Arc;

use conclave_runtime::clock;
use jiff::Timestamp;
use maud::{Markup, html};
use serde_json::Value;

use super::{actions, charts, failover_history};
use crate::api::{ApiError, text};
use crate::formatting::{format_duration, format_number, parse_time, pluralize};
use crate::layout::{Page, Tab, node_status};
use crate::status_icons::StatusIcon;
use crate::visitor::Visitor;

/// The components of a node and their labels, in order of importance.
const COMPONENTS: [(&str, &str); 11] = [
    ("postgres", "PostgreSQL"),
    ("raft", "Raft"),
    ("files", "Files"),
    ("broker", "Broker"),
    ("store", "Database"),
    ("metrics", "Metrics"),
    ("disk", "Disk"),
    ("links", "Network"),
    ("archive", "Backups"),
    ("secrets", "Secrets"),
    ("certificate", "Certificate"),
];

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let history = visitor
        .api
        .get("/cluster/switches", &[("_sort", "-at"), ("_size", "20")]);
    let (status, permissions, history, charts) = tokio::join!(
        visitor.console.cluster.status(),
        visitor.permissions(),
        history,
        charts::render_for_managers(&visitor)
    );
    visitor.check_session()?;
    let status = status?;
    // This page must work during a database outage. If the permissions cannot be loaded, it offers no actions.
    let may = |permission| {
        permissions
            .as_ref()
            .is_ok_and(|permissions| permissions.allows(permission))
    };
    let nodes = status["nodes"].as_array().map_or(&[][..], Vec::as_slice);
    let (headline, tolerance) = summarize_status(&status, nodes);
    let causes = status["causes"].as_array().map_or(&[][..], Vec::as_slice);
    let now = clock::now();
    let buttons = |node: &Value| {
        html! {
            @if let Ok(history) = &history {
                @if may("cluster_config_update") && node_status(node).0 != StatusIcon::Failed { (failover_history::switchover_button(text(node, "name"), history)) }
            }
            @if may("cluster_node_remove") { (actions::remove_node_button(&visitor, text(node, "name"))) }
        }
    };
    let main = html! {
        div.head {
            div { h1 { (headline) " " span.dim { (tolerance) } } }
            div.row { @if may("cluster_node_validate") { a.button href=(visitor.page_url("/cluster/invite")) { "Add node" } } }
        }
        div.stack {
            @if !causes.is_empty() {
                ul.needs {
                    @for cause in causes {
                        li {
                            (StatusIcon::Warning.with_aria_label("Warning"))
                            div {
                                h3 { (text(cause, "what")) }
                                p { (text(cause, "why")) }
                                @if let Some(since) = parse_time(&cause["since"]) { p.dim.small { "Duration: " (format_duration(since, now)) } }
                            }
                        }
                    }
                }
            }
            ul.nodes {
                @for node in nodes { (render_node_card(&status, node, &buttons(node), now)) }
            }
            @if let Ok(history) = &history { (failover_history::render_history(history)) }
            (charts)
        }
    };
    Ok(Page::new("Cluster", Tab::Cluster, main).with_activity(!causes.is_empty()))
}

/// Returns the cluster's status and a sentence about how many node failures it tolerates.
fn summarize_status(status: &Value, nodes: &[Value]) -> (&'static str, String) {
    let alive = nodes
        .iter()
        .filter(|node| node["alive"] == true && text(node, "status") != "unavailable")
        .count();
    let needed = nodes.len() / 2 + 1;
    let headline = match text(status, "status") {
        "healthy" => "Healthy.",
        "degraded" => "Degraded.",
        _ => "Unavailable.",
    };
    let tolerance = match alive.checked_sub(needed) {
        _ if nodes.len() == 1 => "Single node: failover is not available.".to_owned(),
        None => format!("No quorum: {} of {} nodes available.", alive, nodes.len()),
        Some(0) => "Another node failure will stop writes.".to_owned(),
        Some(1) => "Tolerates 1 node failure.".to_owned(),
        Some(spare) => format!("Tolerates {}.", pluralize(spare, "node failure")),
    };
    (headline, tolerance)
}

/// Renders a node's card. The active node has no action buttons.
fn render_node_card(status: &Value, node: &Value, buttons: &Markup, now: Timestamp) -> Markup {
    let (icon, caption) = node_status(node);
    let name = text(node, "name");
    let is_leader = text(&status["leader"], "name") == name;
    let report = &node["report"];
    html! {
        li.area {
            div {
                div.title {
                    h2 { span.state { (icon.with_aria_label(caption)) (name) } }
                    @if is_leader { span.tag.on { "Active" } } @else if text(status, "answered_by") == name { span.dim { "Current connection" } }
                }
                p.dim {
                    (text(node, "address"))
                    @if let Some(started) = parse_time(&report["started_at"]) { " · Uptime: " (format_duration(started, now)) }
                }
            }
            dl.pairs {
                @for (component, caption) in COMPONENTS {
                    @let component_report = &report["parts"][component];
                    @if !component_report.is_null() { dt { (caption) } dd { (render_component_status(component, component_report)) } }
                }
            }
            div { @if !report.is_null() { p.dim.small { "Version " (text(report, "version")) } } }
            div.row { @if !is_leader { (buttons) } }
        }
    }
}

/// Renders a component's status: the cause if it is unhealthy, and otherwise its most important detail.
fn render_component_status(component: &str, report: &Value) -> Markup {
    let details = &report["details"];
    if report["healthy"] != true {
        return html! { span.retry { (text(report, "cause")) } };
    }
    let number = |name: &str| details[name].as_u64().and_then(|number| usize::try_from(number).ok());
    let summary = match component {
        "postgres" => text(details, "role").to_owned(),
        "archive" if details.is_null() => "Not configured".to_owned(),
        "metrics" => text(details, "influxdb").to_owned(),
        "disk" => number("free_bytes")
            .map(|bytes| format!("{} GiB free", bytes >> 30))
            .unwrap_or_default(),
        "raft" => format!("{}, term {}", text(details, "role"), details["term"]),
        "files" => number("files")
            .map(|files| format!("In sync ({})", format_number(files)))
            .unwrap_or_default(),
        "certificate" => text(details, "until")
            .split('T')
            .next()
            .map(|day| format!("Expires {day}"))
            .unwrap_or_default(),
        _ => String::new(),
    };
    html! { @if summary.is_empty() { "OK" } @else { (summary) } }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn summary_reports_failure_tolerance() {
        let node = |alive: bool| json!({"alive": alive, "status": if alive { "healthy" } else { "unavailable" }});
        let tolerance = |nodes: &[bool]| {
            let nodes: Vec<Value> = nodes.iter().map(|alive| node(*alive)).collect();
            summarize_status(&json!({"status": "healthy"}), &nodes).1
        };
        assert_eq!(tolerance(&[true, true, true]), "Tolerates 1 node failure.");
        assert_eq!(
            tolerance(&[true, false, true]),
            "Another node failure will stop writes."
        );
        assert_eq!(tolerance(&[true, false, false]), "No quorum: 1 of 3 nodes available.");
        assert_eq!(tolerance(&[true; 5]), "Tolerates 2 node failures.");
        assert!(tolerance(&[true]).starts_with("Single node"));
    }
}
