//! The form that creates a deployment from a blueprint.

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use conclave_model::stored::{self, PlanInputs};
use conclave_model::{Blueprint, Deployment, Execution};
use conclave_runtime::clock;
use http::{Method, StatusCode};
use maud::html;
use serde_json::{Value, json};

use super::actions::response_or_error;
use super::commands::{is_derivation, render_form_commands};
use super::deployment::PARENT_LABEL;
use super::inputs::Form;
use super::placement::{label, labels_field, parse_labels, site_field};
use crate::api::{ApiError, ApiRequest, atomically, resource_path};
use crate::components::alert;
use crate::form_data::FormData;
use crate::formatting::{capitalize, pluralize};
use crate::layout::{Page, Tab};
use crate::live::page_response;
use crate::value_text::Syntax;
use crate::visitor::Visitor;

const AS_YAML: &str = "yaml";
const AS_FORM: &str = "form";

/// The deployments and sites that the form offers.
struct Choices {
    parents: Vec<String>,
    sites: Vec<String>,
}

impl Choices {
    async fn load(visitor: &Visitor) -> Result<Self, ApiError> {
        let (parents, sites) = tokio::join!(
            visitor.api.names("/deployments", "id"),
            visitor.api.names("/sites", "name")
        );
        Ok(Self {
            parents: parents?,
            sites: sites?,
        })
    }
}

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
    let yaml = (visitor.param("show") == "yaml").then_some("");
    render(&visitor, &form, &fields, yaml, request.transpose()?, None).await
}

/// With `yaml`, the page shows that text instead of the fields of the inputs.
async fn render(
    visitor: &Visitor,
    form: &Form,
    fields: &FormData,
    yaml: Option<&str>,
    request: Option<ApiRequest>,
    error: Option<&str>,
) -> Result<Page, ApiError> {
    let choices = Choices::load(visitor).await?;
    let other_view = if yaml.is_some() { AS_FORM } else { AS_YAML };
    let id = fields.get_optional("id").unwrap_or(&visitor.id);
    let requests = request.map(|request| vec![request, install_request(id.trim(), None)]);
    let main = html! {
        (visitor.breadcrumbs("blueprints", Some(&visitor.id)))
        div.head {
            div {
                h1 { "Create deployment" }
                p.dim { (capitalize(&pluralize(form.required_count(), "required input"))) "." }
            }
        }
        form.form method="post" data-once data-derives="derive" {
            (alert(error))
            div.cols {
                div.field {
                    label for="id" { "ID" }
                    input #id name="id" value=(id) required autocomplete="off";
                }
                div.field {
                    label for="name" { "Display name " span.dim { "(optional)" } }
                    input #name name="display_name" value=(fields.get("display_name")) autocomplete="off";
                }
                div.field {
                    label for="parent" { "Parent deployment " span.dim { "(optional)" } }
                    input #parent name="parent" value=(fields.get("parent")) list="parents" autocomplete="off";
                    datalist #parents { @for id in &choices.parents { option value=(id) {} } }
                }
                (site_field(&choices.sites, fields.get("site")))
            }
            (labels_field(fields.get("labels")))
            div.title {
                h2 { "Inputs" }
                a.dim href=(visitor.with_param("show", other_view)) data-then=(other_view) {
                    @if yaml.is_some() { "Edit in a form" } @else { "Edit as YAML or load a file" }
                }
            }
            @if let Some(yaml) = yaml {
                label.field { "Inputs file" input type="file" accept=".yaml,.yml,.json" data-load="yaml"; }
                label.field { "Inputs as YAML" textarea.mono #yaml name="yaml" rows="12" { "\n" (yaml) } }
            } @else { (form.html()) }
            div.row {
                button.main name="then" value="install" { "Create and install" }
                button name="then" value="" data-result="The deployment was created." { "Create" }
            }
            (render_form_commands(visitor, &requests.unwrap_or_default()))
        }
    };
    Ok(Page::new("Create deployment", Tab::Blueprints, main))
}

/// Creates the deployment, and redirects to its install execution or to its page.
pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    response_or_error(&visitor, create_or_redisplay(&visitor, &fields).await).await
}

