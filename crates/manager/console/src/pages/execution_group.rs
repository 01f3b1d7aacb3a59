//! The progress of a bulk run, and the buttons that continue, cancel or revert it.

use std::sync::Arc;

use axum::response::Response;
use conclave_model::{ExecutionGroup, GROUP_UPDATE_WORKFLOW};
use futures::future::{OptionFuture, try_join_all};
use http::Method;
use maud::{Markup, html};
use serde::de::IgnoredAny;
use serde_json::json;

use super::actions::{Confirmation, redirect_or_error};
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
const REVERT: &str = "Revert";

pub(super) struct GroupProgress {
    group: ExecutionGroup,
    /// The number of executions for each of [`STATUSES`].
    counts: Vec<usize>,
    cancellation: Offer,
    /// Present while failures have paused the group.
    continuation: Option<Offer>,
    /// Present for an update.
    revert: Option<Offer>,
}

impl GroupProgress {
    pub(super) async fn load(visitor: &Visitor, id: &str) -> Result<Self, ApiError> {
        let count = |status| async move {
            let selection = [("execution_group_id", id), ("_size", "1"), ("_include", "id")];
            let query = [status_query(status), &selection].concat();
            Ok::<_, ApiError>(total(&visitor.api.list::<IgnoredAny>("/executions", &query).await?))
        };
        let group: ExecutionGroup = visitor.api.get(&resource_path("execution-groups", id), &[]).await?;
        let continuation = group
            .paused_concurrency
            .map(|concurrency| continue_request(id, concurrency));
        let revert = (group.workflow_id == GROUP_UPDATE_WORKFLOW).then(|| revert_request(id));
        let check = |request| Offer::check(visitor, request);
        Ok(Self {
            counts: try_join_all(STATUSES.map(count)).await?,
            cancellation: check(cancel_request(id)).await,
            continuation: OptionFuture::from(continuation.map(check)).await,
            revert: OptionFuture::from(revert.map(check)).await,
            group,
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
        let (icon, caption) = if self.is_active() && self.continuation.is_some() {
            (StatusIcon::Warning, "is paused after a failure")
        } else if self.is_active() {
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
        let workflow = match self.group.workflow_id.as_str() {
            GROUP_UPDATE_WORKFLOW => "update",
            workflow => workflow,
        };
        let status = format!("The bulk {workflow} {caption}.");
        status_line(icon, status, parts.join(", "))
    }

    pub(super) fn render_actions(&self, visitor: &Visitor) -> Markup {
        let offers = self.continuation.iter().chain([&self.cancellation]);
        let available = offers.filter(|offer| offer.is_available());
        let commands = Vec::from_iter(available.map(|offer| offer.request.clone()));
        let id = self.group.id.to_string();
        let revert = self.revert.as_ref().filter(|_| self.count("succeeded") > 0);
        let revert = revert.map(|offer| Confirmation {
            caption: REVERT,
            target: &id,
            name: "update",
            warning: "The remaining updates are cancelled, and the updated deployments return to their previous \
                blueprints and inputs. Instances that the update has added are deleted, with their data.",
            done: "Reverting the",
            offer,
        });
        html! { div.row {
            @if let Some(revert) = revert { (revert.render(visitor)) }
            @if self.is_active() { form.row method="post" {
                input type="hidden" name="group" value=(id);
                @if let Some(offer) = &self.continuation { (offer.render("Continue", || html! {
                    button name="concurrency" value=[self.group.paused_concurrency]
                        data-result="The bulk run continues." { "Continue" }
                })) }
                (self.cancellation.render("Cancel all", || html! {
                    button name="action" value="cancel" data-result="The bulk run is being cancelled." { "Cancel all" }
                }))
                (render_commands(visitor, &commands))
            } }
        } }
    }
}

fn continue_request(group: &str, concurrency: i32) -> ApiRequest {
    let path = resource_path("execution-groups", group);
    (Method::PATCH, path, json!({"concurrency": concurrency}))
}

fn revert_request(group: &str) -> ApiRequest {
    let path = resource_path("execution-groups", group) + "/revert";
    (Method::POST, path, json!({}))
}

fn cancel_request(group: &str) -> ApiRequest {
    let path = resource_path("execution-groups", group);
    (Method::POST, path, json!({"action": "cancel"}))
}

pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    let url = |group: String| visitor.page_url(&format!("/executions?group={}", encode(&group)));
    let shown_group = act(&visitor, &fields).await;
    redirect_or_error(&visitor, shown_group.map(url)).await
}

/// Sends the request of a button, and returns the group that shows its result.
async fn act(visitor: &Visitor, fields: &FormData) -> Result<String, ApiError> {
    let group = fields.get("group");
    let request = match fields.get("concurrency").parse() {
        _ if fields.get("action") == REVERT => revert_request(fields.get("of")),
        Ok(concurrency) => continue_request(group, concurrency),
        Err(_) => cancel_request(group),
    };
    let group: ExecutionGroup = visitor.api.send(request).await?;
    Ok(group.id.to_string())
}
