//! What buttons do. Each answers with the page where one sees what comes of it.

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use http::Method;
use maud::{Markup, html};
use serde_json::{Value, json};

use super::commands::{Request, commands};
use crate::api::{Refused, encode};
use crate::live::refusal;
use crate::sent::Sent;
use crate::visitor::Visitor;
use crate::words::sentence;

/// Leads to a page, or says why it was not done.
pub(super) async fn then(
    visitor: &Visitor,
    done: Result<Value, Refused>,
    page: impl FnOnce(&Value) -> String,
) -> Response {
    match done {
        Ok(answer) => Redirect::to(&page(&answer)).into_response(),
        Err(refused) => refusal(visitor, &refused).await,
    }
}

/// A button that says what is lost, and asks for its name. What it sends goes to the page that it is on.
pub(super) fn sure(visitor: &Visitor, words: &str, of: &str, name: &str, lost: &str, request: Request) -> Markup {
    let id = format!("sure-{}-{}", encode(words), encode(of));
    html! {
        button.danger type="button" popovertarget=(id) { (words) }
        form.sure id=(id) popover method="post" {
            h2 { (words) " " (name) "?" }
            p { (sentence(lost)) }
            input type="hidden" name="of" value=(of);
            label.field { "Type its name" input required autofocus autocomplete="off" pattern=(name.escape_unicode()); }
            div.row {
                button.main.danger name="action" value=(words) { (words) }
                button type="button" popovertarget=(id) popovertargetaction="hide" { "Leave it" }
            }
            (commands(visitor, &[request]))
        }
    }
}

/// The button for [`delete`].
pub(super) fn deletion(visitor: &Visitor, kind: &str, lost: &str) -> Markup {
    let request = (Method::DELETE, format!("/{kind}/{}", encode(&visitor.id)), Value::Null);
    sure(visitor, "Delete", "", &visitor.id, lost, request)
}

/// Cancels or resumes an execution.
pub(super) async fn act(visitor: Arc<Visitor>, sent: Sent) -> Response {
    let path = format!("/executions/{}", encode(&visitor.id));
    let wanted = json!({"action": sent.get("action")});
    let done = visitor.api.send(Method::POST, &path, &wanted).await;
    then(&visitor, done, |_| visitor.of("executions", &visitor.id)).await
}

/// Deletes the blueprint or deployment of the page.
pub(super) async fn delete(visitor: Arc<Visitor>, kind: &str) -> Response {
    let path = format!("/{kind}/{}", encode(&visitor.id));
    let done = visitor.api.send(Method::DELETE, &path, &json!({})).await;
    then(&visitor, done, |_| visitor.at(&format!("/{kind}"))).await
}

fn node_removal(node: &str) -> Request {
    (Method::DELETE, format!("/cluster/nodes/{}", encode(node)), json!({}))
}

/// The button that takes a node out of the cluster.
pub(super) fn removal(visitor: &Visitor, node: &str) -> Markup {
    let lost =
        "Its manager stops, and the cluster has one copy less of everything. It can come back only as a new node.";
    sure(visitor, "Remove", node, node, lost, node_removal(node))
}

/// Removes a node, or lets it lead.
pub(super) async fn change_cluster(visitor: Arc<Visitor>, sent: Sent) -> Response {
    let (method, path, body) = match sent.given("of") {
        Some(node) => node_removal(node),
        None => (Method::PATCH, "/cluster".into(), json!({"master": sent.get("node")})),
    };
    let done = visitor.api.send(method, &path, &body).await;
    then(&visitor, done, |_| visitor.at("/cluster")).await
}

/// The archive of a snapshot or a log bundle.
pub(super) async fn download(visitor: Arc<Visitor>, kind: &str) -> Response {
    match visitor
        .api
        .download(&format!("/{kind}/{}/archive", encode(&visitor.id)))
        .await
    {
        Ok(answer) => answer,
        Err(refused) => refusal(&visitor, &refused).await,
    }
}
