//! The execution page: status, operation timeline and logs.

use std::sync::Arc;

use conclave_runtime::clock;
use jiff::Timestamp;
use maud::{Markup, html};
use serde_json::Value;

use super::commands::render_commands;
use super::executions::{progress, render_progress_bar, target_name};
use super::log;
use crate::api::{ApiError, encode, items, text, total};
use crate::formatting::{ago, format_duration, format_number, parse_time, render_time as time_of_day, summarize_error};
use crate::layout::{Page, Tab};
use crate::status_icons::{StatusIcon, execution_status, operation_status};
use crate::visitor::Visitor;

/// Maximum number of timeline rows, and the page size for loading attempts. Failed operations come first.
const MAX_ROWS: usize = 200;
/// Percentage of the timeline's width that the bars use. The rest is for labels.
const BAR_AREA_PERCENT: f64 = 62.0;

/// Returns the actions that the execution's status allows, each with its button label.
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

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let path = format!("/executions/{}", encode(&visitor.id));
    let mut log_filters = vec![
        ("execution_id", visitor.id.as_str()),
        ("node_instance_id", visitor.param("instance")),
    ];
    log_filters.retain(|(_, value)| !value.is_empty());
    let (execution, attempts, permissions, log) = tokio::join!(
        visitor.api.get(&path, &[]),
        attempts(&visitor),
        visitor.permissions(),
        log::section(&visitor, &log_filters),
    );
    let (execution, (attempts, total_attempts), permissions, log) = (execution?, attempts?, permissions?, log?);
    let now = clock::now();
    let (workflow, deployment) = (text(&execution, "workflow_id"), text(&execution, "deployment_id"));
    let [all, finished] = progress(&execution);
    let started = parse_time(&execution["started_at"])
        .or_else(|| parse_time(&execution["created_at"]))
        .unwrap_or(now);
    let ended = parse_time(&execution["ended_at"]).unwrap_or(now);
    let offered = if permissions.allows("execution_cancel") {
        actions(&execution)
    } else {
        &[]
    };
    let request =
        |(action, _): &(&str, &str)| (http::Method::POST, path.clone(), serde_json::json!({"action": action}));
    let main = html! {
        p.crumb { a.plain href=(visitor.page_url("/executions")) { "Executions" } }
        div.head {
            div {
                h1 { (workflow) " " @if !deployment.is_empty() { a.plain.dim href=(visitor.resource_url("deployments", deployment)) { (target_name(&execution)) } } }
                (render_status_line(&execution, now))
            }
            @if !offered.is_empty() {
                form.row method="post" {
                    @for (action, caption) in offered {
                        button.main[*action == "resume"] name="action" value=(action) { (caption) }
                    }
                }
            }
        }
        div.split.halves {
            section aria-labelledby="operations" {
                div.title {
                    h2 #operations { (format_number(finished)) " of " (format_number(all)) " operations completed" }
                    span.dim { (format_duration(started, ended)) ", started at " (time_of_day(started)) " by " (text(&execution, "created_by")) }
                }
                @if execution["ended_at"].is_null() { (render_progress_bar(all, finished)) }
                (render_timeline(&attempts, started, ended))
                @if total_attempts > MAX_ROWS { p.dim { "Showing up to " (MAX_ROWS) " operations, failures first (" (format_number(total_attempts)) " attempts in total)." } }
            }
            div {
                @if let Some((_, instance)) = log_filters.get(1) { p.dim { "Filtered by instance " (instance) ". " a href="?#log" { "Clear filter" } } }
                (log)
                (render_commands(&visitor, &offered.iter().map(request).collect::<Vec<_>>()))
            }
        }
    };
    Ok(
        Page::new(format!("{workflow} {}", target_name(&execution)), Tab::Executions, main)
            .with_activity(execution["ended_at"].is_null()),
    )
}

/// Returns operation attempts and their total count. For a large execution, returns only the first page, the last page
/// (which holds the retries), and the running and failed attempts.
async fn attempts(visitor: &Visitor) -> Result<(Vec<Value>, usize), ApiError> {
    let size = MAX_ROWS.to_string();
    let query = |last| {
        [
            ("execution_id", visitor.id.as_str()),
            ("type", "RemoteWorkflowTask"),
            ("_size", &size),
            last,
        ]
    };
    let first = visitor.api.get("/operations", &query(("_offset", "0"))).await?;
    let (mut attempts, rest) = (
        items(&first).to_vec(),
        total(&first).saturating_sub(MAX_ROWS).to_string(),
    );
    if total(&first) > MAX_ROWS {
        for more in [("state", "failed"), ("state", "started"), ("_offset", &rest)] {
            attempts.extend_from_slice(items(&visitor.api.get("/operations", &query(more)).await?));
        }
        let mut seen = std::collections::HashSet::new();
        attempts.retain(|attempt| seen.insert(text(attempt, "id").to_owned()));
        attempts.sort_by_key(|attempt| attempt["attempt"].as_u64());
    }
    Ok((attempts, total(&first)))
}

