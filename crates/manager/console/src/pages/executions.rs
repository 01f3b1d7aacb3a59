//! The list of executions.

use std::sync::Arc;

use conclave_model::Execution;
use conclave_runtime::clock;
use jiff::Timestamp;
use maud::{Markup, html};

use super::execution_group::GroupProgress;
use super::lists::ListPage;
use crate::api::{ApiError, total};
use crate::formatting::{format_duration, format_number, parse_local_time, pluralize, render_time};
use crate::layout::{Page, Tab};
use crate::status_icons::execution_status;
use crate::visitor::Visitor;

type Query = &'static [(&'static str, &'static str)];

pub(super) const RUNNING: Query = &[
    ("status", "pending"),
    ("status", "started"),
    ("status", "cancelling"),
    ("status", "force_cancelling"),
    ("status", "kill_cancelling"),
];
/// The status filters: their value in the URL, their caption and their API parameters.
const FILTERS: [(&str, &str, Query); 7] = [
    ("", "All", &[]),
    ("running", "Running", RUNNING),
    (
        "retrying",
        "Retrying",
        &[("status", "started"), ("is_retrying", "true")],
    ),
    ("succeeded", "Succeeded", &[("status", "terminated")]),
    ("failed", "Failed", &[("status", "failed")]),
    ("cancelled", "Cancelled", &[("status", "cancelled")]),
    ("waiting", "Waiting", &[("status", "queued"), ("status", "scheduled")]),
];

/// Returns the API parameters of a status filter.
pub(super) fn status_query(filter: &str) -> Query {
    let found = FILTERS.iter().find(|(name, ..)| *name == filter);
    found.map_or(&[], |(.., query)| query)
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let selected = visitor.param("status");
    let group = visitor.param("group");
    let filter = status_query(selected);
    let range = time_range(&visitor);
    let others = [
        ("_sort", "-created_at"),
        ("execution_group_id", group),
        ("workflow_id", visitor.param("workflow")),
        ("_range", &range),
        // A restore, for example, is listed only by its name.
        (
            "_include_system_workflows",
            if visitor.param("workflow").is_empty() {
                ""
            } else {
                "true"
            },
        ),
    ];
    let query = [filter, &others].concat();
    let list = ListPage::load(&visitor, "/executions", &query).await?;
    let queue_query = [("status", "queued"), ("_sort", "created_at"), ("_size", "1")];
    let queue = visitor.api.list::<Execution>("/executions", &queue_query).await?;
    let progress = match group {
        "" => None,
        id => Some(GroupProgress::load(&visitor, id).await?),
    };
    let main = html! {
        div.head {
            div {
                h1 { "Executions" }
                p.dim { (list.describe_total("execution")) @if !group.is_empty() { " in this group" } }
                @if let Some(progress) = &progress { (progress.render_status()) }
            }
            @match &progress {
                Some(progress) => (progress.render_actions(&visitor)),
                None => a.button href=(visitor.page_url("/execution-groups")) { "Bulk runs" },
            }
        }
        @if let Some(oldest) = queue.items.first() { p #queue {
            a href=(visitor.page_url("/executions?status=waiting")) { (pluralize(total(&queue), "queued execution")) }
            ". The oldest has waited since " (render_time(oldest.scheduled_for.unwrap_or(oldest.created_at).0)) "."
        } }
        nav.tabs aria-label="Filter by status" {
            @for (name, caption, _) in FILTERS {
                a href=(visitor.with_param("status", name)) aria-current=[(name == selected).then_some("true")] {
                    (caption)
                }
            }
        }
        @if list.total > 0 || !visitor.query.is_empty() { (render_filters(&visitor)) }
        @if list.items.is_empty() {
            (list.empty_state(&visitor, &html! {
                h2 { "No executions yet" }
                p.dim { "Run a workflow on a deployment to start an execution." }
            }))
        } @else {
            (table(&visitor, &list.items, clock::now()))
            (list.pagination(&visitor))
        }
    };
    Ok(Page::new("Executions", Tab::Executions, main).with_activity(progress.is_some_and(|group| group.is_active())))
}

