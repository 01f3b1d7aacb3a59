//! The deployment page: status, topology, executions, logs, inputs and outputs.

use std::sync::Arc;

use conclave_auth::Permission;
use conclave_model::{
    Deployment, DeploymentCapabilities, DeploymentHealth, DeploymentOutputs, ExecutionStatus, HealthReport,
    HealthStatus,
};
use conclave_runtime::clock;
use futures::future::OptionFuture;
use http::{Method, StatusCode};
use maud::{Markup, html};
use serde_json::json;

use super::actions::{Confirmation, delete_request, deletion};
use super::deployments::{render_labels, render_links};
use super::resume::{resume_button, resume_offer};
use super::{executions, instances, log, policies};
use crate::api::{ApiError, encode, resource_path};
use crate::components::{render_pairs, status_line};
use crate::formatting::ago;
use crate::layout::{Page, Tab};
use crate::offer::Offer;
use crate::permissions::Permissions;
use crate::status_icons::health_status;
use crate::visitor::Visitor;

const VIEWS: [(&str, &str); 6] = [
    ("", "Topology"),
    ("executions", "Executions"),
    ("metrics", "Metrics"),
    ("log", "Logs"),
    ("values", "Inputs and outputs"),
    ("policies", "Policies"),
];
/// The path, caption and required permission of each list page that can be filtered by deployment.
const RELATED_PAGES: [(&str, &str, Permission); 2] = [
    ("/deployment-updates", "Updates", Permission::DeploymentUpdateList),
    ("/execution-schedules", "Schedules", Permission::ExecutionScheduleList),
];
pub(super) const PARENT_LABEL: &str = "csys-obj-parent";
pub(super) const PROTECTION_LABEL: &str = "csys-deletion-protection";

pub(super) fn is_protected(deployment: &Deployment) -> bool {
    deployment.labels.iter().any(|label| label.key == PROTECTION_LABEL)
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let own = [("id", visitor.id.as_str())];
    let (deployment, report, counts, permissions) = tokio::join!(
        visitor.resource::<Deployment>("deployments"),
        visitor.api.get::<HealthReport>("/deployment-health", &own),
        instances::node_counts(&visitor),
        visitor.permissions()
    );
    let deployment = deployment?;
    let counts = counts?;
    let permissions = permissions?;
    let health = report?
        .page
        .items
        .pop()
        .ok_or_else(|| ApiError::new(StatusCode::NOT_FOUND, "The deployment was deleted."))?;
    let selected = visitor.param("show");
    let view = match selected {
        "executions" => render_executions(&visitor).await?,
        "metrics" => super::host_metrics::view(&visitor).await?,
        "log" => log::section(&visitor, &[("deployment_id", &visitor.id)]).await?,
        "values" => render_inputs_and_outputs(&visitor, &deployment).await,
        "policies" => policies::view(&visitor).await?,
        _ => instances::view(&visitor, &deployment, &health, &counts).await?,
    };
    let children = match deployment.has_sub_deployments {
        true => {
            visitor
                .api
                .get::<HealthReport>(
                    "/deployment-health",
                    &[("label", &format!("{PARENT_LABEL}={}", visitor.id))],
                )
                .await?
                .page
                .items
        }
        false => Vec::new(),
    };
    let live = instances::describe_live_instances(&counts);
    let actions = render_actions(&visitor, &deployment, &health, permissions, live).await;
    let page_url = visitor.resource_url("deployments", &visitor.id);
    let main = html! {
        (visitor.breadcrumbs("deployments", None))
        div.head {
            div {
                h1 { (deployment.display_name) }
                (render_status(&visitor, &health))
                (render_facts(&visitor, &deployment))
            }
            (actions)
        }
        nav.tabs aria-label="Views" {
            @for (view, caption) in VIEWS {
                a href={(page_url) "?show=" (view)} aria-current=[(view == selected).then_some("page")] { (caption) }
            }
            @for (path, caption, permission) in RELATED_PAGES {
                @if permissions.allows(permission) {
                    a href={(visitor.page_url(path)) "?deployment_id=" (encode(&visitor.id))} { (caption) }
                }
            }
        }
        (view)
        @if !children.is_empty() {
            section.after #children aria-labelledby="below" {
                h2 #below { "Child deployments (" (children.len()) ")" }
                (render_links(&visitor, &children))
            }
        }
    };
    Ok(Page::new(&deployment.display_name, Tab::Deployments, main)
        .with_activity([HealthStatus::InProgress, HealthStatus::Retrying].contains(&health.status)))
}

