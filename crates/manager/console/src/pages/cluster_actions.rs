//! The buttons of the cluster page, and their handler.

use std::sync::Arc;

use axum::response::Response;
use http::{Method, StatusCode};
use maud::{Markup, html};
use serde_json::json;

use super::actions::{confirm_button, redirect_or_error};
use crate::api::{ApiError, ApiRequest, resource_path};
use crate::components::copy_button;
use crate::form_data::FormData;
use crate::visitor::Visitor;

fn request(action: &str, node: &str) -> Option<ApiRequest> {
    let node_path = resource_path("cluster/nodes", node);
    let (method, path) = match action {
        "Make active" => return Some((Method::PATCH, "/cluster".into(), json!({"master": node}))),
        "Remove" => (Method::DELETE, node_path),
        "Drain" => (Method::PUT, node_path + "/drain"),
        "Undrain" => (Method::DELETE, node_path + "/drain"),
        "Rolling restart" => (Method::POST, "/cluster/restart".into()),
        "Enter maintenance mode" => (Method::POST, "/maintenance/activate".into()),
        "End maintenance mode" => (Method::POST, "/maintenance/deactivate".into()),
        _ => return None,
    };
    Some((method, path, json!({})))
}

pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    let result = match request(fields.get("action"), fields.get("of")) {
        Some(request) => visitor.api.execute(request).await,
        None => Err(ApiError::new(StatusCode::BAD_REQUEST, "Unknown action.")),
    };
    redirect_or_error(&visitor, result.map(|()| visitor.page_url("/cluster"))).await
}

/// Renders a button with a dialog that explains the action and shows the equivalent command.
fn dialog_button(id: &str, action: &str, node: &str, explanation: &Markup, command: &str) -> Markup {
    html! {
        button type="button" popovertarget=(id) { (action) }
        form.sure id=(id) popover method="post" data-stay {
            h2 { (action) @if !node.is_empty() { ": " (node) } }
            (explanation)
            input type="hidden" name="of" value=(node);
            div.cmd { code { (command) } (copy_button()) }
            div.row {
                button.main name="action" value=(action) { (action) }
                button type="button" popovertarget=(id) popovertargetaction="hide" { "Cancel" }
            }
        }
    }
}

/// The script highlights the current step.
pub(super) fn switchover_button(node: &str, last: Option<&str>) -> Markup {
    let explanation = html! {
        p {
            "Writes will pause briefly" @if let Some(last) = last { " (last switchover: " (last) ")" }
            ". No data is lost, and running executions continue."
        }
        ol.steps {
            li { "Stop writes and wait for " (node) " to catch up" }
            li { "Promote " (node) " to primary and reconnect the standbys" }
        }
    };
    dialog_button(
        &format!("active-{node}"),
        "Make active",
        node,
        &explanation,
        &format!("conclave cluster set-active {node}"),
    )
}

pub(super) fn drain_button(node: &str, is_drained: bool) -> Markup {
    let (action, explanation) = match is_drained {
        true => ("Undrain", "The node will take work again."),
        false => (
            "Drain",
            "The node will hand over its roles and executions, and take no new work. \
             It can be stopped once it has no operations left.",
        ),
    };
    let command = action.to_lowercase();
    dialog_button(
        &format!("{command}-{node}"),
        action,
        node,
        &html! { p { (explanation) } },
        &format!("conclave cluster {command} {node}"),
    )
}

pub(super) fn restart_button() -> Markup {
    let explanation = html! {
        p {
            "The nodes will restart one at a time, with the active node last. "
            "Writes will pause briefly, and executions continue."
        }
    };
    dialog_button(
        "restart",
        "Rolling restart",
        "",
        &explanation,
        "conclave cluster restart --rolling",
    )
}

pub(super) fn maintenance_button(is_active: bool) -> Markup {
    let (action, explanation, command) = match is_active {
        true => (
            "End maintenance mode",
            "The manager will accept all requests again.",
            "deactivate",
        ),
        false => (
            "Enter maintenance mode",
            "No workflows will start. Once the running executions have ended, the manager will reject most requests.",
            "activate",
        ),
    };
    dialog_button(
        &format!("maintenance-{command}"),
        action,
        "",
        &html! { p { (explanation) } },
        &format!("cfy maintenance-mode {command}"),
    )
}

pub(super) fn remove_node_button(visitor: &Visitor, node: &str) -> Markup {
    let warning =
        "The node's manager will stop, and the cluster will lose one replica. It can rejoin only as a new node.";
    confirm_button(
        visitor,
        "Remove",
        node,
        node,
        warning,
        request("Remove", node).unwrap_or_default(),
    )
}
