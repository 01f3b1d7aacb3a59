//! The form that starts a workflow.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Not;
use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use conclave_model::stored::{self, Declaration, Declarations, NodeGroup};
use conclave_model::{Deployment, DeploymentId, Execution};
use http::{Method, StatusCode};
use maud::html;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::commands::{is_derivation, render_form_commands};
use super::inputs::Form;
use super::loss;
use crate::api::{ApiError, ApiRequest};
use crate::components::{alert, checkbox, is_confirmed, loss_confirmation, status_line, time_field};
use crate::form_data::FormData;
use crate::formatting::{parse_local_time, pluralize};
use crate::layout::{Page, Tab};
use crate::live::{error_response, page_response};
use crate::offer::Offer;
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

/// The number of instance IDs that a field suggests.
const MAX_SUGGESTIONS: usize = 1000;
/// The parameter of `scale` that names a node or a group.
const SCALED_ENTITY: &str = "scalable_entity_name";
/// The parameter of `heal` that consents to reinstalls, and the captions of its values.
const ALLOW_REINSTALL: &str = "allow_reinstall";
const ALLOW_REINSTALL_CAPTIONS: [(&str, &str); 3] = [
    ("", "Only the named instance"),
    ("true", "Any instance that cannot be healed"),
    ("false", "No instance"),
];

/// The request that starts a workflow. It omits the unused options, because the form shows it as a command.
#[derive(Clone, Serialize)]
struct RunRequest {
    deployment_id: DeploymentId,
    workflow_id: String,
    parameters: Value,
    #[serde(skip_serializing_if = "Not::not")]
    dry_run: bool,
    #[serde(skip_serializing_if = "Not::not")]
    queue: bool,
    #[serde(skip_serializing_if = "Not::not")]
    force: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    scheduled_time: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<String>,
}

impl RunRequest {
    fn to_api_request(&self) -> ApiRequest {
        (Method::POST, "/executions".into(), json!(self))
    }

    async fn loss(&self, visitor: &Visitor) -> Result<Option<String>, ApiError> {
        if self.dry_run {
            return Ok(None);
        }
        Ok(loss::describe(&loss::preview(visitor, json!(self)).await?))
    }
}

/// The fields of a node that the form offers.
#[derive(Deserialize)]
struct NodeOutline {
    id: String,
    type_hierarchy: Vec<String>,
}

#[derive(Deserialize)]
struct InstanceOutline {
    id: String,
    node_id: String,
}

struct Outline {
    nodes: Vec<NodeOutline>,
    instances: Vec<InstanceOutline>,
}

impl Outline {
    /// Returns the number of instances of a node, or of a scaling group.
    fn size(&self, deployment: &Deployment, name: &str) -> usize {
        let group: NodeGroup<'_> = stored::read(&deployment.scaling_groups[name]);
        let of_node = self.instances.iter().filter(|instance| instance.node_id == name);
        group.properties.current_instances.unwrap_or_else(|| of_node.count())
    }
}

struct RunForm {
    deployment: Deployment,
    workflow: String,
    parameters: Form,
}

impl RunForm {
    async fn load(visitor: &Visitor, workflow: &str) -> Result<Self, ApiError> {
        let deployment: Deployment = visitor.resource("deployments").await?;
        let not_found = || ApiError::new(StatusCode::NOT_FOUND, format!("workflow {workflow:?} not found"));
        let definition = deployment.workflow(workflow).ok_or_else(not_found)?;
        let mut declared: Declarations = stored::read(&definition.parameters);
        let all = |fields| {
            [
                ("deployment_id", visitor.id.as_str()),
                ("_get_all_results", "true"),
                ("_include", fields),
            ]
        };
        let outline = Outline {
            nodes: visitor.api.list("/nodes", &all("id,type_hierarchy")).await?.items,
            instances: visitor.api.list("/node-instances", &all("id,node_id")).await?.items,
        };
        add_missing_types(&mut declared, workflow);
        let mut captions = BTreeMap::new();
        if workflow == "scale" && declared.contains_key(SCALED_ENTITY) {
            captions = scaling_captions(&deployment, &outline);
            describe_scaling(&mut declared, captions.keys().cloned().collect());
        }
        let is_heal = workflow == "heal";
        if is_heal && let Some(declaration) = declared.get_mut(ALLOW_REINSTALL) {
            *declaration = reinstall_choice();
        }
        let mut parameters = Form::for_parameters(declared).sorted();
        if is_heal {
            let captions = ALLOW_REINSTALL_CAPTIONS.map(|(value, caption)| (value.to_owned(), caption.to_owned()));
            parameters.set_captions(ALLOW_REINSTALL, captions.into());
        }
        parameters.set_captions(SCALED_ENTITY, captions);
        let types: BTreeSet<&String> = outline.nodes.iter().flat_map(|node| &node.type_hierarchy).collect();
        let instances = outline.instances.iter().take(MAX_SUGGESTIONS);
        parameters.offer("node_id", outline.nodes.iter().map(|node| node.id.clone()).collect());
        parameters.offer("node_type", types.into_iter().cloned().collect());
        parameters.offer("node_instance", instances.map(|instance| instance.id.clone()).collect());
        Ok(Self {
            deployment,
            workflow: workflow.to_owned(),
            parameters,
        })
    }