fn render_status(visitor: &Visitor, health: &DeploymentHealth) -> Markup {
    let (icon, caption) = health_status(health.status);
    let candidates = || health.deployment.execution.iter().chain(&health.deployment.last_change);
    let execution = candidates()
        .find(|execution| Some(execution.id) == health.execution_id)
        .or_else(|| candidates().next());
    let details = html! { @if let Some(execution) = execution {
        "The "
        a href=(visitor.resource_url("executions", &execution.id.to_string())) { (execution.workflow_id) }
        " workflow "
        @match execution.status {
            ExecutionStatus::Terminated => "succeeded",
            ExecutionStatus::Failed => "failed",
            ExecutionStatus::Cancelled => "was cancelled",
            _ if execution.status_display == conclave_model::WAITING_FOR_APPROVAL => "is waiting for approval",
            ExecutionStatus::Queued => "is queued",
            _ => "is running",
        }
        @if let Some(ended) = execution.ended_at { " " (ago(ended.0, clock::now())) } "."
    } };
    status_line(
        icon,
        html! { (caption) @if !health.reason.is_empty() { ": " (health.reason.trim_end_matches('.')) } "." },
        details,
    )
}

fn render_facts(visitor: &Visitor, deployment: &Deployment) -> Markup {
    html! { p.row.dim.facts {
        span { "ID: " code { (deployment.id) } }
        span {
            "Blueprint: "
            a href=(visitor.resource_url("blueprints", &deployment.blueprint_id)) { (deployment.blueprint_id) }
        }
        @if let Some(site) = &deployment.site_name {
            span { "Site: " a href={(visitor.page_url("/deployments?site_name=")) (encode(site))} { (site) } }
        }
        @for parent in deployment.labels.iter().filter(|label| label.key == PARENT_LABEL) {
            span { "Parent: " a href=(visitor.resource_url("deployments", &parent.value)) { (parent.value) } }
        }
        @if is_protected(deployment) { span { "Deletion protection: " strong { "On" } } }
        span { (render_labels(visitor, &deployment.labels)) }
    } }
}

