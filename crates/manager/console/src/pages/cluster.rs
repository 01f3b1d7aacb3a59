//! Does the cluster hold, and would it hold another loss?

use std::sync::Arc;

use conclave_runtime::clock;
use jiff::Timestamp;
use maud::{Markup, html};
use serde_json::Value;

use super::{actions, charts, switches};
use crate::api::{Refused, text};
use crate::frame::{Page, Tab, of_node};
use crate::marks::Mark;
use crate::visitor::Visitor;
use crate::words::{count, grouped, lasting, time};

/// Parts of a node as people call them, in the order in which they matter.
const PARTS: [(&str, &str); 11] = [
    ("postgres", "PostgreSQL"),
    ("raft", "Raft"),
    ("files", "Files"),
    ("broker", "Broker"),
    ("store", "Record"),
    ("metrics", "Metrics"),
    ("disk", "Disk"),
    ("links", "Links"),
    ("archive", "Backups"),
    ("secrets", "Secrets"),
    ("certificate", "Certificate"),
];

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, Refused> {
    let history = visitor
        .api
        .get("/cluster/switches", &[("_sort", "-at"), ("_size", "20")]);
    let (status, rights, history, charts) = tokio::join!(
        visitor.console.cluster.status(),
        visitor.rights(),
        history,
        charts::of_managers(&visitor)
    );
    let status = status?;
    // While the record is away this page matters most: then nothing is offered.
    let may = |permission| rights.as_ref().is_ok_and(|rights| rights.may(permission));
    let nodes = status["nodes"].as_array().map_or(&[][..], Vec::as_slice);
    let (sure, then) = verdict(&status, nodes);
    let causes = status["causes"].as_array().map_or(&[][..], Vec::as_slice);
    let now = clock::now();
    let offers = |node: &Value| {
        html! {
            @if let Ok(history) = &history {
                @if may("cluster_config_update") && of_node(node).0 != Mark::Ill { (switches::make_active(text(node, "name"), history)) }
            }
            @if may("cluster_node_remove") { (actions::removal(&visitor, text(node, "name"))) }
        }
    };
    let main = html! {
        div.head {
            div { h1 { (sure) " " span.dim { (then) } } }
            div.row { @if may("cluster_node_validate") { a.button href=(visitor.at("/cluster/invite")) { "Invite a node" } } }
        }
        div.stack {
            @if !causes.is_empty() {
                ul.needs {
                    @for cause in causes {
                        li {
                            (Mark::Drift.says("Cause"))
                            div {
                                h3 { (text(cause, "what")) }
                                p { (text(cause, "why")) }
                                @if let Some(since) = time(&cause["since"]) { p.dim.small { "For " (lasting(since, now)) } }
                            }
                        }
                    }
                }
            }
            ul.nodes {
                @for node in nodes { (card(&status, node, &offers(node), now)) }
            }
            @if let Ok(history) = &history { (switches::history(history)) }
            (charts)
        }
    };
    Ok(Page::new("Cluster", Tab::Cluster, main).showing_work(!causes.is_empty()))
}

/// Whether it serves, and whether it would without one more node.
fn verdict(status: &Value, nodes: &[Value]) -> (&'static str, String) {
    let alive = nodes
        .iter()
        .filter(|node| node["alive"] == true && text(node, "status") != "unavailable")
        .count();
    let needed = nodes.len() / 2 + 1;
    let sure = match text(status, "status") {
        "healthy" => "Healthy.",
        "degraded" => "It serves, but something is missing.",
        _ => "It does not serve.",
    };
    let then = match alive.checked_sub(needed) {
        _ if nodes.len() == 1 => "It is one node: nothing takes over when it fails.".to_owned(),
        None => format!("Only {} of {} answer.", alive, nodes.len()),
        Some(0) => "A further loss would stop writes.".to_owned(),
        Some(1) => "Any one node may fail.".to_owned(),
        Some(spare) => format!("Any {} may fail.", count(spare, "node")),
    };
    (sure, then)
}

/// Nothing is offered for the active node.
fn card(status: &Value, node: &Value, offers: &Markup, now: Timestamp) -> Markup {
    let (mark, words) = of_node(node);
    let name = text(node, "name");
    let leads = text(&status["leader"], "name") == name;
    let report = &node["report"];
    html! {
        li.area {
            div {
                div.title {
                    h2 { span.state { (mark.says(words)) (name) } }
                    @if leads { span.tag.on { "Active" } } @else if text(status, "answered_by") == name { span.dim { "Serves this page" } }
                }
                p.dim {
                    (text(node, "address"))
                    @if let Some(started) = time(&report["started_at"]) { ", up for " (lasting(started, now)) }
                }
            }
            dl.pairs {
                @for (part, words) in PARTS {
                    @let part_report = &report["parts"][part];
                    @if !part_report.is_null() { dt { (words) } dd { (part_state(part, part_report)) } }
                }
            }
            div { @if !report.is_null() { p.dim.small { "Version " (text(report, "version")) } } }
            div.row { @if !leads { (offers) } }
        }
    }
}

/// What a part says of itself: why it is not well, else what matters of its facts.
fn part_state(part: &str, report: &Value) -> Markup {
    let details = &report["details"];
    if report["healthy"] != true {
        return html! { span.retry { (text(report, "cause")) } };
    }
    let number = |name: &str| details[name].as_u64().and_then(|number| usize::try_from(number).ok());
    let said = match part {
        "postgres" => text(details, "role").to_owned(),
        "archive" if details.is_null() => "not set up".to_owned(),
        "metrics" => text(details, "influxdb").to_owned(),
        "disk" => number("free_bytes")
            .map(|bytes| format!("{} GiB free", bytes >> 30))
            .unwrap_or_default(),
        "raft" => format!("{}, term {}", text(details, "role"), details["term"]),
        "files" => number("files")
            .map(|files| format!("all {}", grouped(files)))
            .unwrap_or_default(),
        "certificate" => text(details, "until")
            .split('T')
            .next()
            .map(|day| format!("until {day}"))
            .unwrap_or_default(),
        _ => String::new(),
    };
    html! { @if said.is_empty() { "well" } @else { (said) } }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn it_says_whether_a_further_loss_would_be_borne() {
        let node = |alive: bool| json!({"alive": alive, "status": if alive { "healthy" } else { "unavailable" }});
        let says = |nodes: &[bool]| {
            let nodes: Vec<Value> = nodes.iter().map(|alive| node(*alive)).collect();
            verdict(&json!({"status": "healthy"}), &nodes).1
        };
        assert_eq!(says(&[true, true, true]), "Any one node may fail.");
        assert_eq!(says(&[true, false, true]), "A further loss would stop writes.");
        assert_eq!(says(&[true, false, false]), "Only 1 of 3 answer.");
        assert_eq!(says(&[true; 5]), "Any two nodes may fail.");
        assert!(says(&[true]).starts_with("It is one node"));
    }
}
