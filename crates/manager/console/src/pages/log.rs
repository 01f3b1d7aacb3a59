//! The log viewer, and the download of a log.

use std::fmt::Write;
use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use conclave_model::stored::{self, ErrorCause};
use conclave_model::{Event, List, Time};
use futures::{StreamExt, stream};
use maud::{Markup, html};

use super::actions::{attachment, response_or_error};
use crate::api::{ApiError, query_string, total};
use crate::components::{render_terminal_text, time_field};
use crate::formatting::{format_number, parse_local_time, render_time};
use crate::status_icons::{StatusIcon, event_status};
use crate::visitor::Visitor;

/// Number of log entries per page.
const PAGE_SIZE: usize = 100;
const DOWNLOAD_PAGE_SIZE: usize = 5000;
/// No index covers the messages, so a search reads only this many of the latest entries unless the user asks for all.
const SEARCHED_ENTRIES: usize = 2000;

/// Reads a page of a deployment's log from the executions that ended last, because no index has that log in order.
/// Returns `None` if the history is short, or if earlier executions may have entries on the page. A search accepts
/// that.
async fn page_of_recent_executions(
    visitor: &Visitor,
    deployment: &str,
    search: &str,
    paging: &[(&str, &str)],
) -> Result<Option<List<Event>>, ApiError> {
    const EXECUTIONS: usize = 2 * PAGE_SIZE + 1;
    #[derive(serde::Deserialize)]
    struct RecentExecution {
        id: String,
        ended_at: Option<Time>,
    }
    let size = EXECUTIONS.to_string();
    let query = [
        ("deployment_id", deployment),
        ("_include_system_workflows", "true"),
        ("_include", "id,ended_at"),
        ("_sort", "-ended_at"),
        ("_size", &size),
        ("_count", "false"),
    ];
    let recent: Vec<RecentExecution> = visitor.api.list("/executions", &query).await?.items;
    let Some(horizon) = recent.get(EXECUTIONS - 1).and_then(|oldest| oldest.ended_at) else {
        return Ok(None);
    };
    let mut query = paging.to_vec();
    query.push(("_search", search));
    query.extend(recent.iter().map(|execution| ("execution_id", execution.id.as_str())));
    let list: List<Event> = visitor.api.list("/events", &query).await?;
    let last_entry = list.items.get(PAGE_SIZE - 1);
    let is_complete = last_entry.is_some_and(|entry| entry.reported_timestamp >= horizon);
    Ok((is_complete || !search.is_empty()).then_some(list))
}

/// Searches the latest entries of a log. Returns `None` if the log is short enough to search all of it.
async fn search_recent_entries(
    visitor: &Visitor,
    filters: &[(&str, &str)],
    search: &str,
    paging: &[(&str, &str)],
) -> Result<Option<List<Event>>, ApiError> {
    let offset = SEARCHED_ENTRIES.to_string();
    let oldest_searched = [
        ("_offset", offset.as_str()),
        ("_size", "1"),
        ("_count", "false"),
        ("_sort", "-reported_timestamp"),
        // Without a range, the API would count the whole log in order to read from its nearer end.
        ("_range", "reported_timestamp,,"),
    ];
    let found: List<Event> = visitor
        .api
        .list("/events", &[filters, &oldest_searched].concat())
        .await?;
    let Some(oldest) = found.items.first() else {
        return Ok(None);
    };
    let range = format!("reported_timestamp,{},", oldest.reported_timestamp.0);
    let query = [filters, &[("_search", search), ("_range", &range)], paging].concat();
    visitor.api.list("/events", &query).await.map(Some)
}

/// Renders the latest log entries that match `filters`, with a search form. The log of one execution, instance or
/// deployment has its newest entry last. The log of a tenant has it first, and names the deployments.
pub(super) async fn section(visitor: &Visitor, filters: &[(&str, &str)]) -> Result<Markup, ApiError> {
    let is_tenant_log = filters.iter().all(|(name, _)| *name == "severity");
    let later: usize = visitor.param("from").parse().unwrap_or(0_u32) as usize;
    let size = PAGE_SIZE.to_string();
    let offset = later.to_string();
    let to = |later: usize| visitor.with_param("from", &later.to_string()) + "#log";
    let search = visitor.param("search");
    let until = visitor.param("until");
    let range = parse_local_time(until, visitor.param("offset"))
        .map(|until| format!("reported_timestamp,,{until}"))
        .unwrap_or_default();
    let whole_deployment = match filters {
        [("deployment_id", id)] if range.is_empty() => Some(*id),
        _ => None,
    };
    let is_execution_log = filters.iter().any(|(name, _)| *name == "execution_id");
    let searches_all = !search.is_empty() && (is_execution_log || visitor.param("scope") == "all");
    let filters = [filters, &[("_range", &range)]].concat();
    let paging = [
        ("_size", size.as_str()),
        ("_offset", &offset),
        ("_count", "false"),
        ("_sort", "-reported_timestamp"),
    ];
    let recent = match whole_deployment {
        _ if searches_all => None,
        Some(id) => page_of_recent_executions(visitor, id, search, &paging).await?,
        None if search.is_empty() => None,
        None => search_recent_entries(visitor, &filters, search, &paging).await?,
    };
    let is_partial_search = recent.is_some() && !search.is_empty();
    let filters = [&filters[..], &[("_search", search)]].concat();
    let list = match recent {
        Some(list) => list,
        None => visitor.api.list("/events", &[&filters[..], &paging].concat()).await?,
    };
    let lines = &list.items;
    let hidden = total(&list).saturating_sub(later + list.items.len());
    Ok(html! {
        section #log aria-labelledby="lg" {
            div.title {
                h2 #lg { "Logs" }
                span.row.dim {
                    @if hidden > 0 { a href=(to(later + PAGE_SIZE)) { "Older entries" } }
                    @if !lines.is_empty() {
                        a href={(visitor.page_url("/log.txt?")) (query_string(&filters))} download { "Download" }
                    }
                }
            }
            form.find method="get" {
                @for (name, value) in &visitor.query {
                    @if !["search", "from", "until", "offset"].contains(&name.as_str()) {
                        input type="hidden" name=(name) value=(value);
                    }
                }
                input type="search" name="search" value=(search) placeholder="Search logs" aria-label="Search logs"
                    aria-keyshortcuts="/";
                @if is_tenant_log || hidden + later > 0 || !until.is_empty() {
                    label.row.dim { "Before" (time_field("until", until)) }
                    button { "Apply" }
                }
            }
            @if is_partial_search {
                p.dim {
                    "Only the latest entries were searched. "
                    a href={(visitor.with_param("scope", "all")) "#log"} { "Search the whole log" }
                }
            }
            @if lines.is_empty() {
                p.dim {
                    @if search.is_empty() && until.is_empty() && later == 0 {
                        "No log entries."
                    } @else {
                        "No matching log entries."
                    }
                }
            }
            @else if is_tenant_log { ol.log.all { @for line in lines { (render_entry(line, Some(visitor))) } } }
            @else {
                div.tail tabindex="0" role="group" aria-label="Log entries" {
                    ol.log { @for line in lines.iter().rev() { (render_entry(line, None)) } }
                }
            }
            @if later > 0 {
                p.row.foot {
                    a.button href=(to(later.saturating_sub(PAGE_SIZE))) { "Newer entries (" (format_number(later)) ")" }
                    a.button href=(to(0)) { "Jump to latest" }
                }
            }
        }
    })
}

