//! What does a workflow have to know?

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use http::{Method, StatusCode};
use maud::html;
use serde_json::{Value, json};

use super::commands::commands;
use super::inputs::Form;
use super::overview::name;
use crate::api::{Refused, encode, text};
use crate::frame::{Page, Tab};
use crate::live::{refusal, told};
use crate::marks::Mark;
use crate::sent::Sent;
use crate::visitor::Visitor;

/// The workflows of a deployment, with their names.
pub(super) fn workflows(deployment: &Value) -> &[Value] {
    deployment["workflows"].as_array().map_or(&[], Vec::as_slice)
}

async fn deployment(visitor: &Visitor) -> Result<Value, Refused> {
    visitor
        .api
        .get(&format!("/deployments/{}", encode(&visitor.id)), &[])
        .await
}

fn find<'d>(deployment: &'d Value, workflow: &str) -> Result<&'d Value, Refused> {
    let found = workflows(deployment)
        .iter()
        .find(|known| text(known, "name") == workflow);
    found.ok_or_else(|| Refused::new(StatusCode::NOT_FOUND, format!("there is no workflow {workflow:?} here")))
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, Refused> {
    let deployment = deployment(&visitor).await?;
    let workflow = find(&deployment, visitor.asked("workflow"))?;
    let mut form = Form::of_parameters(&workflow["parameters"]);
    form.know(&visitor).await?;
    Ok(shown(&visitor, &deployment, workflow, &form, None))
}

fn shown(visitor: &Visitor, deployment: &Value, workflow: &Value, form: &Form<'_>, fault: Option<&str>) -> Page {
    let workflow = text(workflow, "name");
    let main = html! {
        p.crumb {
            a.plain href=(visitor.at("/deployments")) { "Deployments" } " / "
            a.plain href=(visitor.of("deployments", &visitor.id)) { (name(deployment)) }
        }
        div.head { div { h1 { "Run " (workflow) } } }
        form.form method="post" data-once {
            @if let Some(fault) = fault { p.say role="alert" { (Mark::Ill.silent()) span { (fault) } } }
            input type="hidden" name="workflow" value=(workflow);
            (form.html())
            div.row { button.main { "Run" } a.button href=(visitor.of("deployments", &visitor.id)) { "Back" } }
            (commands(visitor, &[(Method::POST, "/executions".into(), json!({"deployment_id": visitor.id, "workflow_id": workflow}))]))
        }
    };
    Page::new(format!("Run {workflow}"), Tab::Deployments, main)
}

/// Starts it, and leads to its execution.
pub(super) async fn take(visitor: Arc<Visitor>, sent: Sent) -> Response {
    let deployment = deployment(&visitor).await;
    let found = deployment
        .as_ref()
        .map_err(Refused::clone)
        .and_then(|deployment| Ok((deployment, find(deployment, sent.get("workflow"))?)));
    let (deployment, workflow) = match found {
        Ok(found) => found,
        Err(refused) => return refusal(&visitor, &refused).await,
    };
    let mut form = Form::of_parameters(&workflow["parameters"]);
    let refused = match form.take(&sent) {
        None => None,
        Some(parameters) => {
            let wanted = json!({"deployment_id": visitor.id, "workflow_id": text(workflow, "name"), "parameters": parameters, "id": sent.given("once")});
            match visitor.api.send(Method::POST, "/executions", &wanted).await {
                Ok(execution) => {
                    return Redirect::to(&visitor.of("executions", text(&execution, "id"))).into_response();
                }
                Err(refused) => Some(refused),
            }
        }
    };
    let (status, said) = form.again(&visitor, refused).await;
    let page = shown(&visitor, deployment, workflow, &form, said.as_deref());
    told(&visitor, status, page).await
}