/// Returns the API's `_range` for the times in the URL, or an empty string.
fn time_range(visitor: &Visitor) -> String {
    let time = |name: &str| parse_local_time(visitor.param(name), visitor.param(&format!("{name}_offset")));
    let [since, until] = ["since", "until"].map(|name| time(name).map(|at| at.to_string()).unwrap_or_default());
    if since.is_empty() && until.is_empty() {
        String::new()
    } else {
        format!("created_at,{since},{until}")
    }
}

fn render_filters(visitor: &Visitor) -> Markup {
    html! { form.find method="get" {
        @for name in ["status", "group"] { input type="hidden" name=(name) value=(visitor.param(name)); }
        input type="search" name="search" value=(visitor.param("search")) placeholder="Start of an ID"
            aria-label="Search by ID" aria-keyshortcuts="/";
        input name="workflow" value=(visitor.param("workflow")) placeholder="Workflow" aria-label="Workflow";
        @for (name, caption) in [("since", "From"), ("until", "To")] { label.row.dim {
            (caption)
            input type="datetime-local" name=(name) value=(visitor.param(name));
            // The script fills in the browser's offset from UTC on that date.
            input type="hidden" name={(name) "_offset"};
        } }
        button { "Search" }
    } }
}

/// Renders a table of executions with their progress.
pub(super) fn table(visitor: &Visitor, executions: &[Execution], now: Timestamp) -> Markup {
    html! {
        div.scroll { table {
            thead { tr {
                th { "Deployment" } th { "Status" } th { "Workflow" } th.wideonly { span.sr { "Progress" } }
                th.num.wideonly { "Operations" }
                th.num.wideonly { "Duration" }
                th { "Start" }
                th.wideonly { "Started by" }
            } }
            tbody { @for execution in executions { (row(visitor, execution, now)) } }
        } }
    }
}

fn row(visitor: &Visitor, execution: &Execution, now: Timestamp) -> Markup {
    let (icon, caption) = execution_status(execution);
    html! {
        tr id={"execution-" (execution.id)} {
            td.name {
                a href=(visitor.resource_url("executions", &execution.id.to_string())) { (target_name(execution)) }
            }
            td { (icon.with_label(caption)) }
            td { (execution.workflow_id) @if execution.is_dry_run { span.dim { " (dry run)" } } }
            td.wideonly.progress { @if execution.ended_at.is_none() { (render_progress_bar(execution)) } }
            td.num.wideonly { (progress(execution)) }
            td.num.wideonly {
                @if let Some(started) = execution.started_at {
                    (format_duration(started.0, execution.ended_at.map_or(now, |at| at.0)))
                }
            }
            td.dim { (render_time(execution.started_at.or(execution.scheduled_for).unwrap_or(execution.created_at).0)) }
            td.dim.wideonly.nowrap { (execution.owner.created_by.as_deref().unwrap_or_default()) }
        }
    }
}

/// Returns the name of the execution's deployment or blueprint.
pub(super) fn target_name(execution: &Execution) -> &str {
    execution
        .deployment_display_name
        .as_deref()
        .or(execution.blueprint_id.as_deref())
        .unwrap_or("manager")
}

/// Returns the number of finished and of all operations, such as `17 of 24`.
pub(super) fn progress(execution: &Execution) -> String {
    format!(
        "{} of {}",
        format_number(execution.finished_operations as usize),
        format_number(execution.total_operations as usize)
    )
}

pub(super) fn render_progress_bar(execution: &Execution) -> Markup {
    let percent = (execution.finished_operations * 100)
        .checked_div(execution.total_operations)
        .unwrap_or(0)
        .min(100);
    html! {
        svg.meter role="img" aria-label={(percent) " percent"} {
            rect.bg width="100%" height="6" rx="3" {}
            rect.busy width={(percent) "%"} height="6" rx="3" {}
        }
    }
}
