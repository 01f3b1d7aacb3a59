//! Handlers for action buttons. Each redirects to the page that shows the result.

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use http::Method;
use maud::{Markup, html};
use serde_json::{Value, json};

use super::commands::{ApiRequest, render_commands};
use crate::api::{ApiError, encode};
use crate::form_data::FormData;
use crate::formatting::capitalize;
use crate::live::error_response;
use crate::visitor::Visitor;

/// Redirects to the URL that `page` returns if the request succeeded, and shows an error page otherwise.
pub(super) async fn redirect_or_error(
    visitor: &Visitor,
    result: Result<Value, ApiError>,
    page: impl FnOnce(&Value) -> String,
) -> Response {
    match result {
        Ok(response) => Redirect::to(&page(&response)).into_response(),
        Err(error) => error_response(visitor, &error).await,
    }
}

/// Renders a button for a destructive action. Its dialog shows `warning`, requires the user to type `name`, and posts
/// to the current page.
pub(super) fn confirm_button(
    visitor: &Visitor,
    caption: &str,
    target: &str,
    name: &str,
    warning: &str,
    request: ApiRequest,
) -> Markup {
    let id = format!("sure-{}-{}", encode(caption), encode(target));
    html! {
        button.danger type="button" popovertarget=(id) { (caption) }
        form.sure id=(id) popover method="post" {
            h2 { (caption) " " (name) "?" }
            p { (capitalize(warning)) }
            input type="hidden" name="of" value=(target);
            label.field { "Type " (name) " to confirm" input required autofocus autocomplete="off" pattern=(name.escape_unicode()); }
            div.row {
                button.main.danger name="action" value=(caption) { (caption) }
                button type="button" popovertarget=(id) popovertargetaction="hide" { "Cancel" }
            }
            (render_commands(visitor, &[request]))
        }
    }
}

/// Renders the button for [`delete`].
pub(super) fn delete_button(visitor: &Visitor, kind: &str, warning: &str) -> Markup {
    let request = (Method::DELETE, format!("/{kind}/{}", encode(&visitor.id)), Value::Null);
    confirm_button(visitor, "Delete", "", &visitor.id, warning, request)
}

/// Cancels or resumes an execution.
pub(super) async fn execution_action(visitor: Arc<Visitor>, fields: FormData) -> Response {
    let path = format!("/executions/{}", encode(&visitor.id));
    let body = json!({"action": fields.get("action")});
    let result = visitor.api.send(Method::POST, &path, &body).await;
    redirect_or_error(&visitor, result, |_| visitor.resource_url("executions", &visitor.id)).await
}

/// Deletes the blueprint or deployment that the page shows.
pub(super) async fn delete(visitor: Arc<Visitor>, kind: &str) -> Response {
    let path = format!("/{kind}/{}", encode(&visitor.id));
    let result = visitor.api.send(Method::DELETE, &path, &json!({})).await;
    redirect_or_error(&visitor, result, |_| visitor.page_url(&format!("/{kind}"))).await
}

fn remove_node_request(node: &str) -> ApiRequest {
    (Method::DELETE, format!("/cluster/nodes/{}", encode(node)), json!({}))
}

/// Renders the button that removes a node from the cluster.
pub(super) fn remove_node_button(visitor: &Visitor, node: &str) -> Markup {
    let warning =
        "The node's manager will stop, and the cluster will lose one replica. It can rejoin only as a new node.";
    confirm_button(visitor, "Remove", node, node, warning, remove_node_request(node))
}

/// Removes a node or makes it the active node.
pub(super) async fn change_cluster(visitor: Arc<Visitor>, fields: FormData) -> Response {
    let (method, path, body) = match fields.get_optional("of") {
        Some(node) => remove_node_request(node),
        None => (Method::PATCH, "/cluster".into(), json!({"master": fields.get("node")})),
    };
    let result = visitor.api.send(method, &path, &body).await;
    redirect_or_error(&visitor, result, |_| visitor.page_url("/cluster")).await
}

/// Downloads the archive of a snapshot or log bundle.
pub(super) async fn download(visitor: Arc<Visitor>, kind: &str) -> Response {
    match visitor
        .api
        .download(&format!("/{kind}/{}/archive", encode(&visitor.id)))
        .await
    {
        Ok(response) => response,
        Err(error) => error_response(&visitor, &error).await,
    }
}