async fn create_or_redisplay(visitor: &Visitor, fields: &FormData) -> Result<Response, ApiError> {
    let mut form = input_form(visitor).await?;
    let id = fields.get("id").trim();
    let yaml = fields.get_optional("yaml");
    if [AS_YAML, AS_FORM].contains(&fields.get("then")) {
        return switch_view(visitor, form, fields).await;
    }
    let invalid = |message| Some(ApiError::new(StatusCode::BAD_REQUEST, message));
    let inputs = match yaml {
        Some(yaml) if yaml.trim().is_empty() => Ok(json!({})),
        Some(yaml) => Syntax::Structured.parse(yaml).map_err(invalid),
        None => form.parse(fields).ok_or(None),
    };
    let request = inputs.and_then(|inputs| create_request(visitor, id, inputs, fields).map_err(Some));
    let shown_request = request.as_ref().ok().cloned();
    if is_derivation(fields) {
        let page = render(visitor, &form, fields, yaml, shown_request, None).await?;
        return Ok(page_response(visitor, StatusCode::OK, page).await);
    }
    let error = match request {
        Err(error) => error,
        Ok(request) => match atomically(deploy(visitor, id, request, fields)).await {
            Ok(url) => return Ok(Redirect::to(&url).into_response()),
            Err(error) => Some(error),
        },
    };
    let (status, message) = match error {
        Some(error) if yaml.is_some() => (error.status, Some(error.to_string())),
        error => form.prepare_redisplay(visitor, error).await,
    };
    let page = render(visitor, &form, fields, yaml, shown_request, message.as_deref()).await?;
    Ok(page_response(visitor, status, page).await)
}

/// Shows the entered inputs in the other view, unless that would lose one of them.
async fn switch_view(visitor: &Visitor, mut form: Form, fields: &FormData) -> Result<Response, ApiError> {
    let (yaml, error) = match fields.get_optional("yaml") {
        None => (form.entered_as_yaml(fields), None),
        Some(yaml) => match form.enter_yaml(yaml) {
            Ok(()) => (None, None),
            Err(error) => (Some(yaml.to_owned()), Some(error)),
        },
    };
    form.load_suggestions(visitor).await?;
    let page = render(visitor, &form, fields, yaml.as_deref(), None, error.as_deref()).await?;
    Ok(page_response(visitor, StatusCode::OK, page).await)
}

/// Creates the deployment and installs it if the user chose that. Returns the URL of the next page.
async fn deploy(visitor: &Visitor, id: &str, request: ApiRequest, fields: &FormData) -> Result<String, ApiError> {
    create(visitor, id, request, fields).await?;
    if fields.get("then") == "install" {
        return install(visitor, id, fields).await;
    }
    Ok(visitor.resource_url("deployments", id))
}

fn create_request(visitor: &Visitor, id: &str, inputs: Value, fields: &FormData) -> Result<ApiRequest, ApiError> {
    let mut labels = parse_labels(fields.get("labels"))?;
    let parent = fields.get("parent").trim();
    labels.extend((!parent.is_empty()).then(|| label(PARENT_LABEL, parent)));
    let mut body =
        json!({"blueprint_id": visitor.id, "inputs": inputs, "display_name": fields.get("display_name").trim()});
    if !labels.is_empty() {
        body["labels"] = json!(labels);
    }
    if !fields.get("site").is_empty() {
        body["site_name"] = fields.get("site").into();
    }
    Ok((Method::PUT, resource_path("deployments", id), body))
}

/// Creates the deployment. If a retried submission conflicts with the deployment that its first attempt created, it
/// succeeds.
async fn create(visitor: &Visitor, id: &str, request: ApiRequest, fields: &FormData) -> Result<(), ApiError> {
    let path = resource_path("deployments", id);
    match visitor.api.execute(request).await {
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

fn install_request(deployment: &str, execution: Option<&str>) -> ApiRequest {
    let mut body = json!({"deployment_id": deployment, "workflow_id": "install"});
    if let Some(id) = execution {
        body["id"] = id.into();
    }
    (Method::POST, "/executions".into(), body)
}

/// Starts the install workflow, and returns the URL of its execution.
pub(super) async fn install(visitor: &Visitor, id: &str, fields: &FormData) -> Result<String, ApiError> {
    let execution: Execution = visitor
        .api
        .send(install_request(id, fields.get_optional("once")))
        .await?;
    Ok(visitor.resource_url("executions", &execution.id.to_string()))
}
