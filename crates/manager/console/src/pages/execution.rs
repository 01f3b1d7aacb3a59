//! Where is an execution, and why does it stand still?

use std::sync::Arc;

use conclave_runtime::clock;
use jiff::Timestamp;
use maud::{Markup, html};
use serde_json::Value;

use super::commands::commands;
use super::executions::{meter, named, progress};
use super::log;
use crate::api::{Refused, encode, items, text, total};
use crate::frame::{Page, Tab};
use crate::marks::{Mark, of_execution, of_operation};
use crate::visitor::Visitor;
use crate::words::{ago, clock as time_of_day, gist, grouped, lasting, time};

/// Attempts that are drawn; those that are not well come first.
const SHOWN: usize = 200;
/// Of the width; the rest is for words.
const WIDTH: f64 = 62.0;

/// What can be done about an execution: the action, its name, and the permission.
fn actions(execution: &Value) -> &'static [(&'static str, &'static str)] {
    match text(execution, "status") {
        "pending" | "started" => &[("cancel", "Cancel")],
        "queued" | "scheduled" => &[("cancel", "Cancel")],
        "cancelling" => &[("force-cancel", "Force cancel"), ("kill", "Kill")],
        "force_cancelling" => &[("kill", "Kill")],
        "failed" | "cancelled" => &[("resume", "Resume")],
        _ => &[],
    }
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, Refused> {
    let path = format!("/executions/{}", encode(&visitor.id));
    let mut own_lines = vec![
        ("execution_id", visitor.id.as_str()),
        ("node_instance_id", visitor.asked("instance")),
    ];
    own_lines.retain(|(_, value)| !value.is_empty());
    let (execution, attempts, rights, log) = tokio::join!(
        visitor.api.get(&path, &[]),
        attempts(&visitor),
        visitor.rights(),
        log::section(&visitor, &own_lines),
    );
    let (execution, (attempts, made), rights, log) = (execution?, attempts?, rights?, log?);
    let now = clock::now();
    let (workflow, deployment) = (text(&execution, "workflow_id"), text(&execution, "deployment_id"));
    let [all, finished] = progress(&execution);
    let begun = time(&execution["started_at"])
        .or_else(|| time(&execution["created_at"]))
        .unwrap_or(now);
    let ended = time(&execution["ended_at"]).unwrap_or(now);
    let offered = if rights.may("execution_cancel") {
        actions(&execution)
    } else {
        &[]
    };
    let request =
        |(action, _): &(&str, &str)| (http::Method::POST, path.clone(), serde_json::json!({"action": action}));
    let main = html! {
        p.crumb { a.plain href=(visitor.at("/executions")) { "Executions" } }
        div.head {
            div {
                h1 { (workflow) " " @if !deployment.is_empty() { a.plain.dim href=(visitor.of("deployments", deployment)) { (named(&execution)) } } }
                (said(&execution, now))
            }
            @if !offered.is_empty() {
                form.row method="post" {
                    @for (action, words) in offered {
                        button.main[*action == "resume"] name="action" value=(action) { (words) }
                    }
                }
            }
        }
        div.split.halves {
            section aria-labelledby="operations" {
                div.title {
                    h2 #operations { (grouped(finished)) " of " (grouped(all)) " operations" }
                    span.dim { (lasting(begun, ended)) ", begun " (time_of_day(begun)) " by " (text(&execution, "created_by")) }
                }
                @if execution["ended_at"].is_null() { (meter(all, finished)) }
                (timeline(&attempts, begun, ended))
                @if made > SHOWN { p.dim { "The " (SHOWN) " that matter most of " (grouped(made)) " attempts." } }
            }
            div {
                @if let Some((_, instance)) = own_lines.get(1) { p.dim { "Of " (instance) " alone. " a href="?#log" { "All lines" } } }
                (log)
                (commands(&visitor, &offered.iter().map(request).collect::<Vec<_>>()))
            }
        }
    };
    Ok(
        Page::new(format!("{workflow} {}", named(&execution)), Tab::Executions, main)
            .showing_work(execution["ended_at"].is_null()),
    )
}

/// With their number. Of many: the first, the last, among which are the retries, and those that run or have failed.
async fn attempts(visitor: &Visitor) -> Result<(Vec<Value>, usize), Refused> {
    let size = SHOWN.to_string();
    let query = |last| {
        [
            ("execution_id", visitor.id.as_str()),
            ("type", "RemoteWorkflowTask"),
            ("_size", &size),
            last,
        ]
    };
    let first = visitor.api.get("/operations", &query(("_offset", "0"))).await?;
    let (mut attempts, rest) = (items(&first).to_vec(), total(&first).saturating_sub(SHOWN).to_string());
    if total(&first) > SHOWN {
        for more in [("state", "failed"), ("state", "started"), ("_offset", &rest)] {
            attempts.extend_from_slice(items(&visitor.api.get("/operations", &query(more)).await?));
        }
        let mut seen = std::collections::HashSet::new();
        attempts.retain(|attempt| seen.insert(text(attempt, "id").to_owned()));
        attempts.sort_by_key(|attempt| attempt["attempt"].as_u64());
    }
    Ok((attempts, total(&first)))
}

