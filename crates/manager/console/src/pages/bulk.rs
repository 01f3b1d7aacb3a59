//! Runs one workflow on the selected deployments, or on all that match the list's filters.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use conclave_model::stored::{self, Declarations};
use conclave_model::{ExecutionGroup, HealthReport, Workflow};
use futures::{StreamExt, stream};
use http::{Method, StatusCode};
use maud::html;
use serde_json::json;

use super::actions::response_or_error;
use super::commands::{is_derivation, render_form_commands};
use super::deployments;
use super::loss;
use crate::api::{ApiError, ApiRequest, total};
use crate::components::{alert, confirmation_field, is_confirmed, loss_confirmation};
use crate::form_data::FormData;
use crate::formatting::pluralize;
use crate::layout::{Page, Tab};
use crate::live::page_response;
use crate::visitor::Visitor;

/// Prefix of the field names that hold deployment IDs.
pub(super) const SELECTION_PREFIX: &str = "on.";
const CONCURRENT_PREVIEWS: usize = 4;

#[derive(serde::Deserialize)]
struct Workflows {
    workflows: Vec<Workflow>,
}

impl Workflows {
    fn without_required_parameters(self) -> BTreeSet<String> {
        let needs_no_input = |workflow: &Workflow| {
            let parameters: Declarations = stored::read(&workflow.parameters);
            parameters
                .values()
                .all(|declared| declared.default.is_some() || declared.is_optional())
        };
        self.workflows
            .into_iter()
            .filter(needs_no_input)
            .map(|workflow| workflow.name)
            .collect()
    }
}

fn request(workflow: &str, deployments: &[&str]) -> ApiRequest {
    (
        Method::POST,
        "/execution-groups".into(),
        json!({"workflow_id": workflow, "deployment_ids": deployments}),
    )
}

fn selection(fields: &[(String, String)]) -> Vec<&str> {
    fields
        .iter()
        .filter_map(|(name, _)| name.strip_prefix(SELECTION_PREFIX))
        .collect()
}

/// Returns what the workflow may delete in all of these deployments together.
async fn describe_loss(visitor: &Visitor, workflow: &str, deployments: &[&str]) -> Result<Option<String>, ApiError> {
    if workflow.is_empty() {
        return Ok(None);
    }
    let request = |id: &&str| json!({"deployment_id": id, "workflow_id": workflow});
    let requests = Vec::from_iter(deployments.iter().map(request));
    let previews = stream::iter(requests).map(|request| loss::preview(visitor, request));
    let mut previews = previews.buffer_unordered(CONCURRENT_PREVIEWS);
    let mut certain = 0;
    let mut total = 0;
    let mut affected_deployments = 0;
    while let Some(preview) = previews.next().await {
        let preview = match preview {
            // The workflow does not start on this deployment.
            Err(error) if error.status == StatusCode::BAD_REQUEST => continue,
            preview => preview?,
        };
        let deleted = loss::count_deleted(&preview.affected_instances);
        let at_risk = deleted + loss::count_deleted(&preview.possibly_affected_instances);
        certain += deleted;
        total += at_risk;
        affected_deployments += usize::from(at_risk > 0);
    }
    let qualifier = if certain < total { "up to " } else { "" };
    let instances = pluralize(total, "instance");
    let deployments = pluralize(affected_deployments, "deployment");
    Ok((total > 0).then(|| format!("{qualifier}{instances} of {deployments}, with their data")))
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    Ok(render(&visitor, selection(&visitor.query), "", None).await?.0)
}

