//! Is anything wrong, and where?

use std::sync::Arc;

use conclave_runtime::clock;
use jiff::{SignedDuration, Timestamp};
use maud::{Markup, html};
use serde_json::Value;

use super::{executions, first_steps};
use crate::api::{Refused, items, text, total};
use crate::frame::{Page, Tab};
use crate::marks::{Mark, of_deployment};
use crate::visitor::Visitor;
use crate::words::{ago, count, gist, grouped, sentence, time};

/// Deployments that are looked at. More are counted.
const DEPLOYMENTS: &str = "1000";
/// Of those that need somebody, so many are shown.
const NEEDS: usize = 10;
const RUNNING: [&str; 6] = [
    "pending",
    "started",
    "queued",
    "cancelling",
    "force_cancelling",
    "kill_cancelling",
];
/// Executions of the last day that the picture is made from.
const LAST_DAY: &str = "5000";
const HOURS: usize = 24;

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, Refused> {
    let now = clock::now();
    let day = (now - SignedDuration::from_hours(24)).to_string();
    let since = format!("created_at,{day},");
    let deployed = [
        ("_size", DEPLOYMENTS),
        ("_sort", "id"),
        (
            "_include",
            "id,display_name,installation_status,latest_execution,latest_execution_status,latest_execution_workflow_id",
        ),
    ];
    let mut running = RUNNING.map(|status| ("status", status)).to_vec();
    running.extend([("_size", "20"), ("_sort", "-created_at")]);
    let ended = [
        ("_size", LAST_DAY),
        ("_sort", "-created_at"),
        ("_range", since.as_str()),
        ("_include", "id,status,created_at"),
    ];
    let (deployments, running, ended, cluster) = tokio::join!(
        visitor.api.get("/deployments", &deployed),
        visitor.api.get("/executions", &running),
        visitor.api.get("/executions", &ended),
        visitor.console.cluster.status(),
    );
    let (deployments, running, ended) = (deployments?, running?, ended?);
    let cluster = cluster.unwrap_or_default();
    let is_healthy = text(&cluster, "status") == "healthy";
    if total(&deployments) == 0 && is_healthy {
        return first_steps::page(&visitor).await;
    }
    let ill: Vec<&Value> = items(&deployments)
        .iter()
        .filter(|deployment| of_deployment(deployment).0 == Mark::Ill)
        .collect();
    let causes = causes(&visitor, &ill).await?;
    let others = total(&deployments) - ill.len();
    let main = html! {
        div.head { div { h1 {
            @if ill.is_empty() {
                @if is_healthy { "All is well. " } @else { "The cluster needs you. " }
                span.dim { (sentence(&count(others, "deployment"))) " here." }
            } @else {
                (sentence(&count(ill.len(), "deployment"))) @if ill.len() == 1 { " needs you. " } @else { " need you. " }
                @if others > 0 { span.dim { "The other " (grouped(others)) @if others == 1 { " is well." } @else { " are well." } } }
            }
        } } }
        div.split {
            div.stack {
                @if !ill.is_empty() || !is_healthy {
                    section aria-labelledby="needs" {
                        h2.sr #needs { "Needs attention" }
                        ul.needs {
                            (of_cluster(&visitor, &cluster))
                            @for deployment in ill.iter().take(NEEDS) { (need(&visitor, deployment, &causes, now)) }
                        }
                        @if ill.len() > NEEDS { p.dim { "And " (grouped(ill.len() - NEEDS)) " more below." } }
                    }
                }
                section aria-labelledby="runs" {
                    div.title { h2 #runs { "Running now" } a.dim href=(visitor.at("/executions")) { "All executions" } }
                    @if items(&running).is_empty() { p.dim { "Nothing runs." } }
                    @else { (executions::table(&visitor, items(&running), now)) }
                }
                section aria-labelledby="all" {
                    div.title {
                        h2 #all { "All deployments" }
                        a.dim href=(visitor.at("/deployments")) { "As a list" }
                    }
                    ul.many {
                        @for deployment in items(&deployments) {
                            @let (mark, words) = of_deployment(deployment);
                            li { a href=(visitor.of("deployments", text(deployment, "id"))) { (mark.says(words)) (name(deployment)) } }
                        }
                    }
                    @if total(&deployments) > items(&deployments).len() {
                        p.dim { "The first " (grouped(items(&deployments).len())) " of " (grouped(total(&deployments))) "." }
                    }
                }
            }
            aside.stack { (last_day(items(&ended), now)) }
        }
    };
    Ok(Page::new("Overview", Tab::Overview, main))
}

/// What people call it.
pub(super) fn name(deployment: &Value) -> &str {
    let name = text(deployment, "display_name");
    if name.is_empty() { text(deployment, "id") } else { name }
}

/// The executions that have failed last.
async fn causes(visitor: &Visitor, ill: &[&Value]) -> Result<Vec<Value>, Refused> {
    let ids = ill
        .iter()
        .take(NEEDS)
        .map(|deployment| ("id", text(deployment, "latest_execution")));
    let query: Vec<(&str, &str)> = ids.collect();
    if query.is_empty() {
        return Ok(Vec::new());
    }
    Ok(items(&visitor.api.get("/executions", &query).await?).to_vec())
}

fn need(visitor: &Visitor, deployment: &Value, causes: &[Value], now: Timestamp) -> Markup {
    let id = text(deployment, "latest_execution");
    let execution = causes.iter().find(|execution| text(execution, "id") == id);
    let cause = execution
        .map(|execution| gist(text(execution, "error")))
        .unwrap_or_default();
    let ended = execution.and_then(|execution| time(&execution["ended_at"]));
    html! {
        li {
            (Mark::Ill.says("Failed"))
            div {
                h3 { a.plain href=(visitor.of("deployments", text(deployment, "id"))) { (name(deployment)) } }
                p { (cause) }
                p.dim.small {
                    (text(deployment, "latest_execution_workflow_id"))
                    @if let Some(execution) = execution { ", by " (text(execution, "created_by")) }
                    @if let Some(ended) = ended { ", failed " (ago(ended, now)) }
                }
            }
            div.row { a.button href=(visitor.of("executions", id)) { "Open" } }
        }
    }
}

fn of_cluster(visitor: &Visitor, cluster: &Value) -> Markup {
    let causes = cluster["causes"].as_array().into_iter().flatten();
    html! {
        @for cause in causes.take(3) {
            li {
                (Mark::Drift.says("The cluster"))
                div { h3 { a.plain href=(visitor.at("/cluster")) { (text(cause, "what")) } } p { (text(cause, "why")) } }
                div.row { a.button href=(visitor.at("/cluster")) { "Open" } }
            }
        }
    }
}

/// How the executions of each hour of the last day have ended.
fn last_day(executions: &[Value], now: Timestamp) -> Markup {
    let mut hours = [(0_u32, 0_u32); HOURS];
    for execution in executions {
        let Some(at) = time(&execution["created_at"]) else {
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
    let most = hours.iter().map(|(good, bad)| *good.max(bad)).max().unwrap_or(0).max(1);
    let height = |number: u32, whole: u32| (number * whole).div_ceil(most);
    let (good, bad) = hours.iter().fold((0, 0), |sum, hour| (sum.0 + hour.0, sum.1 + hour.1));
    let left = |hour: usize| format!("{:.2}%", hour as f64 * 100.0 / HOURS as f64 + 0.5);
    html! {
        section aria-labelledby="day" {
            div.title {
                h2 #day { "Last day" }
                span.legend {
                    span { (Mark::Done.silent()) (good) " done" }
                    @if bad > 0 { span.ill { (Mark::Ill.silent()) (bad) " failed" } }
                }
            }
            figure.picture {
                svg height="110" role="img" aria-label={"Executions by hour: " (good) " done, " (bad) " failed"} {
                    @for (hour, (good, bad)) in hours.iter().enumerate() {
                        @let (up, down) = (height(*good, 62), height(*bad, 20));
                        @if *good > 0 { rect.good x=(left(hour)) y=(72 - up) width="3.1%" height=(up) rx="1.5" {} }
                        @if *bad > 0 { rect.bad x=(left(hour)) y="75" width="3.1%" height=(down) rx="1.5" {} }
                    }
                    line.axis x1="0" x2="100%" y1="73.5" y2="73.5" {}
                    text.t x="0.5%" y="108" { "a day ago" }
                    text.t x="100%" y="108" text-anchor="end" { "now" }
                }
            }
        }
    }
}

pub(super) fn copy() -> Markup {
    html! { button.quiet type="button" data-copy { "Copy" } }
}