    fn request(&self, parameters: Value, fields: &FormData) -> Result<RunRequest, ApiError> {
        let mut scheduled_time = None;
        if !fields.get("at").is_empty() {
            let invalid = || ApiError::new(StatusCode::BAD_REQUEST, "The start time is not a valid date and time.");
            let at = parse_local_time(fields.get("at"), fields.get("offset")).ok_or_else(invalid)?;
            scheduled_time = Some(at.strftime("%Y%m%d%H%M+0000").to_string());
        }
        Ok(RunRequest {
            deployment_id: self.deployment.id.clone(),
            workflow_id: self.workflow.clone(),
            parameters,
            dry_run: fields.is_checked("dry_run"),
            queue: fields.is_checked("queue"),
            force: fields.is_checked("force"),
            scheduled_time,
            id: None,
        })
    }

    /// `request` is what the form would send, if it is valid.
    async fn render(
        &self,
        visitor: &Visitor,
        fields: &FormData,
        request: Option<RunRequest>,
        error: Option<&str>,
    ) -> Page {
        let workflow = &self.workflow;
        let loss = match &request {
            // A submission previews the request again, and shows the error.
            Some(request) => request.loss(visitor).await.ok().flatten(),
            None => None,
        };
        let request = request.as_ref().map(RunRequest::to_api_request);
        let mut refusal = None;
        if let Some(request) = request.clone().filter(|_| error.is_none()) {
            refusal = Offer::check(visitor, request).await.refusal();
        }
        let main = html! {
            (visitor.breadcrumbs("deployments", Some(&self.deployment.display_name)))
            div.head { div { h1 { "Run " (workflow) } } }
            form.form method="post" data-once data-derives="derive" {
                (alert(error))
                input type="hidden" name="workflow" value=(workflow);
                (self.parameters.html())
                fieldset.field {
                    legend { "Options" }
                    @for (name, caption) in OPTIONS { (checkbox(name, caption, fields.is_checked(name))) }
                }
                label.field { span { "Start time " span.dim { "(optional)" } } (time_field("at", fields.get("at"))) }
                (loss_confirmation(loss.as_deref(), &visitor.id))
                div #submit data-derived aria-live="polite" {
                    @if let Some(reason) = &refusal { (status_line(StatusIcon::Stopped, "Unavailable.", reason)) }
                    div.row {
                        button.main aria-disabled=[refusal.as_ref().map(|_| "true")] { "Run " (workflow) }
                        a.button href=(visitor.resource_url("deployments", &visitor.id)) { "Cancel" }
                    }
                }
                (render_form_commands(visitor, request.as_slice()))
            }
        };
        Page::new(format!("Run {workflow}"), Tab::Deployments, main)
    }

    /// Starts the workflow, if the user has confirmed what it deletes.
    async fn start(
        &self,
        visitor: &Visitor,
        mut request: RunRequest,
        fields: &FormData,
    ) -> Result<Execution, ApiError> {
        // The first attempt of a retried submission may have deleted some of the instances already.
        let is_retry = fields.is_checked("again") && fields.get("confirmation") == visitor.id;
        let loss = if is_retry { None } else { request.loss(visitor).await? };
        if loss.is_some_and(|loss| !is_confirmed(fields, &loss, &visitor.id)) {
            let message = "Nothing has started. Review what this workflow deletes, and confirm it below.";
            return Err(ApiError::new(StatusCode::BAD_REQUEST, message));
        }
        request.id = fields.get_optional("once").map(str::to_owned);
        visitor.api.send(request.to_api_request()).await
    }
}

