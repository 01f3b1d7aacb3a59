//! The form that starts a workflow.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use conclave_model::{Deployment, Execution};
use http::{Method, StatusCode};
use maud::html;
use serde_json::{Value, json};

use super::commands::render_commands;
use super::inputs::{CHOICE_LABELS, Form};
use super::instances::{NodeCounts, describe_live_instances, node_counts};
use crate::api::ApiError;
use crate::components::{alert, checkbox, confirmation_field, status_line, time_field};
use crate::form_data::FormData;
use crate::formatting::{parse_local_time, pluralize};
use crate::layout::{Page, Tab};
use crate::live::{error_response, page_response};
use crate::status_icons::StatusIcon;
use crate::visitor::Visitor;

const OPTIONS: [(&str, &str); 3] = [
    ("dry_run", "Dry run: show the operations without running them"),
    ("queue", "Queue: wait if another execution is running"),
    (
        "force",
        "Force: run beside other executions, and ignore deployments that depend on this one",
    ),
];

struct RunForm {
    deployment: Deployment,
    workflow: String,
    parameters: Form,
    /// The instances that the workflow removes.
    removed: Option<String>,
}

impl RunForm {
    async fn load(visitor: &Visitor, workflow: &str) -> Result<Self, ApiError> {
        let deployment: Deployment = visitor.resource("deployments").await?;
        let not_found = || ApiError::new(StatusCode::NOT_FOUND, format!("workflow {workflow:?} not found"));
        let mut declared = deployment.workflow(workflow).ok_or_else(not_found)?.parameters.clone();
        let counts = node_counts(visitor).await?;
        if workflow == "scale" && declared.get("scalable_entity_name").is_some() {
            describe_scaling(&mut declared, &deployment, &counts);
        }
        Ok(Self {
            removed: describe_live_instances(&counts).filter(|_| ["uninstall", "reinstall"].contains(&workflow)),
            deployment,
            workflow: workflow.to_owned(),
            parameters: Form::for_parameters(&declared).sorted(),
        })
    }

    fn render(&self, visitor: &Visitor, fields: &FormData, error: Option<&str>) -> Page {
        let (workflow, name) = (&self.workflow, &self.deployment.display_name);
        let example = self.parameters.example();
        let example = json!({"deployment_id": visitor.id, "workflow_id": workflow, "parameters": Some(&example).filter(|example| **example != json!({}))});
        let main = html! {
            (visitor.breadcrumbs("deployments", Some(name)))
            div.head { div {
                h1 { "Run " (workflow) }
                @if let Some(removed) = &self.removed { (status_line(StatusIcon::Warning, format!("This deletes {removed}, with their data."), "Use the parameters to select fewer.")) }
            } }
            form.form method="post" data-once {
                (alert(error))
                input type="hidden" name="workflow" value=(workflow);
                (self.parameters.html())
                fieldset.field {
                    legend { "Options" }
                    @for (name, caption) in OPTIONS { (checkbox(name, caption, fields.is_checked(name))) }
                }
                label.field { span { "Start time " span.dim { "(optional)" } } (time_field("at", fields.get("at"))) }
                @if self.removed.is_some() { (confirmation_field(&visitor.id)) }
                div.row {
                    button.main.danger[self.removed.is_some()] { "Run " (workflow) }
                    a.button href=(visitor.resource_url("deployments", &visitor.id)) { "Cancel" }
                }
                (render_commands(visitor, &[(Method::POST, "/executions".into(), example)]))
            }
        };
        Page::new(format!("Run {workflow}"), Tab::Deployments, main)
    }
}

/// Turns the main parameters of `scale` into a choice of nodes and groups with their sizes, and a number.
fn describe_scaling(declared: &mut Value, deployment: &Deployment, counts: &[NodeCounts]) {
    let nodes = counts
        .iter()
        .map(|node| (node.node_id.as_str(), ("node", node.node_instances)));
    let groups = deployment.scaling_groups.as_object().into_iter().flatten();
    let groups = groups.map(|(name, group)| {
        (
            name.as_str(),
            (
                "group",
                group["properties"]["current_instances"].as_u64().unwrap_or_default() as usize,
            ),
        )
    });
    let choices: BTreeMap<_, _> = nodes
        .chain(groups)
        .map(|(name, (kind, count))| (name, format!("{name} ({kind}, {})", pluralize(count, "instance"))))
        .collect();
    declared["scalable_entity_name"] = json!({
        "display_label": "Node or group", "constraints": [{"valid_values": Vec::from_iter(choices.keys())}], CHOICE_LABELS: choices,
    });
    declared["delta"] = json!({
        "display_label": "Instances to add", "type": "integer", "description": "A negative number uninstalls and removes instances.",
    });
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let mut form = RunForm::load(&visitor, visitor.param("workflow")).await?;
    form.parameters.load_suggestions(&visitor).await?;
    Ok(form.render(&visitor, &FormData::default(), None))
}

/// Starts the workflow and redirects to its execution.
pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    let mut form = match RunForm::load(&visitor, fields.get("workflow")).await {
        Ok(form) => form,
        Err(error) => return error_response(&visitor, &error).await,
    };
    let error = match form.parameters.parse(&fields) {
        None => None,
        Some(parameters) => match start(&visitor, parameters, &fields).await {
            Ok(execution) => {
                return Redirect::to(&visitor.resource_url("executions", &execution.id.to_string())).into_response();
            }
            Err(error) => Some(error),
        },
    };
    let (status, message) = form.parameters.prepare_redisplay(&visitor, error).await;
    page_response(&visitor, status, form.render(&visitor, &fields, message.as_deref())).await
}

async fn start(visitor: &Visitor, parameters: Value, fields: &FormData) -> Result<Execution, ApiError> {
    let mut body = json!({"deployment_id": visitor.id, "workflow_id": fields.get("workflow"), "parameters": parameters, "id": fields.get_optional("once")});
    for (name, _) in OPTIONS {
        body[name] = fields.is_checked(name).into();
    }
    if !fields.get("at").is_empty() {
        let at = parse_local_time(fields.get("at"), fields.get("offset"));
        let at =
            at.ok_or_else(|| ApiError::new(StatusCode::BAD_REQUEST, "The start time is not a valid date and time."))?;
        body["scheduled_time"] = at.strftime("%Y%m%d%H%M+0000").to_string().into();
    }
    visitor.api.send((Method::POST, "/executions".into(), body)).await
}