fn said(execution: &Value, now: Timestamp) -> Markup {
    let (mark, words) = of_execution(execution);
    let awaited = execution["waits_for"].as_array().map_or(&[][..], Vec::as_slice);
    let error = text(execution, "error");
    html! {
        p.say {
            (mark.silent())
            span {
                (words)
                @if mark == Mark::Ill || !error.is_empty() { ": " (gist(error)) }
                @else if let Some(thing) = awaited.first() {
                    ": waits for " (text(thing, "what"))
                    @if let Some(until) = time(&thing["until"]) { ", at " (time_of_day(until)) }
                    @if awaited.len() > 1 { ", and " (awaited.len() - 1) " more" }
                }
                @else if let Some(ended) = time(&execution["ended_at"]) { " " (ago(ended, now)) }
            }
        }
        @if error != gist(error) { details.fold { summary { "Whole error" } pre { (error) } } }
    }
}

/// All attempts of one operation.
struct Line<'a> {
    instance: &'a str,
    operation: &'a str,
    attempts: Vec<&'a Value>,
}

impl Line<'_> {
    fn mark(&self) -> (Mark, &'static str) {
        self.attempts
            .last()
            .map_or((Mark::Wait, "waits"), |last| of_operation(last))
    }
}

/// A line for each operation, a bar for each attempt. What is not well, and what runs, comes first.
fn timeline(attempts: &[Value], begun: Timestamp, ended: Timestamp) -> Markup {
    let mut lines: Vec<Line<'_>> = Vec::new();
    let mut places = std::collections::HashMap::new();
    for attempt in attempts {
        let (instance, operation) = (
            text(&attempt["parameters"], "instance"),
            text(&attempt["parameters"], "operation"),
        );
        let operation = if operation.is_empty() {
            text(attempt, "name")
        } else {
            operation
        };
        let place = *places.entry((instance, operation)).or_insert_with(|| {
            lines.push(Line {
                instance,
                operation,
                attempts: Vec::new(),
            });
            lines.len() - 1
        });
        lines[place].attempts.push(attempt);
    }
    lines.sort_by_key(|line| match line.mark().0 {
        Mark::Ill => 0,
        Mark::Retry => 1,
        Mark::Come => 2,
        Mark::Done => 3,
        _ => 4,
    });
    html! {
        div.time {
            ol {
                @for line in lines.iter().take(SHOWN) {
                    @let (mark, words) = line.mark();
                    li {
                        div title={(line.instance) " " (line.operation)} {
                            a href={"?instance=" (encode(line.instance)) "#log"} {
                                (mark.says(words))
                                span { (line.instance) " " span.dim { (line.operation.rsplit('.').next().unwrap_or_default()) } }
                            }
                        }
                        (bars(line, begun, ended))
                    }
                }
            }
        }
    }
}

fn bars(line: &Line<'_>, begun: Timestamp, ended: Timestamp) -> Markup {
    let whole = ended.duration_since(begun).as_secs_f64().max(0.001);
    let at = |time: Timestamp| (time.duration_since(begun).as_secs_f64() / whole).clamp(0.0, 1.0) * WIDTH;
    let last = line.attempts.last();
    let error = last.map_or("", |last| text(last, "error"));
    html! {
        svg role="img" aria-label={(line.attempts.len()) " attempts"} {
            @for attempt in &line.attempts {
                @if let Some(from) = time(&attempt["started_at"]) {
                    @let to = time(&attempt["ended_at"]).unwrap_or(ended);
                    @let class = match of_operation(attempt).0 { Mark::Done => "good", Mark::Come => "busy", _ => "bad" };
                    rect class=(class) x={(format!("{:.2}", at(from))) "%"} y="7" width={(format!("{:.2}", (at(to) - at(from)).max(0.3))) "%"} height="10" rx="2" {}
                }
            }
            text.t x={(WIDTH + 1.0) "%"} y="16" {
                @if line.attempts.len() > 1 {
                    "attempt " (line.attempts.len())
                    @if let Some(next) = last.and_then(|last| time(&last["execute_after"])).filter(|next| *next > ended) { " in " (lasting(ended, next)) }
                }
                @else if let Some(last) = last {
                    @if let (Some(from), Some(to)) = (time(&last["started_at"]), time(&last["ended_at"])) {
                        (format!("{:.1} s", to.duration_since(from).as_secs_f64()))
                    }
                }
            }
            @if !error.is_empty() { title { (error) } }
        }
    }
}
