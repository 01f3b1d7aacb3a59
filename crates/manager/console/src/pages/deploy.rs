//! The form that creates a deployment from a blueprint.

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use conclave_model::stored::{self, PlanInputs};
use conclave_model::{Blueprint, Deployment, Execution};
use conclave_runtime::clock;
use http::{Method, StatusCode};
use maud::html;
use serde_json::{Value, json};

use super::commands::{is_derivation, render_form_commands};
use super::inputs::{Form, parse_structured};
use crate::api::{ApiError, ApiRequest, atomically, resource_path};
use crate::components::alert;
use crate::form_data::FormData;
use crate::formatting::{capitalize, pluralize};
use crate::layout::{Page, Tab};
use crate::live::{error_response, page_response};
use crate::visitor::Visitor;

async fn input_form(visitor: &Visitor) -> Result<Form, ApiError> {
    let plan = visitor
        .resource::<Blueprint>("blueprints")
        .await?
        .plan
        .unwrap_or_default();
    let plan: PlanInputs = stored::read(&plan);
    Ok(Form::for_inputs(plan.inputs, &plan.data_types).sorted())
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let mut form = input_form(&visitor).await?;
    form.load_suggestions(&visitor).await?;
    let fields = FormData::default();
    let request = form
        .default_values()
        .map(|inputs| create_request(&visitor, &visitor.id, inputs, &fields));
    Ok(render(&visitor, &form, &fields, request, None))
}

fn render(visitor: &Visitor, form: &Form, fields: &FormData, request: Option<ApiRequest>, error: Option<&str>) -> Page {
    let is_yaml = visitor.param("show") == "yaml";
    let main = html! {
        (visitor.breadcrumbs("blueprints", Some(&visitor.id)))
        div.head {
            div {
                h1 { "Create deployment" }
                p.dim { (capitalize(&pluralize(form.required_count(), "required input"))) "." }
            }
        }
        form.form method="post" data-once {
            (alert(error))
            div.cols {
                div.field {
                    label for="id" { "ID" }
                    input #id name="id" value=(fields.get_optional("id").unwrap_or(&visitor.id)) required
                        autocomplete="off";
                }
                div.field {
                    label for="name" { "Display name " span.dim { "(optional)" } }
                    input #name name="display_name" value=(fields.get("display_name")) autocomplete="off";
                }
            }
            div.title {
                h2 { "Inputs" }
                a.dim href=(visitor.with_param("show", if is_yaml { "" } else { "yaml" })) {
                    @if is_yaml { "Edit in a form" } @else { "Edit as YAML or load a file" }
                }
            }
            @if is_yaml {
                label.field { "Inputs file" input type="file" accept=".yaml,.yml,.json" data-load="yaml"; }
                label.field { "Inputs as YAML" textarea.mono #yaml name="yaml" rows="12" { (fields.get("yaml")) } }
            } @else { (form.html()) }
            div.row {
                button.main name="then" value="install" { "Create and install" }
                button name="then" value="" { "Create" }
            }
            (render_form_commands(visitor, request.as_slice()))
        }
    };
    Page::new("Create deployment", Tab::Blueprints, main)
}

/// Creates the deployment, and redirects to its install execution or to its page.
pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    let mut form = match input_form(&visitor).await {
        Ok(form) => form,
        Err(error) => return error_response(&visitor, &error).await,
    };
    let id = fields.get("id").trim();
    let yaml = fields.get_optional("yaml");
    let inputs = match yaml {
        Some(yaml) => parse_structured(yaml).map_err(|message| Some(ApiError::new(StatusCode::BAD_REQUEST, message))),
        None => form.parse(&fields).ok_or(None),
    };
    let request = inputs
        .as_ref()
        .ok()
        .map(|inputs| create_request(&visitor, id, inputs.clone(), &fields));
    if is_derivation(&fields) {
        return page_response(
            &visitor,
            StatusCode::OK,
            render(&visitor, &form, &fields, request, None),
        )
        .await;
    }
    let error = match inputs {
        Err(error) => error,
        Ok(inputs) => match atomically(deploy(&visitor, id, inputs, &fields)).await {
            Ok(url) => return Redirect::to(&url).into_response(),
            Err(error) => Some(error),
        },
    };
    let (status, message) = match error {
        Some(error) if yaml.is_some() => (error.status, Some(error.to_string())),
        error => form.prepare_redisplay(&visitor, error).await,
    };
    page_response(
        &visitor,
        status,
        render(&visitor, &form, &fields, request, message.as_deref()),
    )
    .await
}

/// Creates the deployment and installs it if the user chose that. Returns the URL of the next page.
async fn deploy(visitor: &Visitor, id: &str, inputs: Value, fields: &FormData) -> Result<String, ApiError> {
    create(visitor, id, inputs, fields).await?;
    if fields.get("then") == "install" {
        return install(visitor, id, fields).await;
    }
    Ok(visitor.resource_url("deployments", id))
}

fn create_request(visitor: &Visitor, id: &str, inputs: Value, fields: &FormData) -> ApiRequest {
    let body = json!({"blueprint_id": visitor.id, "inputs": inputs, "display_name": fields.get("display_name").trim()});
    (Method::PUT, resource_path("deployments", id), body)
}

/// Creates the deployment. If a retried submission conflicts with the deployment that its first attempt created, it
/// succeeds.
async fn create(visitor: &Visitor, id: &str, inputs: Value, fields: &FormData) -> Result<(), ApiError> {
    let path = resource_path("deployments", id);
    match visitor.api.execute(create_request(visitor, id, inputs, fields)).await {
        Err(error) if fields.is_checked("again") && error.status == StatusCode::CONFLICT => {
            let existing: Deployment = visitor.api.get(&path, &[]).await?;
            let is_new = clock::now().duration_since(existing.created_at.0).as_secs() < 30;
            let is_own = *existing.blueprint_id == visitor.id
                && existing.owner.created_by.as_deref() == Some(&visitor.permissions().await?.username);
            (is_new && is_own).then_some(()).ok_or(error)
        }
        result => result,
    }
}

/// Starts the install workflow, and returns the URL of its execution.
pub(super) async fn install(visitor: &Visitor, id: &str, fields: &FormData) -> Result<String, ApiError> {
    let body = json!({"deployment_id": id, "workflow_id": "install", "id": fields.get_optional("once")});
    let execution: Execution = visitor.api.send((Method::POST, "/executions".into(), body)).await?;
    Ok(visitor.resource_url("executions", &execution.id.to_string()))
}