/// Gives types to the parameters of built-in workflows that Cloudify declares with only a null default.
fn add_missing_types(declared: &mut Declarations, workflow: &str) {
    let untyped = declared.iter_mut().filter(|(_, schema)| schema.type_name.is_empty());
    for (name, schema) in untyped {
        match (workflow, name.as_str()) {
            ("execute_operation", "allow_kwargs_override") => schema.type_name = "boolean".into(),
            ("install_new_agents" | "validate_agents", "install_methods") => schema.type_name = "list".into(),
            ("scale", "include_instances" | "exclude_instances") => {
                schema.type_name = "list".into();
                schema.item_type = "node_instance".into();
            }
            _ => {}
        }
    }
}

/// Returns a declaration of [`ALLOW_REINSTALL`] without a default, because only an explicit `true` is a consent.
fn reinstall_choice() -> Declaration {
    Declaration {
        display_label: "Allow a reinstall of".into(),
        type_name: "boolean".into(),
        required: Some(false),
        description:
            "A reinstall deletes the resources of an instance and of those that it contains. The first choice \
                      also allows the nodes in the label csys-allow-reinstall."
                .into(),
        ..Declaration::default()
    }
}

/// Returns a caption with the size of each node and scaling group, by name.
fn scaling_captions(deployment: &Deployment, outline: &Outline) -> BTreeMap<String, String> {
    let nodes = outline.nodes.iter().map(|node| (&node.id, "node"));
    let groups = deployment.scaling_groups.as_object().into_iter().flatten();
    let mut choices = BTreeMap::new();
    for (name, kind) in nodes.chain(groups.map(|(name, _)| (name, "group"))) {
        let size = pluralize(outline.size(deployment, name), "instance");
        choices.insert(name.clone(), format!("{name} ({kind}, {size})"));
    }
    choices
}

/// Turns the main parameters of `scale` into a choice of these nodes and groups, and a number.
fn describe_scaling(declared: &mut Declarations, names: Vec<String>) {
    let mut entity = Declaration {
        display_label: "Node or group".into(),
        ..Declaration::default()
    };
    entity.add_constraint("valid_values", names);
    let delta = Declaration {
        display_label: "Instances to add".into(),
        type_name: "integer".into(),
        description: "A negative number uninstalls and removes instances.".into(),
        ..Declaration::default()
    };
    declared.insert(SCALED_ENTITY.into(), entity);
    declared.insert("delta".into(), delta);
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let mut form = RunForm::load(&visitor, visitor.param("workflow")).await?;
    form.parameters.load_suggestions(&visitor).await?;
    let fields = FormData::default();
    let request = form
        .parameters
        .default_values()
        .map(|values| form.request(values, &fields));
    Ok(form.render(&visitor, &fields, request.transpose()?, None).await)
}

/// Starts the workflow and redirects to its execution.
pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    let mut form = match RunForm::load(&visitor, fields.get("workflow")).await {
        Ok(form) => form,
        Err(error) => return error_response(&visitor, &error).await,
    };
    let values = form.parameters.parse(&fields);
    let (request, mut error) = match values.map(|values| form.request(values, &fields)).transpose() {
        Ok(request) => (request, None),
        Err(error) => (None, Some(error)),
    };
    if is_derivation(&fields) {
        return page_response(
            &visitor,
            StatusCode::OK,
            form.render(&visitor, &fields, request, None).await,
        )
        .await;
    }
    if let Some(request) = &request {
        match form.start(&visitor, request.clone(), &fields).await {
            Ok(execution) => {
                return Redirect::to(&visitor.resource_url("executions", &execution.id.to_string())).into_response();
            }
            Err(failure) => error = Some(failure),
        }
    }
    let (status, message) = form.parameters.prepare_redisplay(&visitor, error).await;
    page_response(
        &visitor,
        status,
        form.render(&visitor, &fields, request, message.as_deref()).await,
    )
    .await
}
