//! The form that starts a workflow.

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use http::{Method, StatusCode};
use maud::html;
use serde_json::{Value, json};

use super::commands::render_commands;
use super::inputs::Form;
use super::overview::display_name;
use crate::api::{ApiError, encode, text};
use crate::form_data::FormData;
use crate::layout::{Page, Tab};
use crate::live::{error_response, page_response};
use crate::status_icons::StatusIcon;
use crate::visitor::Visitor;

/// Returns a deployment's workflows.
pub(super) fn workflows(deployment: &Value) -> &[Value] {
    deployment["workflows"].as_array().map_or(&[], Vec::as_slice)
}

async fn deployment(visitor: &Visitor) -> Result<Value, ApiError> {
    visitor
        .api
        .get(&format!("/deployments/{}", encode(&visitor.id)), &[])
        .await
}

fn find_workflow<'d>(deployment: &'d Value, workflow: &str) -> Result<&'d Value, ApiError> {
    let found = workflows(deployment)
        .iter()
        .find(|candidate| text(candidate, "name") == workflow);
    found.ok_or_else(|| ApiError::new(StatusCode::NOT_FOUND, format!("workflow {workflow:?} not found")))
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let deployment = deployment(&visitor).await?;
    let workflow = find_workflow(&deployment, visitor.param("workflow"))?;
    let mut form = Form::for_parameters(&workflow["parameters"]);
    form.load_suggestions(&visitor).await?;
    Ok(render(&visitor, &deployment, workflow, &form, None))
}

fn render(visitor: &Visitor, deployment: &Value, workflow: &Value, form: &Form<'_>, error: Option<&str>) -> Page {
    let workflow = text(workflow, "name");
    let main = html! {
        p.crumb {
            a.plain href=(visitor.page_url("/deployments")) { "Deployments" } " / "
            a.plain href=(visitor.resource_url("deployments", &visitor.id)) { (display_name(deployment)) }
        }
        div.head { div { h1 { "Run " (workflow) } } }
        form.form method="post" data-once {
            @if let Some(error) = error { p.say role="alert" { (StatusIcon::Failed.decorative()) span { (error) } } }
            input type="hidden" name="workflow" value=(workflow);
            (form.html())
            div.row { button.main { "Run" } a.button href=(visitor.resource_url("deployments", &visitor.id)) { "Cancel" } }
            (render_commands(visitor, &[(Method::POST, "/executions".into(), json!({"deployment_id": visitor.id, "workflow_id": workflow}))]))
        }
    };
    Page::new(format!("Run {workflow}"), Tab::Deployments, main)
}

/// Starts the workflow and redirects to its execution.
pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    let deployment = deployment(&visitor).await;
    let found = deployment
        .as_ref()
        .map_err(ApiError::clone)
        .and_then(|deployment| Ok((deployment, find_workflow(deployment, fields.get("workflow"))?)));
    let (deployment, workflow) = match found {
        Ok(found) => found,
        Err(error) => return error_response(&visitor, &error).await,
    };
    let mut form = Form::for_parameters(&workflow["parameters"]);
    let error = match form.parse(&fields) {
        None => None,
        Some(parameters) => {
            let body = json!({"deployment_id": visitor.id, "workflow_id": text(workflow, "name"), "parameters": parameters, "id": fields.get_optional("once")});
            match visitor.api.send(Method::POST, "/executions", &body).await {
                Ok(execution) => {
                    return Redirect::to(&visitor.resource_url("executions", text(&execution, "id"))).into_response();
                }
                Err(error) => Some(error),
            }
        }
    };
    let (status, message) = form.prepare_redisplay(&visitor, error).await;
    let page = render(&visitor, deployment, workflow, &form, message.as_deref());
    page_response(&visitor, status, page).await
}
