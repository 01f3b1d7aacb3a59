//! The progress of a bulk run, and the button that cancels all of its executions.

use std::sync::Arc;

use axum::response::Response;
use conclave_model::ExecutionGroup;
use futures::future::try_join_all;
use http::Method;
use maud::{Markup, html};
use serde::de::IgnoredAny;
use serde_json::json;

use super::actions::redirect_or_error;
use super::commands::render_commands;
use super::executions::status_query;
use crate::api::{ApiError, ApiRequest, encode, resource_path, total};
use crate::components::status_line;
use crate::form_data::FormData;
use crate::formatting::format_number;
use crate::offer::Offer;
use crate::status_icons::StatusIcon;
use crate::visitor::Visitor;

/// The status filters of the list that together cover all executions.
const STATUSES: [&str; 5] = ["succeeded", "failed", "cancelled", "running", "waiting"];

pub(super) struct GroupProgress {
    group: ExecutionGroup,
    /// The number of executions for each of [`STATUSES`].
    counts: Vec<usize>,
    cancellation: Offer,
}

impl GroupProgress {
    pub(super) async fn load(visitor: &Visitor, id: &str) -> Result<Self, ApiError> {
        let count = |status| async move {
            let selection = [("execution_group_id", id), ("_size", "1"), ("_include", "id")];
            let query = [status_query(status), &selection].concat();
            Ok::<_, ApiError>(total(&visitor.api.list::<IgnoredAny>("/executions", &query).await?))
        };
        Ok(Self {
            group: visitor.api.get(&resource_path("execution-groups", id), &[]).await?,
            counts: try_join_all(STATUSES.map(count)).await?,
            cancellation: Offer::check(visitor, cancel_request(id)).await,
        })
    }

    fn count(&self, status: &str) -> usize {
        let mut counts = STATUSES.iter().zip(&self.counts);
        counts.find(|(name, _)| **name == status).map_or(0, |(_, count)| *count)
    }

    pub(super) fn is_active(&self) -> bool {
        self.count("running") + self.count("waiting") > 0
    }

    pub(super) fn render_status(&self) -> Markup {
        let (icon, caption) = if self.is_active() {
            (StatusIcon::InProgress, "is running")
        } else if self.count("failed") > 0 {
            (StatusIcon::Failed, "has failures")
        } else if self.count("cancelled") > 0 {
            (StatusIcon::Stopped, "was cancelled")
        } else {
            (StatusIcon::Succeeded, "succeeded")
        };
        let counts = STATUSES.iter().zip(&self.counts).filter(|(_, count)| **count > 0);
        let parts = Vec::from_iter(counts.map(|(status, count)| format!("{} {status}", format_number(*count))));
        let status = format!("The bulk {} {caption}.", self.group.workflow_id);
        status_line(icon, status, parts.join(", "))
    }

    pub(super) fn render_actions(&self, visitor: &Visitor) -> Markup {
        let form = || {
            html! { form.row method="post" {
                button name="group" value=(self.group.id) data-result="The bulk run is being cancelled." {
                    "Cancel all"
                }
                (render_commands(visitor, std::slice::from_ref(&self.cancellation.request)))
            } }
        };
        html! { @if self.is_active() { (self.cancellation.render("Cancel all", form)) } }
    }
}

fn cancel_request(group: &str) -> ApiRequest {
    let path = resource_path("execution-groups", group);
    (Method::POST, path, json!({"action": "cancel"}))
}

pub(super) async fn cancel(visitor: Arc<Visitor>, fields: FormData) -> Response {
    let group = fields.get("group");
    let result = visitor.api.execute(cancel_request(group)).await;
    let url = visitor.page_url(&format!("/executions?group={}", encode(group)));
    redirect_or_error(&visitor, result.map(|()| url)).await
}
