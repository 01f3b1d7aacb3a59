//! The page that previews and applies a deployment update. Nothing changes until the user confirms the preview.

mod changes;
mod files;
mod line_diff;
mod revert;
mod side_effects;

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use conclave_model::stored::{self, PlanInputs};
use conclave_model::{AffectedInstances, Blueprint, Deployment, DeploymentUpdate, InstanceAction, Node};
use http::{Method, StatusCode};
use maud::{Markup, html};
use serde_json::{Value, json};

use self::changes::render_changes;
use self::files::render_file_changes;
use self::revert::Revert;
use self::side_effects::SideEffects;
use super::actions::response_or_error;
use super::affected::{ACTIONS, render_affected};
use super::commands::render_commands;
use super::inputs::Form;
use super::loss::count_deleted;
use crate::api::{ApiError, ApiRequest, resource_path};
use crate::components::{alert, checkbox, confirmation_field, status_line};
use crate::form_data::FormData;
use crate::formatting::pluralize;
use crate::layout::{Page, Tab};
use crate::live::page_response;
use crate::status_icons::StatusIcon;
use crate::visitor::Visitor;

const REINSTALL_ON_FAILURE: &str = "reinstall_on_failure";
const ALLOW_REINSTALL: &str = "allow_reinstall";
const REINSTALL_MODES: [(&str, &str); 4] = [
    ("", "Update in place where possible"),
    (REINSTALL_ON_FAILURE, "Update in place, and reinstall if that fails"),
    ("force_reinstall", "Force reinstall"),
    ("skip_reinstall", "Skip reinstall"),
];
const OPTIONS: [(&str, &str); 7] = [
    ("skip_install", "Skip install of added instances"),
    ("skip_uninstall", "Skip uninstall of removed instances"),
    ("skip_drift_check", "Skip drift check"),
    ("skip_heal", "Skip status check and heal"),
    ("install_first", "Install before uninstalling"),
    ("ignore_failure", "Ignore uninstall failures"),
    ("force", "Update even if other deployments depend on it"),
];

struct UpdateForm {
    deployment: Deployment,
    blueprint: String,
    blueprints: Vec<String>,
    inputs: Form,
    /// The update whose earlier blueprint and inputs the form starts from.
    revert: Option<Revert>,
}

struct Preview {
    update: DeploymentUpdate,
    nodes: Vec<Node>,
    side_effects: SideEffects,
    file_changes: Markup,
}

/// A preview that the user can confirm.
struct Proposal {
    preview: Preview,
    /// Identifies the request and its effect, so that only what the user has seen is applied.
    fingerprint: String,
    /// The request that applies the update.
    request: ApiRequest,
}

impl Preview {
    async fn load(visitor: &Visitor, update: DeploymentUpdate) -> Result<Self, ApiError> {
        let query = [
            ("deployment_id", update.deployment_id.as_str()),
            ("_get_all_results", "true"),
        ];
        Ok(Self {
            nodes: visitor.api.list("/nodes", &query).await?.items,
            file_changes: render_file_changes(visitor, &update.old_blueprint_id, &update.new_blueprint_id).await,
            side_effects: SideEffects::of(&update),
            update,
        })
    }

    fn render(&self, deployment: &Deployment) -> Markup {
        let update = &self.update;
        html! {
            (render_affected(
                &update.affected_instances,
                &update.possibly_affected_instances,
                &update.pending_instances,
            ))
            (self.side_effects.html())
            (render_changes(self, deployment))
            @if !update.changed_code.is_empty() { section aria-labelledby="changed-code" {
                h2 #changed-code { "Changed code" }
                ul { @for change in &update.changed_code { li { (change) } } }
            } }
            (self.file_changes)
        }
    }

    fn count(&self, action: InstanceAction) -> usize {
        self.affected(action).map(|group| group.instance_ids.len()).sum()
    }

    fn affected(&self, action: InstanceAction) -> impl Iterator<Item = &AffectedInstances> {
        self.update
            .affected_instances
            .iter()
            .filter(move |group| group.action == action)
    }
}

