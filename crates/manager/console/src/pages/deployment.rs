//! The deployment page: status, topology, executions, logs, inputs and outputs.

use std::sync::Arc;

use conclave_runtime::clock;
use jiff::Timestamp;
use maud::{Markup, html};
use serde_json::Value;

use super::actions::delete_button;
use super::overview::display_name;
use super::{executions, instances, log, run};
use crate::api::{ApiError, encode, items, text};
use crate::formatting::{ago, capitalize, parse_time, summarize_error};
use crate::layout::{Page, Tab};
use crate::status_icons::{StatusIcon, deployment_status};
use crate::visitor::Visitor;

const VIEWS: [(&str, &str); 4] = [
    ("", "Topology"),
    ("executions", "Executions"),
    ("log", "Logs"),
    ("values", "Inputs and outputs"),
];

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let path = format!("/deployments/{}", encode(&visitor.id));
    let (deployment, permissions) = tokio::join!(visitor.api.get(&path, &[]), visitor.permissions());
    let (deployment, permissions) = (deployment?, permissions?);
    let latest = text(&deployment, "latest_execution");
    let latest = match latest {
        "" => Value::Null,
        id => visitor.api.get(&format!("/executions/{id}"), &[]).await?,
    };
    let selected = visitor.param("show");
    let view = match selected {
        "executions" => render_executions(&visitor).await?,
        "log" => log::section(&visitor, &[("deployment_id", &visitor.id)]).await?,
        "values" => render_inputs_and_outputs(&visitor, &deployment).await?,
        _ => instances::view(&visitor, &deployment).await?,
    };
    let page_url = visitor.resource_url("deployments", &visitor.id);
    let main = html! {
        p.crumb { a.plain href=(visitor.page_url("/deployments")) { "Deployments" } }
        div.head {
            div { h1 { (display_name(&deployment)) } (render_status_line(&visitor, &deployment, &latest, clock::now())) }
            div.row {
                @if permissions.allows("execution_start") { (render_workflow_menu(&page_url, &deployment)) }
                @if permissions.allows("deployment_update_create") {
                    a.button href={(visitor.page_url("/deployment-updates")) "?new=Update&deployment_id=" (encode(&visitor.id))} { "Update" }
                }
                @if permissions.allows("deployment_delete") && text(&deployment, "installation_status") == "active" {
                    button disabled { "Delete (uninstall first)" }
                } @else if permissions.allows("deployment_delete") {
                    (delete_button(&visitor, "deployments", "The deployment, its executions and their logs will be permanently deleted."))
                }
            }
        }
        nav.tabs aria-label=(display_name(&deployment)) {
            @for (view, caption) in VIEWS {
                a href={(page_url) "?show=" (view)} aria-current=[(view == selected).then_some("page")] { (caption) }
            }
        }
        (view)
    };
    Ok(Page::new(display_name(&deployment), Tab::Deployments, main)
        .with_activity(deployment_status(&deployment).0 == StatusIcon::InProgress))
}

/// Renders the deployment's status line.
fn render_status_line(visitor: &Visitor, deployment: &Value, latest: &Value, now: Timestamp) -> Markup {
    let (icon, caption) = deployment_status(deployment);
    let address = visitor.resource_url("executions", text(latest, "id"));
    let workflow = text(latest, "workflow_id");
    let ended = parse_time(&latest["ended_at"])
        .map(|at| ago(at, now))
        .unwrap_or_default();
    html! {
        p.say {
            (icon.decorative())
            span {
                @match icon {
                    StatusIcon::Failed => { a href=(address) { (workflow) } " failed " (ended) ": " (summarize_error(text(latest, "error"))) },
                    StatusIcon::InProgress => { a href=(address) { (workflow) } " is in progress." },
                    _ => { (capitalize(caption)) "." },
                }
            }
        }
    }
}

/// Renders the workflow menu, and an Install button if the deployment is not installed.
fn render_workflow_menu(page_url: &str, deployment: &Value) -> Markup {
    let names: Vec<&str> = run::workflows(deployment)
        .iter()
        .map(|workflow| text(workflow, "name"))
        .collect();
    let is_installed = text(deployment, "installation_status") == "active";
    let next = if is_installed { "" } else { "install" };
    html! {
        @if names.contains(&next) {
            form method="post" action={(page_url) "/run"} data-once { button.main name="workflow" value=(next) { "Install" } }
        }
        details.drop name="menu" {
            summary.button { "Run workflow" }
            div.menu.end { @for name in &names { a href={(page_url) "/run?workflow=" (encode(name))} { (name) } } }
        }
    }
}

async fn render_executions(visitor: &Visitor) -> Result<Markup, ApiError> {
    let query = [
        ("deployment_id", visitor.id.as_str()),
        ("_sort", "-created_at"),
        ("_size", "100"),
    ];
    let response = visitor.api.get("/executions", &query).await?;
    Ok(executions::table(visitor, items(&response), clock::now()))
}

async fn render_inputs_and_outputs(visitor: &Visitor, deployment: &Value) -> Result<Markup, ApiError> {
    let path = format!("/deployments/{}", encode(&visitor.id));
    let (outputs, capabilities) = (format!("{path}/outputs"), format!("{path}/capabilities"));
    let (outputs, capabilities) = tokio::join!(visitor.api.get(&outputs, &[]), visitor.api.get(&capabilities, &[]));
    // If evaluation fails, that section shows the error and the other sections are still shown.
    let evaluated = |response: &Result<Value, ApiError>, name: &str| match response {
        Ok(response) => render_pairs(&response[name], "None."),
        Err(error) => html! { p.ill { (error.message) } },
    };
    Ok(html! {
        div.two {
            section { h2 { "Inputs" } (render_pairs(&deployment["inputs"], "No inputs.")) }
            section { h2 { "Outputs" } (evaluated(&outputs, "outputs")) }
            section { h2 { "Capabilities" } (evaluated(&capabilities, "capabilities")) }
        }
    })
}

/// Renders a JSON object as a list of names and values, or `empty_text` if it has no entries.
pub(super) fn render_pairs(object: &Value, empty_text: &str) -> Markup {
    let object = object.as_object().filter(|object| !object.is_empty());
    html! {
        @if let Some(object) = object {
            dl.pairs {
                @for (name, value) in object {
                    dt { (name) }
                    dd { @match value { Value::String(text) => (text), other => code { (other) } } }
                }
            }
        } @else { p.dim { (empty_text) } }
    }
}
