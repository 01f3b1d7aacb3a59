//! The log viewer, which shows the newest entries last.

use maud::{Markup, html};
use serde_json::Value;

use crate::api::{ApiError, items, text, total};
use crate::formatting::{format_number, parse_time, render_time};
use crate::status_icons::event_status;
use crate::visitor::Visitor;

/// Number of log entries per page.
const PAGE_SIZE: usize = 200;

/// Renders the latest log entries that match `filters`, with a search form.
pub(super) async fn section(visitor: &Visitor, filters: &[(&str, &str)]) -> Result<Markup, ApiError> {
    let later: usize = visitor.param("from").parse().unwrap_or(0);
    let (size, offset) = (PAGE_SIZE.to_string(), later.to_string());
    let to = |later: usize| visitor.with_param("from", &later.to_string()) + "#log";
    let mut query = [
        filters,
        &[
            ("_size", size.as_str()),
            ("_offset", &offset),
            ("_count", "false"),
            ("_sort", "-reported_timestamp"),
        ],
    ]
    .concat();
    let search = visitor.param("search");
    if !search.is_empty() {
        query.push(("_search", search));
    }
    let until = visitor.param("until");
    let range = format!("reported_timestamp,,{until}Z");
    query.extend((!until.is_empty()).then_some(("_range", range.as_str())));
    let response = visitor.api.get("/events", &query).await?;
    let (lines, hidden) = (
        items(&response),
        total(&response).saturating_sub(later + items(&response).len()),
    );
    Ok(html! {
        section #log aria-labelledby="lg" {
            div.title { h2 #lg { "Logs" } @if hidden > 0 { a.dim href=(to(later + PAGE_SIZE)) { "Older entries" } } }
            form.find method="get" {
                @for (name, value) in &visitor.query {
                    @if !["search", "from", "until"].contains(&name.as_str()) { input type="hidden" name=(name) value=(value); }
                }
                input type="search" name="search" value=(search) placeholder="Search logs" aria-label="Search logs" aria-keyshortcuts="/";
                @if hidden + later > 0 || !until.is_empty() {
                    label.row.dim { "Before (UTC)" input type="datetime-local" name="until" step="1" value=(until); }
                    button { "Apply" }
                }
            }
            @if lines.is_empty() { p.dim { @if search.is_empty() && until.is_empty() && later == 0 { "No log entries." } @else { "No matching log entries." } } }
            ol.log { @for line in lines.iter().rev() { (render_entry(line)) } }
            @if later > 0 {
                p.row.foot { a.button href=(to(later.saturating_sub(PAGE_SIZE))) { "Newer entries (" (format_number(later)) ")" } a.button href=(to(0)) { "Jump to latest" } }
            }
        }
    })
}

fn render_entry(line: &Value) -> Markup {
    html! {
        li {
            @if let Some(at) = parse_time(&line["reported_timestamp"]) { (render_time(at)) } @else { span {} }
            @if let Some((icon, status_text)) = event_status(line) { (icon.with_aria_label(status_text)) } @else { span {} }
            span {
                @let instance = text(line, "node_instance_id");
                @if !instance.is_empty() { span.dim { (instance) " " } }
                (text(line, "message"))
                (causes(line))
            }
        }
    }
}

/// Renders the causes of an error in a collapsed section.
fn causes(line: &Value) -> Markup {
    let causes = line["error_causes"].as_array().map_or(&[][..], Vec::as_slice);
    html! {
        @if !causes.is_empty() {
            details.fold {
                summary { "Error details" }
                ul.because {
                    @for cause in causes {
                        li { (text(cause, "type")) ": " (text(cause, "message")) }
                        @for frame in text(cause, "traceback").lines() { li { (frame) } }
                    }
                }
            }
        }
    }
}