/// Returns the form with this workflow selected, and what the workflow deletes.
async fn render(
    visitor: &Visitor,
    selected: Vec<&str>,
    workflow: &str,
    error: Option<&str>,
) -> Result<(Page, Option<String>), ApiError> {
    if selected.is_empty() && (visitor.param("all").is_empty() || visitor.is_submission) {
        let main = html! {
            (visitor.breadcrumbs("deployments", None))
            div.head {
                div { h1 { "Run workflow" } p.dim { "No deployments are selected. Select some in the list first." } }
            }
        };
        return Ok((Page::new("Run workflow", Tab::Deployments, main), None));
    }
    let mut query = vec![("tenant_name", visitor.tenant.as_str()), ("_size", "500")];
    // A form names the deployments that the user saw, also if they no longer match the filters.
    if selected.is_empty() {
        query.extend(deployments::list_query(visitor));
        query.push(("_search", visitor.param("search")));
    }
    query.extend(selected.iter().map(|id| ("id", *id)));
    let list = visitor
        .api
        .get::<HealthReport>("/deployment-health", &query)
        .await?
        .page;
    let found = &list.items;
    // Deployments of one blueprint have the same workflows.
    let mut blueprints = BTreeSet::new();
    let samples = found
        .iter()
        .map(|health| &health.deployment)
        .filter(|deployment| blueprints.insert(&deployment.blueprint_id));
    let query: Vec<_> = samples
        .map(|deployment| ("id", &*deployment.id))
        .chain([("_include", "workflows")])
        .collect();
    let declared = visitor
        .api
        .list::<Workflows>("/deployments", &query)
        .await?
        .items
        .into_iter();
    let workflows = declared
        .map(Workflows::without_required_parameters)
        .reduce(|all, next| &all & &next)
        .unwrap_or_default();
    let instances: usize = found.iter().map(|health| health.deployment.instances.total).sum();
    let count = found.len().to_string();
    let ids: Vec<&str> = found.iter().map(|health| health.deployment.id.as_str()).collect();
    let loss = describe_loss(visitor, workflow, &ids).await?;
    let current_request = (!workflow.is_empty()).then(|| request(workflow, &ids));
    let main = html! {
        (visitor.breadcrumbs("deployments", None))
        // Everything that describes the selection is inside the form, which a live update leaves alone.
        form.form method="post" data-derives="derive" {
            div.head { div {
                h1 { "Run workflow on " (pluralize(found.len(), "deployment")) }
                p.dim {
                    "They have " (pluralize(instances, "instance"))
                    ". The workflow runs with its default parameters, on 5 deployments at a time."
                    @if total(&list) > found.len() {
                        " Only the first matches are included. Filter the list to select the others."
                    }
                }
            } }
            (alert(error))
            (deployments::render_links(visitor, found))
            div.field {
                label for="workflow" { "Workflow" }
                select #workflow name="workflow" required {
                    option value="" { "Select a workflow" }
                    @for name in workflows { option value=(name) selected[name == workflow] { (name) } }
                }
            }
            (loss_confirmation(loss.as_deref(), &count))
            div #count data-derived { @if loss.is_none() { (confirmation_field(&count, &count)) } }
            div.row {
                button.main { "Run on " (pluralize(found.len(), "deployment")) }
                a.button href=(visitor.page_url("/deployments")) { "Cancel" }
            }
            (render_form_commands(visitor, current_request.as_slice()))
            @for health in found { input type="hidden" name={(SELECTION_PREFIX) (health.deployment.id)}; }
        }
    };
    Ok((Page::new("Run workflow", Tab::Deployments, main), loss))
}

/// Starts the workflow on the deployments that the page listed, and redirects to their executions.
pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    response_or_error(&visitor, start_or_redisplay(&visitor, &fields).await).await
}

async fn start_or_redisplay(visitor: &Visitor, fields: &FormData) -> Result<Response, ApiError> {
    let selected = selection(&fields.0);
    let workflow = fields.get("workflow");
    let (page, loss) = render(visitor, selected.clone(), workflow, None).await?;
    if is_derivation(fields) {
        return Ok(page_response(visitor, StatusCode::OK, page).await);
    }
    let count = selected.len().to_string();
    let error = if fields.get("confirmation") != count || loss.is_some_and(|loss| !is_confirmed(fields, &loss, &count))
    {
        let message = "Nothing has started. Review what this workflow does, and confirm it below.";
        ApiError::new(StatusCode::BAD_REQUEST, message)
    } else {
        match visitor.api.send::<ExecutionGroup>(request(workflow, &selected)).await {
            Ok(group) => {
                return Ok(Redirect::to(&visitor.page_url(&format!("/executions?group={}", group.id))).into_response());
            }
            Err(error) => error,
        }
    };
    let (page, _) = render(visitor, selected, workflow, Some(&error.to_string())).await?;
    Ok(page_response(visitor, error.status, page).await)
}