/// With a visitor, the entry links to its execution.
fn render_entry(line: &Event, visitor: Option<&Visitor>) -> Markup {
    let status = event_status(line);
    let causes: Vec<ErrorCause<'_>> = stored::read(&line.error_causes);
    html! {
        @let is_failure = status.is_some_and(|(icon, _)| icon == StatusIcon::Failed);
        li.chosen[visitor.is_none() && is_failure] data-key=(line._storage_id) {
            (render_time(line.reported_timestamp.0))
            @if let Some((icon, caption)) = status { (icon.with_aria_label(caption)) } @else { span {} }
            @if let Some(visitor) = visitor {
                a href=(visitor.resource_url("executions", &line.execution_id.to_string())) {
                    (line.deployment_display_name.as_deref().or(line.blueprint_id.as_deref()).unwrap_or_default()) " "
                    (line.workflow_id)
                }
            }
            span {
                @if let Some(instance) = &line.node_instance_id { span.dim { (instance) " " } }
                @let summary = line.failure_summary().filter(|summary| *summary != line.message);
                (render_terminal_text(summary.as_ref().unwrap_or(&line.message)))
                @if summary.is_some() || !causes.is_empty() { details.fold {
                    summary { "Error details" }
                    ul.because { @if causes.is_empty() { li { (render_terminal_text(&line.message)) } }
                    @for cause in causes {
                        li { (cause.type_name) ": " (render_terminal_text(cause.message)) }
                        @for frame in cause.traceback.lines() { li { (render_terminal_text(frame)) } }
                    } }
                } }
            }
        }
    }
}

/// Sends all entries that match the URL's parameters as a text file, oldest first.
pub(super) async fn download(visitor: Arc<Visitor>) -> Response {
    // The first page is loaded before the response starts, so that an error gets an error page.
    let response = download_page(Arc::clone(&visitor), Some(0)).await.map(|first| {
        let (text, next) = first.unwrap_or_default();
        let visitor = Arc::clone(&visitor);
        let rest = stream::try_unfold(next, move |offset| download_page(Arc::clone(&visitor), offset));
        attachment("log.txt", Body::from_stream(stream::iter([Ok(text)]).chain(rest)))
    });
    response_or_error(&visitor, response).await
}

/// Returns the text of one page, and the offset of the next one.
async fn download_page(
    visitor: Arc<Visitor>,
    offset: Option<usize>,
) -> Result<Option<(String, Option<usize>)>, ApiError> {
    let Some(offset) = offset else { return Ok(None) };
    let paging = [DOWNLOAD_PAGE_SIZE, offset].map(|number| number.to_string());
    let filters = visitor
        .query
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()));
    let query: Vec<_> = filters
        .chain([("_size", &*paging[0]), ("_offset", &paging[1]), ("_count", "false")])
        .collect();
    let lines = visitor.api.list::<Event>("/events", &query).await?.items;
    let mut text = String::new();
    for line in &lines {
        let kind = line.level.as_deref().or(line.event_type.as_deref()).unwrap_or("-");
        let [deployment, instance] =
            [line.deployment_id.as_deref(), line.node_instance_id.as_deref()].map(|id| id.unwrap_or("-"));
        // Writing to a string cannot fail.
        let _ = writeln!(
            text,
            "{:.3} {kind} {deployment} {instance} {}",
            line.reported_timestamp.0,
            conclave_model::without_escape_codes(&line.message)
        );
    }
    Ok(Some((
        text,
        (lines.len() == DOWNLOAD_PAGE_SIZE).then_some(offset + DOWNLOAD_PAGE_SIZE),
    )))
}
