//! The events page: the logs and events of all deployments in a tenant, and the history of the cluster.

use std::sync::Arc;

use conclave_model::Event;
use conclave_runtime::clock;
use maud::html;

use super::{failover_history, log};
use crate::api::{ApiError, total};
use crate::components::status_line;
use crate::formatting::{capitalize, pluralize};
use crate::layout::{Page, Tab};
use crate::status_icons::StatusIcon;
use crate::visitor::Visitor;

const LEVELS: [(&str, &str); 5] = [
    ("", "All"),
    ("error", "Errors"),
    ("warning", "Warnings"),
    ("info", "Info"),
    ("cluster", "Cluster"),
];

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let selected = visitor.param("level");
    let last_hour = format!(
        "reported_timestamp,{},",
        clock::now() - jiff::SignedDuration::from_hours(1)
    );
    let errors = total(
        &visitor
            .api
            .list::<Event>(
                "/events",
                &[("severity", "error"), ("_range", &last_hour), ("_size", "1")],
            )
            .await?,
    );
    let content = match selected {
        "cluster" => failover_history::render_cluster_events(&visitor).await?,
        severity => log::section(&visitor, &[("severity", severity)]).await?,
    };
    let icon = if errors == 0 {
        StatusIcon::Succeeded
    } else {
        StatusIcon::Failed
    };
    let main = html! {
        div.head { div { h1 { "Events" } (status_line(icon, capitalize(&pluralize(errors, "error")) + " in the last hour.", "")) } }
        nav.tabs aria-label="Filter by level" {
            @for (level, caption) in LEVELS { a href=(visitor.with_param("level", level)) aria-current=[(level == selected).then_some("true")] { (caption) } }
        }
        (content)
    };
    Ok(Page::new("Events", Tab::Events, main))
}