/// Renders the difference between a deployment and a stored update that has not begun.
pub(super) async fn render_stored(visitor: &Visitor, id: &str) -> Result<Markup, ApiError> {
    let update: DeploymentUpdate = visitor.api.get(&resource_path("deployment-updates", id), &[]).await?;
    let deployment = resource_path("deployments", &update.deployment_id);
    let deployment: Deployment = visitor.api.get(&deployment, &[]).await?;
    Ok(Preview::load(visitor, update).await?.render(&deployment))
}

impl Proposal {
    /// Returns the request to show as a command. A command runs without a preview, so it names the reinstalls that it
    /// consents to. It cannot name those in components, and then keeps the general consent.
    fn request_as_command(&self) -> ApiRequest {
        let (method, path, mut body) = self.request.clone();
        if body["force_reinstall"] != true {
            if self
                .preview
                .affected(InstanceAction::Reinstall)
                .any(|group| group.deployment_id.is_some())
            {
                return (method, path, body);
            }
            let mut named: BTreeSet<String> = stored::read(&body["reinstall_list"]);
            for group in self.preview.affected(InstanceAction::Reinstall) {
                named.extend(group.instance_ids.iter().cloned());
            }
            body["reinstall_list"] = json!(named);
        }
        if let Some(fields) = body.as_object_mut() {
            fields.shift_remove(ALLOW_REINSTALL);
        }
        (method, path, body)
    }
}

impl UpdateForm {
    async fn load(visitor: &Visitor, fields: &FormData) -> Result<Self, ApiError> {
        let path = resource_path("deployments", &visitor.id);
        let deployment: Deployment = visitor.api.get(&path, &[("include_given_inputs", "true")]).await?;
        let earlier = revert::load_update(visitor, &deployment).await?;
        let default_blueprint = earlier
            .as_ref()
            .map_or(&deployment.blueprint_id, |update| &update.old_blueprint_id);
        let blueprint = fields
            .get_optional("blueprint_id")
            .unwrap_or(default_blueprint)
            .to_owned();
        let plan = visitor
            .api
            .get::<Blueprint>(&resource_path("blueprints", &blueprint), &[])
            .await?
            .plan
            .unwrap_or_default();
        let plan: PlanInputs = stored::read(&plan);
        let values = match &earlier {
            Some(update) => given_values(update.old_given_inputs.as_ref(), &update.old_inputs),
            None => given_values(deployment.given_inputs.as_ref(), &deployment.inputs),
        };
        let revert = earlier
            .as_ref()
            .map(|update| Revert::new(update, &deployment, plan.inputs.keys()));
        let mut inputs = Form::for_update(plan.inputs, &plan.data_types, &values).sorted();
        inputs.load_suggestions(visitor).await?;
        let mut blueprints = visitor.api.names("/blueprints", "id").await?;
        if !blueprints.contains(&blueprint) {
            blueprints.push(blueprint.clone());
        }
        Ok(Self {
            deployment,
            blueprint,
            blueprints,
            inputs,
            revert,
        })
    }

    /// The request consents to the reinstalls that its preview lists. It must only be applied after the user has
    /// confirmed that preview.
    fn request(&self, fields: &FormData, inputs: &Value, is_preview: bool) -> ApiRequest {
        let reinstall_list = Vec::from_iter(
            fields
                .get("reinstall_list")
                .split([',', ' '])
                .filter(|id| !id.is_empty()),
        );
        let mut body = json!({
            "blueprint_id": self.blueprint,
            "inputs": inputs,
            "preview": is_preview,
            ALLOW_REINSTALL: true,
            "reinstall_list": reinstall_list,
            "update_plugins": !fields.is_checked("keep_plugins"),
        });
        if let Some(revert) = &self.revert {
            revert.complete(&mut body);
        }
        for (name, _) in OPTIONS {
            body[name] = fields.is_checked(name).into();
        }
        for (name, _) in &REINSTALL_MODES[1..] {
            if fields.is_checked(name) || fields.get("reinstall") == *name {
                body[name] = true.into();
            }
        }
        (
            Method::POST,
            resource_path("deployment-updates", &self.deployment.id) + "/update/initiate",
            body,
        )
    }

