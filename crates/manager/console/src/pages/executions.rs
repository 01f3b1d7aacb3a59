//! The list of executions.

use std::sync::Arc;

use conclave_runtime::clock;
use jiff::Timestamp;
use maud::{Markup, html};
use serde_json::Value;

use super::lists::List;
use crate::api::{ApiError, encode, text};
use crate::formatting::{ago, capitalize, format_duration, format_number, parse_time, pluralize};
use crate::layout::{Page, Tab};
use crate::status_icons::execution_status;
use crate::visitor::Visitor;

/// The status filters: query parameter value, label and matching statuses.
const FILTERS: [(&str, &str, &[&str]); 4] = [
    ("", "All", &[]),
    (
        "running",
        "Running",
        &[
            "pending",
            "started",
            "cancelling",
            "force_cancelling",
            "kill_cancelling",
        ],
    ),
    ("failed", "Failed", &["failed"]),
    ("waiting", "Waiting", &["queued", "scheduled"]),
];

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let selected = visitor.param("status");
    let statuses = FILTERS
        .iter()
        .find(|(name, ..)| *name == selected)
        .map_or(&[][..], |(.., statuses)| statuses);
    let mut query = vec![("_sort", "-created_at")];
    query.extend(statuses.iter().map(|status| ("status", *status)));
    let group = visitor.param("group");
    query.extend((!group.is_empty()).then_some(("execution_group_id", group)));
    let list = List::load(&visitor, "/executions", &query).await?;
    let main = html! {
        div.head { div { h1 { "Executions" } p.dim { (capitalize(&pluralize(list.total(), "execution"))) @if !group.is_empty() { span.dim { " in this group" } } } } }
        nav.tabs aria-label="Filter by status" {
            @for (name, caption, _) in FILTERS {
                a href={(visitor.page_url("/executions")) "?status=" (name) @if !group.is_empty() { "&group=" (encode(group)) }} aria-current=[(name == selected).then_some("true")] { (caption) }
            }
        }
        @if list.items().is_empty() {
            (list.empty_state(&visitor, &html! { h2 { "No executions yet" } p.dim { "Run a workflow on a deployment to start an execution." } }))
        } @else {
            (table(&visitor, list.items(), clock::now()))
            (list.pagination(&visitor))
        }
    };
    Ok(Page::new("Executions", Tab::Executions, main))
}

/// Renders a table of executions with their progress.
pub(super) fn table(visitor: &Visitor, executions: &[Value], now: Timestamp) -> Markup {
    html! {
        div.scroll { table {
            thead { tr {
                th { "Deployment" } th { "Workflow" } th { "Status" } th.wideonly { span.sr { "Progress" } }
                th.num { "Operations" } th.num { "Duration" } th { "Started" } th.wideonly { "Started by" }
            } }
            tbody { @for execution in executions { (row(visitor, execution, now)) } }
        } }
    }
}

fn row(visitor: &Visitor, execution: &Value, now: Timestamp) -> Markup {
    let (icon, caption) = execution_status(execution);
    let [total, finished] = progress(execution);
    let started = parse_time(&execution["started_at"]).or_else(|| parse_time(&execution["created_at"]));
    let ended = parse_time(&execution["ended_at"]).unwrap_or(now);
    let url = visitor.resource_url("executions", text(execution, "id"));
    html! {
        tr {
            td.nowrap { a href=(url) { (target_name(execution)) } }
            td { (text(execution, "workflow_id")) }
            td { (icon.with_label(caption)) }
            td.wideonly.progress { (render_progress_bar(total, finished)) }
            td.num { (format_number(finished)) " of " (format_number(total)) }
            td.num { @if let Some(started) = started { (format_duration(started, ended)) } }
            td.nowrap.dim { @if let Some(started) = started { (ago(started, now)) } }
            td.dim.wideonly.nowrap { (text(execution, "created_by")) }
        }
    }
}

/// Returns the display name of the execution's deployment. Falls back to the blueprint ID or execution ID if there is
/// no deployment.
pub(super) fn target_name(execution: &Value) -> &str {
    let names = ["deployment_display_name", "deployment_id", "blueprint_id", "id"];
    let mut names = names.into_iter().map(|name| text(execution, name));
    names.find(|name| !name.is_empty()).unwrap_or_default()
}

/// Returns the total and finished operation counts.
pub(super) fn progress(execution: &Value) -> [usize; 2] {
    let number = |name: &str| {
        execution[name]
            .as_u64()
            .and_then(|number| usize::try_from(number).ok())
            .unwrap_or(0)
    };
    [number("total_operations"), number("finished_operations")]
}

pub(super) fn render_progress_bar(total: usize, finished: usize) -> Markup {
    let percent = (finished * 100).checked_div(total).unwrap_or(0).min(100);
    html! {
        svg.meter role="img" aria-label={(percent) " percent"} {
            rect.bg width="100%" height="6" rx="3" {}
            rect.busy width={(percent) "%"} height="6" rx="3" {}
        }
    }
}
