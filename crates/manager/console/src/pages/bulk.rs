//! Runs one workflow on all deployments that match the list's filters.

use std::sync::Arc;

use axum::response::Response;
use http::Method;
use maud::html;
use serde_json::{Value, json};

use super::actions::redirect_or_error;
use super::commands::{ApiRequest, render_commands};
use super::overview::display_name;
use super::{deployments, run};
use crate::api::{ApiError, items, text, total};
use crate::form_data::FormData;
use crate::formatting::{format_number, pluralize};
use crate::layout::{Page, Tab};
use crate::status_icons::deployment_status;
use crate::visitor::Visitor;

/// Prefix of the field names that hold deployment IDs. The ID is in the name because a live update replaces field names
/// but preserves field values.
const DEPLOYMENT_FIELD_PREFIX: &str = "on.";

fn request(workflow: &str, deployments: &[&str]) -> ApiRequest {
    (
        Method::POST,
        "/execution-groups".into(),
        json!({"workflow_id": workflow, "deployment_ids": deployments}),
    )
}

/// Returns the deployment's workflows that have no required parameters.
fn workflows_without_required_parameters(deployment: &Value) -> impl Iterator<Item = &str> {
    let needs_no_input = |workflow: &&Value| {
        let mut parameters = workflow["parameters"].as_object().into_iter().flatten();
        parameters.all(|(_, declared)| declared.get("default").is_some() || declared["required"] == false)
    };
    run::workflows(deployment)
        .iter()
        .filter(needs_no_input)
        .map(|workflow| text(workflow, "name"))
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let mut query = deployments::list_query(&visitor);
    query.extend([
        ("_search", visitor.param("search")),
        ("tenant_name", &visitor.tenant),
        ("_size", "500"),
    ]);
    let response = visitor.api.get("/deployments", &query).await?;
    let found = items(&response);
    let mut workflows: Vec<&str> = found
        .iter()
        .take(1)
        .flat_map(workflows_without_required_parameters)
        .collect();
    workflows.retain(|name| {
        found
            .iter()
            .all(|deployment| workflows_without_required_parameters(deployment).any(|candidate| candidate == *name))
    });
    workflows.sort_unstable();
    let main = html! {
        p.crumb { a.plain href=(visitor.page_url("/deployments")) { "Deployments" } }
        div.head { div {
            h1 { "Run workflow on " (pluralize(found.len(), "deployment")) }
            p.dim {
                "The workflow runs with its default parameters, on 5 deployments at a time."
                @if total(&response) > found.len() { " Only the first matches are included (" (format_number(total(&response))) " in total). Filter the list to select the others." }
            }
        } }
        div.stack {
            ul.many { @for deployment in found {
                @let (icon, status_text) = deployment_status(deployment);
                li { a href=(visitor.resource_url("deployments", text(deployment, "id"))) { (icon.with_aria_label(status_text)) (display_name(deployment)) } }
            } }
            form.form method="post" {
                div.field {
                    label for="workflow" { "Workflow" }
                    select #workflow name="workflow" required { option value="" { "Select a workflow" } @for name in workflows { option { (name) } } }
                }
                div.field { label for="many" { "Type " (found.len()) " to confirm" } input #many required autocomplete="off" inputmode="numeric" pattern=(found.len()); }
                div.row { button.main { "Run" } a.button href=(visitor.page_url("/deployments")) { "Cancel" } }
                (render_commands(&visitor, &[request("WORKFLOW", &["DEPLOYMENT"])]))
                @for deployment in found { input type="hidden" name={(DEPLOYMENT_FIELD_PREFIX) (text(deployment, "id"))}; }
            }
        }
    };
    Ok(Page::new("Run workflow", Tab::Deployments, main))
}

/// Starts the workflow on the deployments that the page listed, and redirects to their executions.
pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    let deployment_ids: Vec<&str> = fields
        .0
        .iter()
        .filter_map(|(name, _)| name.strip_prefix(DEPLOYMENT_FIELD_PREFIX))
        .collect();
    let (method, path, body) = request(fields.get("workflow"), &deployment_ids);
    let result = visitor.api.send(method, &path, &body).await;
    redirect_or_error(&visitor, result, |group| {
        visitor.page_url("/executions?group=") + text(group, "id")
    })
    .await
}
