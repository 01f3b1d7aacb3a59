//! The part of an execution's page that shows its request for approval, with the buttons that decide it.

use std::sync::Arc;

use axum::response::Response;
use conclave_model::{Approval, ApprovalState, END_APPROVALS_WORKFLOW};
use http::{Method, StatusCode};
use maud::{Markup, html};
use serde_json::json;

use super::actions::redirect_or_error;
use super::affected::render_affected;
use super::commands::render_commands;
use super::update;
use crate::api::{ApiError, ApiRequest, resource_path};
use crate::form_data::FormData;
use crate::formatting::render_time;
use crate::offer::Offer;
use crate::visitor::Visitor;

/// Each decision with its caption and the message of its success.
pub(super) const DECISIONS: [(&str, &str, &str); 2] = [
    ("approve", "Approve", "Approved the request."),
    ("reject", "Reject", "Rejected the request."),
];

/// Returns the request of the page's execution, if it has made one.
pub(super) async fn load(visitor: &Visitor) -> Result<Option<Approval>, ApiError> {
    let path = resource_path("executions", &visitor.id) + "/approval";
    match visitor.api.get(&path, &[]).await {
        Err(error) if error.status == StatusCode::NOT_FOUND => Ok(None),
        approval => approval.map(Some),
    }
}

fn decision_request(visitor: &Visitor, decision: &str, comment: &str) -> ApiRequest {
    let path = format!("{}/{decision}", resource_path("executions", &visitor.id));
    let body = match comment {
        "" => json!({}),
        comment => json!({"comment": comment}),
    };
    (Method::POST, path, body)
}

/// Renders the preview and the buttons of a request that is waiting.
pub(super) async fn render_request(visitor: &Visitor, approval: Option<&Approval>) -> Result<Markup, ApiError> {
    let Some(approval) = approval.filter(|approval| approval.state == ApprovalState::Waiting) else {
        return Ok(Markup::default());
    };
    let requests = DECISIONS.map(|(decision, ..)| decision_request(visitor, decision, ""));
    let offers = Offer::check_all(visitor, requests.to_vec()).await;
    let may_decide = offers.iter().any(Offer::is_available);
    let preview = render_preview(visitor, approval).await?;
    Ok(html! { div.split #approval {
        div.stack { (preview) }
        aside.area.stack aria-labelledby="decision" { form.form method="post" {
            h2 #decision { "Approval" }
            p { (approval.requested_by) " has requested this. It begins only after another user has approved it." }
            @if may_decide {
                // Enter in a single-line field would press the first button.
                label.field { "Comment (optional)" textarea name="comment" rows="2" maxlength="1000" {} }
            }
            div.row { @for ((decision, caption, result), offer) in DECISIONS.iter().zip(&offers) {
                (offer.render(caption, || html! {
                    button.main[*decision == "approve"] name="action" value=(decision) data-result=(result) {
                        (caption)
                    }
                }))
            } }
            @if may_decide { (render_commands(visitor, &requests)) }
        } }
    } })
}

async fn render_preview(visitor: &Visitor, approval: &Approval) -> Result<Markup, ApiError> {
    if let Some(id) = &approval.update_id {
        return update::render_stored(visitor, id).await;
    }
    if approval.workflow_id == END_APPROVALS_WORKFLOW {
        return Ok(html! { p { "After this request is approved, the deployment no longer requires approvals." } });
    }
    Ok(match approval.preview.as_ref().filter(|preview| preview.is_known) {
        Some(preview) => render_affected(&preview.affected_instances, &preview.possibly_affected_instances, &[]),
        None => html! { p { "This workflow has no preview. It may change or delete any instance." } },
    })
}

/// Renders the rows of the execution's details that name the decision.
pub(super) fn render_decision(approval: Option<&Approval>) -> Markup {
    html! { @if let Some(Approval { state, decided_by: Some(user), decided_at: Some(at), comment, .. }) = approval {
        dt { @if *state == ApprovalState::Approved { "Approved" } @else { "Rejected" } }
        dd { (render_time(at.0)) " by " (user) @if let Some(comment) = comment { ": " (comment) } }
    } }
}

pub(super) async fn decide(visitor: Arc<Visitor>, decision: &str, fields: &FormData) -> Response {
    let request = decision_request(&visitor, decision, fields.get("comment"));
    let result = visitor.api.execute(request).await;
    redirect_or_error(
        &visitor,
        result.map(|()| visitor.resource_url("executions", &visitor.id)),
    )
    .await
}
