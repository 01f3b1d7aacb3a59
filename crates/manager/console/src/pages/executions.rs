//! What runs, what has failed?

use std::sync::Arc;

use conclave_runtime::clock;
use jiff::Timestamp;
use maud::{Markup, html};
use serde_json::Value;

use super::lists::List;
use crate::api::{Refused, encode, text};
use crate::frame::{Page, Tab};
use crate::marks::of_execution;
use crate::visitor::Visitor;
use crate::words::{ago, count, grouped, lasting, sentence, time};

/// What the list can be narrowed to, with the statuses that it means.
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

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, Refused> {
    let wanted = visitor.asked("status");
    let statuses = FILTERS
        .iter()
        .find(|(name, ..)| *name == wanted)
        .map_or(&[][..], |(.., statuses)| statuses);
    let mut query = vec![("_sort", "-created_at")];
    query.extend(statuses.iter().map(|status| ("status", *status)));
    let group = visitor.asked("group");
    query.extend((!group.is_empty()).then_some(("execution_group_id", group)));
    let list = List::read(&visitor, "/executions", &query).await?;
    let main = html! {
        div.head { div { h1 { (sentence(&count(list.total(), "execution"))) @if !group.is_empty() { span.dim { " begun together" } } } } }
        nav.tabs aria-label="Which" {
            @for (name, words, _) in FILTERS {
                a href={(visitor.at("/executions")) "?status=" (name) @if !group.is_empty() { "&group=" (encode(group)) }} aria-current=[(name == wanted).then_some("true")] { (words) }
            }
        }
        @if list.items().is_empty() {
            (list.empty(&visitor, &html! { h2 { "There is none" } p.dim { "A workflow that is run on a deployment appears here." } }))
        } @else {
            (table(&visitor, list.items(), clock::now()))
            (list.pages(&visitor))
        }
    };
    Ok(Page::new("Executions", Tab::Executions, main))
}

/// Executions with how far they are.
pub(super) fn table(visitor: &Visitor, executions: &[Value], now: Timestamp) -> Markup {
    html! {
        div.scroll { table {
            thead { tr {
                th { "Deployment" } th { "Workflow" } th { "State" } th.wideonly { span.sr { "Progress" } }
                th.num { "Operations" } th.num { "Time" } th { "Begun" } th.wideonly { "By" }
            } }
            tbody { @for execution in executions { (row(visitor, execution, now)) } }
        } }
    }
}

fn row(visitor: &Visitor, execution: &Value, now: Timestamp) -> Markup {
    let (mark, words) = of_execution(execution);
    let [total, finished] = progress(execution);
    let begun = time(&execution["started_at"]).or_else(|| time(&execution["created_at"]));
    let ended = time(&execution["ended_at"]).unwrap_or(now);
    let address = visitor.of("executions", text(execution, "id"));
    html! {
        tr {
            td.nowrap { a href=(address) { (named(execution)) } }
            td { (text(execution, "workflow_id")) }
            td { (mark.with(words)) }
            td.wideonly.progress { (meter(total, finished)) }
            td.num { (grouped(finished)) " of " (grouped(total)) }
            td.num { @if let Some(begun) = begun { (lasting(begun, ended)) } }
            td.nowrap.dim { @if let Some(begun) = begun { (ago(begun, now)) } }
            td.dim.wideonly.nowrap { (text(execution, "created_by")) }
        }
    }
}

/// The deployment of an execution, as people call it. Some have none.
pub(super) fn named(execution: &Value) -> &str {
    let names = ["deployment_display_name", "deployment_id", "blueprint_id", "id"];
    let mut names = names.into_iter().map(|name| text(execution, name));
    names.find(|name| !name.is_empty()).unwrap_or_default()
}

/// How many operations there are, and have ended.
pub(super) fn progress(execution: &Value) -> [usize; 2] {
    let number = |name: &str| {
        execution[name]
            .as_u64()
            .and_then(|number| usize::try_from(number).ok())
            .unwrap_or(0)
    };
    [number("total_operations"), number("finished_operations")]
}

pub(super) fn meter(total: usize, finished: usize) -> Markup {
    let percent = (finished * 100).checked_div(total).unwrap_or(0).min(100);
    html! {
        svg.meter role="img" aria-label={(percent) " percent"} {
            rect.bg width="100%" height="6" rx="3" {}
            rect.busy width={(percent) "%"} height="6" rx="3" {}
        }
    }
}
