//! The events page: the logs and events of all deployments in a tenant.

use std::sync::Arc;

use maud::html;

use super::log;
use crate::api::ApiError;
use crate::layout::{Page, Tab};
use crate::visitor::Visitor;

const LEVELS: [(&str, &str); 4] = [
    ("", "All"),
    ("error", "Errors"),
    ("warning", "Warnings"),
    ("info", "Info"),
];

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let selected = visitor.param("level");
    let filters = if selected.is_empty() {
        Vec::new()
    } else {
        vec![("level", selected)]
    };
    let log = log::section(&visitor, &filters).await?;
    let main = html! {
        div.head { div { h1 { "Events " span.dim { "for all deployments" } } } }
        nav.tabs aria-label="Filter by level" {
            @for (level, caption) in LEVELS {
                a href={(visitor.page_url("/events")) "?level=" (level)} aria-current=[(level == selected).then_some("true")] { (caption) }
            }
        }
        (log)
    };
    Ok(Page::new("Events", Tab::Events, main))
}
