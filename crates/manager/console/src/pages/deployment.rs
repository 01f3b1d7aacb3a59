//! The deployment page: status, topology, executions, logs, inputs and outputs.

use std::sync::Arc;

use conclave_auth::Permission;
use conclave_model::{
    Deployment, DeploymentCapabilities, DeploymentHealth, DeploymentOutputs, ExecutionStatus, HealthReport,
    HealthStatus, Workflow,
};
use conclave_runtime::clock;
use http::StatusCode;
use maud::{Markup, html};

use super::actions::{delete_button, force_delete};
use super::deployments::{render_labels, render_links};
use super::resume::resume_button;
use super::{executions, instances, log, policies};
use crate::api::{ApiError, encode, resource_path};
use crate::components::{render_pairs, status_line};
use crate::formatting::ago;
use crate::layout::{Page, Tab};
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
        "policies" => policies::view(&visitor, permissions).await?,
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
    let page_url = visitor.resource_url("deployments", &visitor.id);
    let main = html! {
        (visitor.breadcrumbs("deployments", None))
        div.head {
            div {
                h1 { (deployment.display_name) }
                (render_status(&visitor, &health))
                (render_facts(&visitor, &deployment))
            }
            (render_actions(&visitor, &deployment, &health, permissions, instances::describe_live_instances(&counts)))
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

fn render_actions(
    visitor: &Visitor,
    deployment: &Deployment,
    health: &DeploymentHealth,
    permissions: &Permissions,
    live: Option<String>,
) -> Markup {
    let url = visitor.resource_url("deployments", &visitor.id);
    let instances = &health.deployment.instances;
    let is_installed = instances.total == 0 || instances.absent < instances.total;
    let is_accepted = |workflow: &&Workflow| match workflow.name.as_str() {
        "heal" | "scale" if !is_installed => false,
        "uninstall" | "reinstall" if is_protected(deployment) => false,
        _ => workflow.is_available,
    };
    let offered = deployment.workflows.iter().filter(is_accepted);
    let mut workflows = Vec::from_iter(offered.map(|workflow| workflow.name.as_str()));
    // The Run form can queue a workflow, but every other request needs an idle deployment.
    let execution = health.deployment.execution.as_ref();
    let is_idle = execution.is_none_or(|execution| execution.ended_at.is_some());
    workflows.sort_unstable();
    let warning = format!(
        "The deployment, its executions, their logs and its working directory will be permanently deleted.{}",
        live.as_ref()
            .map(|live| format!(
                " It still has {live}. They will not be uninstalled, and the manager will forget them."
            ))
            .unwrap_or_default()
    );
    let may_resume = health.can_resume && permissions.allows(Permission::ExecutionCancel);
    html! { div.row.actions {
        @if let Some(failed) = health.deployment.last_change.as_ref().filter(|_| may_resume) {
            (resume_button(visitor, failed, true))
        }
        @if permissions.allows(Permission::ExecutionStart) {
            @if health.status == HealthStatus::NotInstalled && workflows.contains(&"install") {
                form method="post" action={(url) "/run"} data-once {
                    button.main name="workflow" value="install" { "Install" }
                }
            }
            details.drop name="menu" {
                summary.button { "Run workflow" }
                div.menu.end { @for name in workflows { a href={(url) "/run?workflow=" (encode(name))} { (name) } } }
            }
        }
        @if is_idle && permissions.allows(Permission::DeploymentUpdateCreate) {
            a.button href={(url) "/update"} { "Update" }
        }
        @if permissions.allows(Permission::DeploymentUpdate) { a.button href={(url) "/edit"} { "Edit" } }
        @if is_idle && permissions.allows(Permission::DeploymentDelete) && !is_protected(deployment) {
            @if live.is_none() { (delete_button(visitor, "deployments", &warning)) } @else {
                @let forced = force_delete(visitor, &warning);
                details.drop name="menu" {
                    summary.button { "More" }
                    div.menu.end {
                        @if permissions.allows(Permission::ExecutionStart) {
                            a href={(url) "/run?workflow=uninstall"} { "Uninstall" }
                        }
                        (forced.button())
                    }
                }
                (forced.dialog(visitor))
            }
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
