//! The timeline of an execution's operations.

use std::collections::HashSet;

use conclave_model::stored::{self, TaskParameters};
use conclave_model::{Operation, OperationId, Time};
use jiff::Timestamp;
use maud::{Markup, html};

use super::critical_path::{OPERATION_TYPE, critical_path};
use crate::api::{ApiError, encode, total};
use crate::formatting::format_duration;
use crate::status_icons::{StatusIcon, operation_status};
use crate::visitor::Visitor;

/// Maximum number of timeline rows, and the page size for loading attempts. Failed operations come first.
pub(super) const MAX_ROWS: usize = 200;
/// Maximum number of tasks of all types that are loaded to find the critical path.
const MAX_GRAPH_TASKS: &str = "5000";
/// Percentage of the timeline's width that the bars use. The rest is for labels.
const BAR_AREA_PERCENT: f64 = 62.0;

/// Returns operation attempts and their total count. For a large execution, returns only the first page, the last page
/// (which holds the retries), and the running and failed attempts.
pub(super) async fn attempts(visitor: &Visitor) -> Result<(Vec<Operation>, usize), ApiError> {
    let size = MAX_ROWS.to_string();
    let query = |last| {
        [
            ("execution_id", visitor.id.as_str()),
            ("type", OPERATION_TYPE),
            ("_size", &size),
            last,
        ]
    };
    let first = visitor
        .api
        .list::<Operation>("/operations", &query(("_offset", "0")))
        .await?;
    let count = total(&first);
    let mut attempts = first.items;
    let rest = count.saturating_sub(MAX_ROWS).to_string();
    if count > MAX_ROWS {
        for more in [("state", "failed"), ("state", "started"), ("_offset", &rest)] {
            attempts.extend(visitor.api.list("/operations", &query(more)).await?.items);
        }
        let mut seen = HashSet::new();
        attempts.retain(|attempt| seen.insert(attempt.id));
        attempts.sort_by_key(|attempt| attempt.attempt);
    }
    Ok((attempts, count))
}

/// Returns the attempts on the critical path, or `None` if the execution is too large.
pub(super) async fn load_critical_path(visitor: &Visitor) -> Result<Option<HashSet<OperationId>>, ApiError> {
    let query = [("execution_id", visitor.id.as_str()), ("_size", MAX_GRAPH_TASKS)];
    let tasks = visitor.api.list::<Operation>("/operations", &query).await?;
    Ok((total(&tasks) == tasks.items.len()).then(|| critical_path(&tasks.items)))
}

/// A timeline row: all attempts of one operation.
struct TimelineRow<'a> {
    instance: &'a str,
    operation: &'a str,
    attempts: Vec<&'a Operation>,
}

impl TimelineRow<'_> {
    fn status(&self) -> (StatusIcon, &'static str) {
        self.attempts
            .last()
            .map_or((StatusIcon::Waiting, "waiting"), |last| operation_status(last))
    }
}