    async fn preview(&self, visitor: &Visitor, fields: &FormData, inputs: &Value) -> Result<Proposal, ApiError> {
        if let Some(revert) = &self.revert {
            revert.check_masked_inputs(inputs)?;
        }
        let request = self.request(fields, inputs, true);
        let update: DeploymentUpdate = visitor.api.send(request.clone()).await?;
        let effect = update
            .affected_instances
            .iter()
            .chain(&update.possibly_affected_instances)
            .map(|group| (group.action, &group.node_id, group.instance_ids.len(), &group.reason));
        let side_effects = SideEffects::of(&update);
        let shown = json!([
            request.2,
            update.old_blueprint_id,
            update.old_inputs,
            Vec::from_iter(effect),
            side_effects.identity()
        ]);
        let fingerprint = blake3::hash(shown.to_string().as_bytes()).to_string();
        Ok(Proposal {
            preview: Preview::load(visitor, update).await?,
            fingerprint,
            request: self.request(fields, inputs, false),
        })
    }

    fn render(&self, visitor: &Visitor, fields: &FormData, proposal: Option<&Proposal>, error: Option<&str>) -> Page {
        let request = proposal.map(Proposal::request_as_command);
        let preview = proposal.map(|proposal| &proposal.preview);
        let main = html! {
            (visitor.breadcrumbs("deployments", Some(&self.deployment.display_name)))
            div.head { div {
                h1 { @if self.revert.is_some() { "Return to the previous version" } @else { "Update deployment" } }
                @if let Some(preview) = preview { (render_summary(preview)) }
                p.dim { "No changes have been applied. The preview refreshes when you change an input or option." }
            } }
            form.split #update method="post" data-derives="preview" {
                div.stack {
                    section.form aria-labelledby="overrides" {
                        h2 #overrides { "Blueprint and inputs" }
                        (alert(error))
                        label.field {
                            "New blueprint"
                            select name="blueprint_id" {
                                @for id in &self.blueprints {
                                    option value=(id) selected[*id == self.blueprint] { (id) }
                                }
                            }
                            small { "Current: " (self.deployment.blueprint_id) }
                        }
                        div.cols { (self.inputs.html()) }
                        div.row {
                            button.main[preview.is_none()] name="then" value="preview" formnovalidate { "Preview" }
                        }
                    }
                    @if let Some(preview) = preview { (preview.render(&self.deployment)) }
                }
                aside.area.stack aria-label="Options" {
                    fieldset.field { legend { "Changed instances" } @for (value, caption) in REINSTALL_MODES {
                        label.tick {
                            input type="radio" name="reinstall" value=(value) checked[value == fields.get("reinstall")];
                            (caption)
                        }
                    } }
                    label.field {
                        "Always reinstall (optional)"
                        input name="reinstall_list" value=(fields.get("reinstall_list"))
                            placeholder="Instance or node IDs";
                    }
                    fieldset.field {
                        legend { "Workflow steps" }
                        @let keep_plugins = ("keep_plugins", "Keep the current plugins");
                        @for (name, caption) in OPTIONS.into_iter().chain([keep_plugins]) {
                            (checkbox(name, caption, fields.is_checked(name)))
                        }
                    }
                    (render_commands(visitor, request.as_slice()))
                    @if let Some(proposal) = proposal { (render_confirmation(visitor, proposal)) }
                }
            }
        };
        Page::new("Update deployment", Tab::Deployments, main)
    }
}

/// Returns the values that the form starts from. The other inputs show the defaults of the selected blueprint, which
/// the update applies to them.
fn given_values(given: Option<&Value>, resolved: &Value) -> Value {
    let mut values = given.unwrap_or(resolved).clone();
    for (name, value) in values.as_object_mut().into_iter().flatten() {
        // `cfy` gives numbers and booleans as strings.
        if value.is_string() {
            *value = resolved[name].clone();
        }
    }
    values
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let fields = FormData::default();
    let mut form = UpdateForm::load(&visitor, &fields).await?;
    let mut planned = None;
    // A return needs no entries, so its page opens with the preview.
    if form.revert.is_some()
        && form.inputs.required_count() == 0
        && let Some(inputs) = form.inputs.parse(&fields)
    {
        planned = Some(form.preview(&visitor, &fields, &inputs).await);
    }
    Ok(match planned {
        Some(Ok(preview)) => form.render(&visitor, &fields, Some(&preview), None),
        Some(Err(error)) => form.render(&visitor, &fields, None, Some(&error.message)),
        None => form.render(&visitor, &fields, None, None),
    })
}

pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    response_or_error(&visitor, preview_or_apply(&visitor, &fields).await).await
}

async fn preview_or_apply(visitor: &Visitor, fields: &FormData) -> Result<Response, ApiError> {
    let mut form = UpdateForm::load(visitor, fields).await?;
    let mut preview = None;
    let mut error = None;
    if let Some(inputs) = form.inputs.parse(fields) {
        match form.preview(visitor, fields, &inputs).await {
            Ok(current) => preview = Some(current),
            Err(failure) => error = Some(failure),
        }
        if let Some(preview) = preview.as_ref().filter(|_| fields.get("then") == "apply") {
            let result = match preview.fingerprint == fields.get("previewed") {
                true => visitor.api.send::<DeploymentUpdate>(preview.request.clone()).await,
                false => Err(ApiError::new(
                    StatusCode::CONFLICT,
                    "The preview has changed. Review it, and confirm again.",
                )),
            };
            match result.map(|update| update.execution_id.map(|id| id.to_string()).unwrap_or_default()) {
                Ok(execution) => {
                    return Ok(Redirect::to(&visitor.resource_url("executions", &execution)).into_response());
                }
                Err(failure) => error = Some(failure),
            }
        }
    }
    let (status, message) = match (&preview, error) {
        (Some(_), None) => (StatusCode::OK, None),
        (_, error) => form.inputs.prepare_redisplay(visitor, error).await,
    };
    Ok(page_response(
        visitor,
        status,
        form.render(visitor, fields, preview.as_ref(), message.as_deref()),
    )
    .await)
}

fn render_summary(preview: &Preview) -> Markup {
    let counts = ACTIONS
        .iter()
        .map(|(action, .., verb)| (preview.count(*action), verb))
        .filter(|(count, _)| *count > 0);
    let mut parts: Vec<_> = counts
        .map(|(count, verb)| format!("{} to {verb}", pluralize(count, "instance")))
        .collect();
    for (groups, caption) in [
        (&preview.update.possibly_affected_instances, "possibly affected"),
        (&preview.update.pending_instances, "left for a later update"),
    ] {
        let instances = HashSet::<&String>::from_iter(groups.iter().flat_map(|group| &group.instance_ids));
        if !instances.is_empty() {
            parts.push(format!("{} {caption}", pluralize(instances.len(), "instance")));
        }
    }
    let details = preview.side_effects.summary();
    match parts.is_empty() {
        true => status_line(StatusIcon::Succeeded, "Preview: no instances are affected.", details),
        false => status_line(StatusIcon::Warning, format!("Preview: {}.", parts.join(", ")), details),
    }
}

fn render_confirmation(visitor: &Visitor, proposal: &Proposal) -> Markup {
    let preview = &proposal.preview;
    let [removed, reinstalled] =
        [InstanceAction::Remove, InstanceAction::Reinstall].map(|action| preview.count(action));
    let at_risk = count_deleted(&preview.update.possibly_affected_instances);
    html! { section.form aria-labelledby="confirm" {
        h2 #confirm { "Confirm update" }
        input type="hidden" name="previewed" value=(proposal.fingerprint);
        p {
            @if removed > 0 {
                "This "
                strong {
                    "deletes " (pluralize(removed, "instance")) " of "
                    (Vec::from_iter(preview.affected(InstanceAction::Remove).map(|group| &*group.node_id)).join(", "))
                }
                ". "
            }
            @if reinstalled > 0 {
                "This " strong { "deletes and reinstalls " (pluralize(reinstalled, "instance")) } ". "
            }
            @if at_risk > 0 { "Up to " (pluralize(at_risk, "instance")) " may be deleted, as listed. " }
            span.dim { "A failed or cancelled update is rolled back, but deleted data is not restored." }
        }
        @if removed + reinstalled + at_risk > 0 {
            (confirmation_field(&visitor.id, &proposal.fingerprint))
        }
        div.row { button.main.danger[removed > 0] name="then" value="apply" {
            @if removed > 0 { "Remove " (pluralize(removed, "instance")) " and update" } @else { "Update" }
        } }
    } }
}