fn render_status_line(execution: &Value, now: Timestamp) -> Markup {
    let (icon, caption) = execution_status(execution);
    let awaited = execution["waits_for"].as_array().map_or(&[][..], Vec::as_slice);
    let error = text(execution, "error");
    html! {
        p.say {
            (icon.decorative())
            span {
                (caption)
                @if icon == StatusIcon::Failed || !error.is_empty() { ": " (summarize_error(error)) }
                @else if let Some(blocker) = awaited.first() {
                    ": waiting for " (text(blocker, "what"))
                    @if let Some(until) = parse_time(&blocker["until"]) { " at " (time_of_day(until)) }
                    @if awaited.len() > 1 { ", and " (awaited.len() - 1) " more" }
                }
                @else if let Some(ended) = parse_time(&execution["ended_at"]) { " " (ago(ended, now)) }
            }
        }
        @if error != summarize_error(error) { details.fold { summary { "Error details" } pre { (error) } } }
    }
}

/// A timeline row: all attempts of one operation.
struct TimelineRow<'a> {
    instance: &'a str,
    operation: &'a str,
    attempts: Vec<&'a Value>,
}

impl TimelineRow<'_> {
    fn status(&self) -> (StatusIcon, &'static str) {
        self.attempts
            .last()
            .map_or((StatusIcon::Waiting, "waiting"), |last| operation_status(last))
    }
}

/// Renders one row per operation and one bar per attempt. Failed, retrying and running operations come first.
fn render_timeline(attempts: &[Value], started: Timestamp, ended: Timestamp) -> Markup {
    let mut lines: Vec<TimelineRow<'_>> = Vec::new();
    let mut row_indexes = std::collections::HashMap::new();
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
        let index = *row_indexes.entry((instance, operation)).or_insert_with(|| {
            lines.push(TimelineRow {
                instance,
                operation,
                attempts: Vec::new(),
            });
            lines.len() - 1
        });
        lines[index].attempts.push(attempt);
    }
    lines.sort_by_key(|line| match line.status().0 {
        StatusIcon::Failed => 0,
        StatusIcon::Retrying => 1,
        StatusIcon::InProgress => 2,
        StatusIcon::Succeeded => 3,
        _ => 4,
    });
    html! {
        div.time {
            ol {
                @for line in lines.iter().take(MAX_ROWS) {
                    @let (icon, caption) = line.status();
                    li {
                        div title={(line.instance) " " (line.operation)} {
                            a href={"?instance=" (encode(line.instance)) "#log"} {
                                (icon.with_aria_label(caption))
                                span { (line.instance) " " span.dim { (line.operation.rsplit('.').next().unwrap_or_default()) } }
                            }
                        }
                        (render_bars(line, started, ended))
                    }
                }
            }
        }
    }
}

fn render_bars(line: &TimelineRow<'_>, started: Timestamp, ended: Timestamp) -> Markup {
    let total_seconds = ended.duration_since(started).as_secs_f64().max(0.001);
    let at = |time: Timestamp| {
        (time.duration_since(started).as_secs_f64() / total_seconds).clamp(0.0, 1.0) * BAR_AREA_PERCENT
    };
    let last = line.attempts.last();
    let error = last.map_or("", |last| text(last, "error"));
    html! {
        svg role="img" aria-label={"Attempts: " (line.attempts.len())} {
            @for attempt in &line.attempts {
                @if let Some(from) = parse_time(&attempt["started_at"]) {
                    @let to = parse_time(&attempt["ended_at"]).unwrap_or(ended);
                    @let class = match operation_status(attempt).0 { StatusIcon::Succeeded => "good", StatusIcon::InProgress => "busy", _ => "bad" };
                    rect class=(class) x={(format!("{:.2}", at(from))) "%"} y="7" width={(format!("{:.2}", (at(to) - at(from)).max(0.3))) "%"} height="10" rx="2" {}
                }
            }
            text.t x={(BAR_AREA_PERCENT + 1.0) "%"} y="16" {
                @if line.attempts.len() > 1 {
                    "Attempt " (line.attempts.len())
                    @if let Some(next) = last.and_then(|last| parse_time(&last["execute_after"])).filter(|next| *next > ended) { " in " (format_duration(ended, next)) }
                }
                @else if let Some(last) = last {
                    @if let (Some(from), Some(to)) = (parse_time(&last["started_at"]), parse_time(&last["ended_at"])) {
                        (format!("{:.1} s", to.duration_since(from).as_secs_f64()))
                    }
                }
            }
            @if !error.is_empty() { title { (error) } }
        }
    }
}
