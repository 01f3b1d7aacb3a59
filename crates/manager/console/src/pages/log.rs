//! Lines of the log, the newest at the end.

use maud::{Markup, html};
use serde_json::Value;

use crate::api::{Refused, items, text, total};
use crate::marks::of_event;
use crate::visitor::Visitor;
use crate::words::{clock, grouped, time};

/// Lines that are shown at once.
const LINES: usize = 200;

/// The last lines of what `of` names, with a field that narrows them.
pub(super) async fn section(visitor: &Visitor, of: &[(&str, &str)]) -> Result<Markup, Refused> {
    let later: usize = visitor.asked("from").parse().unwrap_or(0);
    let (size, offset) = (LINES.to_string(), later.to_string());
    let to = |later: usize| visitor.with("from", &later.to_string()) + "#log";
    let mut query = [
        of,
        &[
            ("_size", size.as_str()),
            ("_offset", &offset),
            ("_count", "false"),
            ("_sort", "-reported_timestamp"),
        ],
    ]
    .concat();
    let search = visitor.asked("search");
    if !search.is_empty() {
        query.push(("_search", search));
    }
    let until = visitor.asked("until");
    let range = format!("reported_timestamp,,{until}Z");
    query.extend((!until.is_empty()).then_some(("_range", range.as_str())));
    let answer = visitor.api.get("/events", &query).await?;
    let (lines, hidden) = (
        items(&answer),
        total(&answer).saturating_sub(later + items(&answer).len()),
    );
    Ok(html! {
        section #log aria-labelledby="lg" {
            div.title { h2 #lg { "Log" } @if hidden > 0 { a.dim href=(to(later + LINES)) { "Earlier lines" } } }
            form.find method="get" {
                @for (name, value) in &visitor.query {
                    @if !["search", "from", "until"].contains(&name.as_str()) { input type="hidden" name=(name) value=(value); }
                }
                input type="search" name="search" value=(search) placeholder="Find in the log" aria-label="Find in the log" aria-keyshortcuts="/";
                @if hidden + later > 0 || !until.is_empty() {
                    label.row.dim { "Before (UTC)" input type="datetime-local" name="until" step="1" value=(until); }
                    button { "Show" }
                }
            }
            @if lines.is_empty() { p.dim { @if search.is_empty() && until.is_empty() && later == 0 { "Nothing has been said yet." } @else { "There is no such line." } } }
            ol.log { @for line in lines.iter().rev() { (shown(line)) } }
            @if later > 0 {
                p.row.foot { a.button href=(to(later.saturating_sub(LINES))) { (grouped(later)) " later lines" } a.button href=(to(0)) { "Follow" } }
            }
        }
    })
}

fn shown(line: &Value) -> Markup {
    html! {
        li {
            @if let Some(at) = time(&line["reported_timestamp"]) { (clock(at)) } @else { span {} }
            @if let Some((mark, words)) = of_event(line) { (mark.says(words)) } @else { span {} }
            span {
                @let instance = text(line, "node_instance_id");
                @if !instance.is_empty() { span.dim { (instance) " " } }
                (text(line, "message"))
                (causes(line))
            }
        }
    }
}

/// What led to a failure, unfolded on request.
fn causes(line: &Value) -> Markup {
    let causes = line["error_causes"].as_array().map_or(&[][..], Vec::as_slice);
    html! {
        @if !causes.is_empty() {
            details.fold {
                summary { "Cause" }
                ul.because {
                    @for cause in causes {
                        li { (text(cause, "type")) ": " (text(cause, "message")) }
                        @for place in text(cause, "traceback").lines() { li { (place) } }
                    }
                }
            }
        }
    }
}