/// Renders one row per operation and one bar per attempt. Failed, retrying and running operations come first.
pub(super) fn render_timeline(
    attempts: &[Operation],
    critical: &HashSet<OperationId>,
    started: Timestamp,
    ended: Timestamp,
) -> Markup {
    let mut lines: Vec<TimelineRow<'_>> = Vec::new();
    let mut row_indexes = std::collections::HashMap::new();
    for attempt in attempts {
        let parameters: TaskParameters<'_> = stored::read(&attempt.parameters);
        let instance = parameters.instance;
        let operation = parameters.operation;
        let operation = if operation.is_empty() { &attempt.name } else { operation };
        // An update's rollback runs the same operations in another graph, which does not make up for their failure.
        let key = (attempt.tasks_graph_id, instance, operation);
        let index = *row_indexes.entry(key).or_insert_with(|| {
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
            div.ticks aria-hidden="true" { span {} svg {
                @for share in [0.0, 0.5, 1.0] {
                    @let seconds = ended.duration_since(started).as_secs_f64() * share;
                    text.t x={(BAR_AREA_PERCENT * share) "%"} y="16" text-anchor=[(share > 0.0).then_some("middle")] {
                        @if seconds < 60.0 {
                            (format!("{seconds:.1} s"))
                        } @else {
                            (format!("{:.0} min", seconds / 60.0))
                        }
                    }
                }
            } }
            ol {
                @for line in lines.iter().take(MAX_ROWS) {
                    @let (icon, caption) = line.status();
                    li data-key={(line.instance) " " (line.operation)} {
                        div title={(line.instance) " " (line.operation)} {
                            a href={"?instance=" (encode(line.instance)) "#log"} {
                                (icon.with_aria_label(caption))
                                span {
                                    (line.instance) " "
                                    span.dim {
                                        (line.operation.rsplit('.').next().unwrap_or_default())
                                        @if line.attempts.len() > 1 { " ×" (line.attempts.len()) }
                                    }
                                }
                            }
                        }
                        @let is_critical = line.attempts.iter().any(|attempt| critical.contains(&attempt.id));
                        (render_bars(line, is_critical, started, ended))
                    }
                }
            }
        }
    }
}

fn render_bars(line: &TimelineRow<'_>, is_critical: bool, started: Timestamp, ended: Timestamp) -> Markup {
    let total_seconds = ended.duration_since(started).as_secs_f64().max(0.001);
    let at = |time: Timestamp| {
        (time.duration_since(started).as_secs_f64() / total_seconds).clamp(0.0, 1.0) * BAR_AREA_PERCENT
    };
    let last = line.attempts.last();
    let error = last.and_then(|last| last.error.as_deref()).unwrap_or_default();
    html! {
        svg role="img" aria-label={"Attempts: " (line.attempts.len()) @if is_critical { ", on the critical path" }} {
            @for attempt in &line.attempts {
                @if let Some(Time(from)) = attempt.started_at {
                    @let to = attempt.ended_at.map_or(ended, |at| at.0);
                    @let class = match operation_status(attempt).0 {
                        StatusIcon::Succeeded => "good",
                        StatusIcon::InProgress => "busy",
                        _ => "bad",
                    };
                    rect class=(class) x={(format!("{:.2}", at(from))) "%"} y="7"
                        width={(format!("{:.2}", (at(to) - at(from)).max(0.3))) "%"} height="10" rx="2" {}
                    @if is_critical {
                        line.path x1={(format!("{:.2}", at(from))) "%"}
                            x2={(format!("{:.2}", at(to).max(at(from) + 0.3))) "%"} y1="20" y2="20" {}
                    }
                }
            }
            text.t x={(BAR_AREA_PERCENT + 1.0) "%"} y="16" {
                @if line.attempts.len() > 1 {
                    "Attempt " (line.attempts.len())
                    @let next_attempt_at = last.and_then(|last| Some(last.execute_after?.0));
                    @if let Some(next) = next_attempt_at.filter(|next| *next > ended) {
                        " in " (format_duration(ended, next))
                    }
                }
                @else if let Some(last) = last {
                    @if let (Some(Time(from)), Some(Time(to))) = (last.started_at, last.ended_at) {
                        (format!("{:.1} s", to.duration_since(from).as_secs_f64()))
                    }
                }
            }
            @if !error.is_empty() { title { (conclave_model::without_escape_codes(error)) } }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn attempt(graph: u8, state: &str) -> Operation {
        let id = format!("00000000-0000-0000-0000-{graph:012}");
        let attempt = json!({
            "id": id, "name": "", "type": OPERATION_TYPE, "state": state, "tasks_graph_id": id, "tenant_name": "a",
            "attempt": 1, "created_at": "2026-01-01T00:00:00Z", "dependencies": [],
            "parameters": {"instance": "db_1", "operation": "update"},
        });
        serde_json::from_value(attempt).unwrap()
    }

    fn row_count(attempts: &[Operation]) -> usize {
        let time = Timestamp::UNIX_EPOCH;
        let html = render_timeline(attempts, &HashSet::new(), time, time).into_string();
        html.matches("<li data-key").count()
    }

    #[test]
    fn a_retry_shares_the_row_of_a_failed_operation_but_a_rollback_does_not() {
        assert_eq!(row_count(&[attempt(1, "failed"), attempt(1, "succeeded")]), 1);
        assert_eq!(row_count(&[attempt(1, "failed"), attempt(2, "succeeded")]), 2);
    }
}