async fn render_actions(
    visitor: &Visitor,
    deployment: &Deployment,
    health: &DeploymentHealth,
    permissions: &Permissions,
    live: Option<String>,
) -> Markup {
    let url = visitor.resource_url("deployments", &visitor.id);
    let start = |workflow: &str, may_queue: bool| {
        let body = json!({"deployment_id": visitor.id, "workflow_id": workflow, "queue": may_queue});
        Offer::check(visitor, (Method::POST, "/executions".into(), body))
    };
    let is_new = health.status == HealthStatus::NotInstalled;
    let failed = health.deployment.last_change.as_ref().filter(|_| health.can_resume);
    let update_path = resource_path("deployment-updates", &visitor.id) + "/update/initiate";
    let update_body = json!({"blueprint_id": deployment.blueprint_id, "skip_reinstall": true});
    // The route also serves previews, so its own permission does not tell whether the user may update.
    let may_update = permissions.allows(Permission::DeploymentUpdateCreate);
    let edit_body = json!({"display_name": deployment.display_name});
    let (resume, install, uninstall, update, edit, delete, force_delete) = tokio::join!(
        OptionFuture::from(failed.map(|failed| resume_offer(visitor, failed))),
        OptionFuture::from(is_new.then(|| start("install", false))),
        OptionFuture::from(live.is_some().then(|| start("uninstall", true))),
        OptionFuture::from(may_update.then(|| Offer::check(visitor, (Method::POST, update_path, update_body)))),
        Offer::check(
            visitor,
            (Method::PATCH, resource_path("deployments", &visitor.id), edit_body)
        ),
        Offer::check(visitor, delete_request(visitor, "deployments", false)),
        Offer::check(visitor, delete_request(visitor, "deployments", true)),
    );
    let forgotten = live
        .as_ref()
        .map(|live| format!(" It still has {live}. They will not be uninstalled, and the manager will forget them."));
    let warning = format!(
        "The deployment, its executions, their logs and its working directory will be permanently deleted.{}",
        forgotten.unwrap_or_default()
    );
    let forced = Confirmation {
        caption: "Force delete",
        target: "force",
        ..deletion(visitor, &warning, &force_delete)
    };
    let uninstall = uninstall.filter(Offer::is_shown);
    let needs_force = delete.refusal().is_some() && (live.is_some() || force_delete.is_available());
    let mut workflows = Vec::from_iter(&deployment.workflows);
    workflows.sort_unstable_by_key(|workflow| &workflow.name);
    html! { div.row.actions {
        @if let Some((failed, offer)) = failed.zip(resume) { (resume_button(visitor, failed, &offer, true)) }
        @if let Some(offer) = install { (offer.render("Install", || html! {
            form method="post" action={(url) "/run?workflow=install"} data-once {
                button.main name="workflow" value="install" { "Install" }
            }
        })) }
        @if permissions.allows(Permission::ExecutionStart) {
            // Each form shows whether its workflow can start with the options that the user has chosen.
            details.drop name="menu" data-key="workflows" {
                summary.button { "Run workflow" }
                div.menu.end { @for workflow in workflows {
                    a.dim[!workflow.is_available] href={(url) "/run?workflow=" (encode(&workflow.name))} {
                        (workflow.name)
                    }
                } }
            }
        }
        @if let Some(offer) = update {
            (offer.render("Update", || html! { a.button href={(url) "/update"} { "Update" } }))
        }
        (edit.render("Edit", || html! { a.button href={(url) "/edit"} { "Edit" } }))
        @if live.is_none() { (deletion(visitor, &warning, &delete).render(visitor)) }
        @if needs_force {
            details.drop name="menu" data-key="more" {
                summary.button { "More" }
                div.menu.end {
                    @if let Some(offer) = uninstall { (offer.render("Uninstall", || html! {
                        a href={(url) "/run?workflow=uninstall"} { "Uninstall" }
                    })) }
                    (forced.button())
                }
            }
            (forced.dialog(visitor))
        }
    } }
}

async fn render_executions(visitor: &Visitor) -> Result<Markup, ApiError> {
    let query = [
        ("deployment_id", visitor.id.as_str()),
        ("_sort", "-created_at"),
        ("_size", "100"),
        ("_count", "false"),
    ];
    Ok(executions::table(
        visitor,
        &visitor.api.list("/executions", &query).await?.items,
        clock::now(),
    ))
}

async fn render_inputs_and_outputs(visitor: &Visitor, deployment: &Deployment) -> Markup {
    let [outputs, capabilities] =
        ["/outputs", "/capabilities"].map(|part| resource_path("deployments", &visitor.id) + part);
    let (outputs, capabilities) = tokio::join!(
        visitor.api.get::<DeploymentOutputs>(&outputs, &[]),
        visitor.api.get::<DeploymentCapabilities>(&capabilities, &[])
    );
    let evaluated = [
        ("Outputs", outputs.map(|all| all.outputs)),
        ("Capabilities", capabilities.map(|all| all.capabilities)),
    ];
    html! {
        div.two {
            section { h2 { "Inputs" } (render_pairs(&deployment.inputs, "No inputs.")) }
            @for (title, values) in evaluated { section {
                h2 { (title) }
                @match values {
                    Ok(values) => (render_pairs(&values, "None.")),
                    Err(error) => p.ill { (error.message) },
                }
            } }
        }
    }
}
