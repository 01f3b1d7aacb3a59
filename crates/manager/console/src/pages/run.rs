//! The form that starts a workflow.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use conclave_model::{Deployment, Execution};
use http::{Method, StatusCode};
use maud::html;
use serde_json::{Value, json};

use super::commands::{is_derivation, render_form_commands};
use super::inputs::{CHOICE_LABELS, Form};
use super::loss::Outline;
use crate::api::{ApiError, ApiRequest};
use crate::components::{alert, checkbox, is_confirmed, loss_confirmation, time_field};
use crate::form_data::FormData;
use crate::formatting::{parse_local_time, pluralize};
use crate::layout::{Page, Tab};
use crate::live::{error_response, page_response};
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

struct RunForm {
    deployment: Deployment,
    outline: Outline,
    workflow: String,
    parameters: Form,
}

impl RunForm {
    async fn load(visitor: &Visitor, workflow: &str) -> Result<Self, ApiError> {
        let deployment: Deployment = visitor.resource("deployments").await?;
        let not_found = || ApiError::new(StatusCode::NOT_FOUND, format!("workflow {workflow:?} not found"));
        let mut declared = deployment.workflow(workflow).ok_or_else(not_found)?.parameters.clone();
        let all = |fields| {
            [
                ("deployment_id", visitor.id.as_str()),
                ("_get_all_results", "true"),
                ("_include", fields),
            ]
        };
        let outline = Outline {
            nodes: visitor
                .api
                .list("/nodes", &all("id,type_hierarchy,host_id,relationships"))
                .await?
                .items,
            instances: visitor
                .api
                .list("/node-instances", &all("id,node_id,state"))
                .await?
                .items,
        };
        add_missing_types(&mut declared, workflow);
        if workflow == "scale" && declared.get("scalable_entity_name").is_some() {
            describe_scaling(&mut declared, &deployment, &outline);
        }
        let mut parameters = Form::for_parameters(&declared).sorted();
        let types: BTreeSet<&String> = outline.nodes.iter().flat_map(|node| &node.type_hierarchy).collect();
        let instances = outline.instances.iter().take(MAX_SUGGESTIONS);
        parameters.offer("node_id", outline.nodes.iter().map(|node| node.id.clone()).collect());
        parameters.offer("node_type", types.into_iter().cloned().collect());
        parameters.offer("node_instance", instances.map(|instance| instance.id.clone()).collect());
        Ok(Self {
            deployment,
            outline,
            workflow: workflow.to_owned(),
            parameters,
        })
    }

    fn request(&self, parameters: Value, fields: &FormData) -> Result<ApiRequest, ApiError> {
        let mut body =
            json!({"deployment_id": self.deployment.id, "workflow_id": self.workflow, "parameters": parameters});
        for (name, _) in OPTIONS.into_iter().filter(|(name, _)| fields.is_checked(name)) {
            body[name] = true.into();
        }
        if !fields.get("at").is_empty() {
            let invalid = || ApiError::new(StatusCode::BAD_REQUEST, "The start time is not a valid date and time.");
            let at = parse_local_time(fields.get("at"), fields.get("offset")).ok_or_else(invalid)?;
            body["scheduled_time"] = at.strftime("%Y%m%d%H%M+0000").to_string().into();
        }
        Ok((Method::POST, "/executions".into(), body))
    }

    fn loss(&self, (_, _, body): &ApiRequest) -> Option<String> {
        let loss = self.outline.loss(&self.deployment, &self.workflow, &body["parameters"]);
        loss.filter(|_| body["dry_run"] != true)
    }

    /// `request` is what the form would send, if it is valid.
    fn render(&self, visitor: &Visitor, fields: &FormData, request: Option<ApiRequest>, error: Option<&str>) -> Page {
        let workflow = &self.workflow;
        let loss = request.as_ref().and_then(|request| self.loss(request));
        let main = html! {
            (visitor.breadcrumbs("deployments", Some(&self.deployment.display_name)))
            div.head { div { h1 { "Run " (workflow) } } }
            form.form method="post" data-once {
                (alert(error))
                input type="hidden" name="workflow" value=(workflow);
                (self.parameters.html())
                fieldset.field {
                    legend { "Options" }
                    @for (name, caption) in OPTIONS { (checkbox(name, caption, fields.is_checked(name))) }
                }
                label.field { span { "Start time " span.dim { "(optional)" } } (time_field("at", fields.get("at"))) }
                (loss_confirmation(loss.as_deref(), &visitor.id))
                div.row {
                    button.main { "Run " (workflow) }
                    a.button href=(visitor.resource_url("deployments", &visitor.id)) { "Cancel" }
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
        mut request: ApiRequest,
        fields: &FormData,
    ) -> Result<Execution, ApiError> {
        // The first attempt of a retried submission may have deleted some of the instances already.
        let is_retry = fields.is_checked("again") && fields.get("confirmation") == visitor.id;
        if self
            .loss(&request)
            .is_some_and(|loss| !is_retry && !is_confirmed(fields, &loss, &visitor.id))
        {
            let message = "Nothing has started. Review what this workflow deletes, and confirm it below.";
            return Err(ApiError::new(StatusCode::BAD_REQUEST, message));
        }
        request.2["id"] = fields.get_optional("once").into();
        visitor.api.send(request).await
    }
}

/// Gives types to the parameters of built-in workflows that Cloudify declares with only a null default.
fn add_missing_types(declared: &mut Value, workflow: &str) {
    let instances = json!({"type": "list", "item_type": "node_instance"});
    let types = match workflow {
        "execute_operation" => json!({"allow_kwargs_override": {"type": "boolean"}}),
        "scale" => json!({"include_instances": instances, "exclude_instances": instances}),
        "install_new_agents" | "validate_agents" => json!({"install_methods": {"type": "list"}}),
        _ => return,
    };
    for (name, schema) in declared.as_object_mut().into_iter().flatten() {
        let untyped = schema
            .as_object_mut()
            .filter(|schema| schema.get("type").is_none_or(Value::is_null));
        if let Some((schema, added)) = untyped.zip(types[name].as_object()) {
            schema.extend(added.clone());
        }
    }
}

/// Turns the main parameters of `scale` into a choice of nodes and groups with their sizes, and a number.
fn describe_scaling(declared: &mut Value, deployment: &Deployment, outline: &Outline) {
    let nodes = outline.nodes.iter().map(|node| (&node.id, "node"));
    let groups = deployment.scaling_groups.as_object().into_iter().flatten();
    let mut choices = BTreeMap::new();
    for (name, kind) in nodes.chain(groups.map(|(name, _)| (name, "group"))) {
        let size = pluralize(outline.size(deployment, name), "instance");
        choices.insert(name, format!("{name} ({kind}, {size})"));
    }
    let constraints = json!([{"valid_values": Vec::from_iter(choices.keys())}]);
    declared["scalable_entity_name"] = json!({
        "display_label": "Node or group", "constraints": constraints, CHOICE_LABELS: choices,
    });
    declared["delta"] = json!({
        "display_label": "Instances to add", "type": "integer",
        "description": "A negative number uninstalls and removes instances.",
    });
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let mut form = RunForm::load(&visitor, visitor.param("workflow")).await?;
    form.parameters.load_suggestions(&visitor).await?;
    let fields = FormData::default();
    let request = form
        .parameters
        .default_values()
        .map(|values| form.request(values, &fields));
    Ok(form.render(&visitor, &fields, request.transpose()?, None))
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
        return page_response(&visitor, StatusCode::OK, form.render(&visitor, &fields, request, None)).await;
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
        form.render(&visitor, &fields, request, message.as_deref()),
    )
    .await
}
