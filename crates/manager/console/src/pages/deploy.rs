//! The form that creates a deployment from a blueprint.

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use conclave_runtime::clock;
use http::Method;
use maud::html;
use serde_json::{Value, json};

use super::commands::render_commands;
use super::inputs::Form;
use crate::api::{ApiError, encode, text};
use crate::form_data::FormData;
use crate::formatting::{capitalize, parse_time, pluralize};
use crate::layout::{Page, Tab};
use crate::live::{error_response, page_response};
use crate::status_icons::StatusIcon;
use crate::visitor::Visitor;

async fn declared_inputs(visitor: &Visitor) -> Result<Value, ApiError> {
    let path = format!("/blueprints/{}", encode(&visitor.id));
    let mut blueprint = visitor.api.get(&path, &[]).await?;
    Ok(blueprint["plan"]["inputs"].take())
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let declared = declared_inputs(&visitor).await?;
    let mut form = Form::for_inputs(&declared);
    form.load_suggestions(&visitor).await?;
    Ok(render(&visitor, &form, &visitor.id, None))
}

fn render(visitor: &Visitor, form: &Form<'_>, id: &str, error: Option<&str>) -> Page {
    let needed = form.required_count();
    let main = html! {
        p.crumb {
            a.plain href=(visitor.page_url("/blueprints")) { "Blueprints" } " / "
            a.plain href=(visitor.resource_url("blueprints", &visitor.id)) { (visitor.id) }
        }
        div.head { div {
            h1 { "Create deployment" }
            p.dim {
                @match needed {
                    0 => "No required inputs.",
                    1 => "1 required input. All other inputs are optional.",
                    _ => { (capitalize(&pluralize(needed, "required input"))) ". All other inputs are optional." },
                }
            }
        } }
        form.form method="post" data-once {
            @if let Some(error) = error { p.say role="alert" { (StatusIcon::Failed.decorative()) span { (error) } } }
            div.field { label for="id" { "Name" } input #id name="id" value=(id) required autocomplete="off"; }
            (form.html())
            div.row { button.main name="then" value="install" { "Create and install" } button name="then" value="" { "Create" } }
            (render_commands(visitor, &[(Method::PUT, "/deployments/NAME".into(), json!({"blueprint_id": visitor.id, "inputs": {}}))]))
        }
    };
    Page::new("Create deployment", Tab::Blueprints, main)
}

/// Creates the deployment, and redirects to its install execution or to its page.
pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    let declared = match declared_inputs(&visitor).await {
        Ok(declared) => declared,
        Err(error) => return error_response(&visitor, &error).await,
    };
    let mut form = Form::for_inputs(&declared);
    let id = fields.get("id").trim();
    let error = match form.parse(&fields) {
        None => None,
        Some(inputs) => match create(&visitor, id, &inputs, fields.get_optional("again").is_some()).await {
            Ok(_) if fields.get("then") == "install" => return install(&visitor, id, &fields).await,
            Ok(_) => return Redirect::to(&visitor.resource_url("deployments", id)).into_response(),
            Err(error) => Some(error),
        },
    };
    let (status, message) = form.prepare_redisplay(&visitor, error).await;
    let page = render(&visitor, &form, id, message.as_deref());
    page_response(&visitor, status, page).await
}

/// Creates the deployment. If a retried submission conflicts with the deployment that its first attempt created, it
/// succeeds.
async fn create(visitor: &Visitor, id: &str, inputs: &Value, is_retry: bool) -> Result<Value, ApiError> {
    let (path, body) = (
        format!("/deployments/{}", encode(id)),
        json!({"blueprint_id": visitor.id, "inputs": inputs}),
    );
    match visitor.api.send(Method::PUT, &path, &body).await {
        Err(error) if is_retry && error.status == http::StatusCode::CONFLICT => {
            let existing = visitor.api.get(&path, &[]).await?;
            let is_new =
                parse_time(&existing["created_at"]).is_some_and(|at| clock::now().duration_since(at).as_secs() < 30);
            let is_own = existing["blueprint_id"] == visitor.id
                && existing["created_by"] == visitor.permissions().await?.username;
            (is_new && is_own).then_some(existing).ok_or(error)
        }
        result => result,
    }
}

pub(super) async fn install(visitor: &Visitor, id: &str, fields: &FormData) -> Response {
    let body = json!({"deployment_id": id, "workflow_id": "install", "id": fields.get_optional("once")});
    match visitor.api.send(Method::POST, "/executions", &body).await {
        Ok(execution) => Redirect::to(&visitor.resource_url("executions", text(&execution, "id"))).into_response(),
        // The deployment exists, so the user can still install it from its page.
        Err(error) => error_response(visitor, &error).await,
    }
}
