//! Cancels or resumes an execution. A resume that may delete instances needs a confirmation.

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use conclave_model::Execution;
use http::{Method, StatusCode};
use maud::{Markup, html};
use serde_json::json;

use super::actions::response_or_error;
use super::executions::target_name;
use super::loss;
use crate::api::{ApiError, ApiRequest, resource_path};
use crate::components::{is_confirmed, loss_confirmation};
use crate::form_data::FormData;
use crate::layout::{Page, Tab};
use crate::offer::Offer;
use crate::visitor::Visitor;

pub(super) const RESUME: &str = "resume";

pub(super) fn control_request(execution: &str, action: &str) -> ApiRequest {
    (
        Method::POST,
        resource_path("executions", execution),
        json!({"action": action}),
    )
}

pub(super) async fn resume_offer(visitor: &Visitor, execution: &Execution) -> Offer {
    Offer::check(visitor, control_request(&execution.id.to_string(), RESUME)).await
}

/// Renders a button that resumes an execution from any page.
pub(super) fn resume_button(visitor: &Visitor, execution: &Execution, offer: &Offer, is_main: bool) -> Markup {
    let caption = format!("Resume {}", execution.workflow_id);
    let url = visitor.resource_url("executions", &execution.id.to_string());
    offer.render(&caption, || {
        html! {
            form method="post" action=(url) { button.main[is_main] name="action" value=(RESUME) { (caption) } }
        }
    })
}

pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    response_or_error(&visitor, control(&visitor, &fields).await).await
}

async fn control(visitor: &Visitor, fields: &FormData) -> Result<Response, ApiError> {
    let url = visitor.resource_url("executions", &visitor.id);
    let action = fields.get("action");
    if action == RESUME {
        let execution: Execution = visitor.resource("executions").await?;
        let deployment = execution.deployment_id.as_deref().unwrap_or_default();
        let loss = remaining_loss(visitor, &execution).await?;
        if loss.is_some_and(|loss| !is_confirmed(fields, &loss, deployment)) {
            return Ok(Redirect::to(&format!("{url}/resume")).into_response());
        }
    }
    visitor.api.execute(control_request(&visitor.id, action)).await?;
    Ok(Redirect::to(&url).into_response())
}

/// Returns what the workflow would delete if it started now, which includes everything that it has left to delete.
async fn remaining_loss(visitor: &Visitor, execution: &Execution) -> Result<Option<String>, ApiError> {
    if execution.is_dry_run || execution.deployment_id.is_none() {
        return Ok(None);
    }
    let request = json!({
        "deployment_id": execution.deployment_id,
        "workflow_id": execution.workflow_id,
        "parameters": execution.parameters,
        "allow_custom_parameters": true,
        "force": true,
    });
    match loss::preview(visitor, request).await {
        Ok(preview) => Ok(loss::describe(&preview)),
        // An update has its own preview, and a workflow that has begun can be in a state in which none would start.
        Err(error) if [StatusCode::BAD_REQUEST, StatusCode::FORBIDDEN].contains(&error.status) => Ok(Some(
            "any instances that the workflow has yet to uninstall, with their data".into(),
        )),
        Err(error) => Err(error),
    }
}

/// Returns the page on which the user confirms a resume.
pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let execution: Execution = visitor.resource("executions").await?;
    let loss = remaining_loss(&visitor, &execution).await?;
    let url = visitor.resource_url("executions", &visitor.id);
    let title = format!("Resume {}", execution.workflow_id);
    let main = html! {
        (visitor.breadcrumbs("executions", Some(target_name(&execution))))
        div.head { div { h1 { (title) " of " (target_name(&execution)) } } }
        form.form method="post" action=(url) {
            (loss_confirmation(loss.as_deref(), execution.deployment_id.as_deref().unwrap_or_default()))
            div.row {
                button.main name="action" value=(RESUME) { (title) }
                a.button href=(url) { "Cancel" }
            }
        }
    };
    Ok(Page::new(title, Tab::Executions, main))
}
