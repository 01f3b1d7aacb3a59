//! What buttons do. Each answers with the page where one sees what comes of it.

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use http::Method;
use maud::{Markup, html};
use serde_json::{Value, json};

use crate::api::{Refused, encode};
use crate::live::refusal;
use crate::sent::Sent;
use crate::visitor::Visitor;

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

/// A button that says what is lost before it does it. What it sends goes to the page that it is on.
pub(super) fn sure(words: &str, action: &str, of: &str, lost: &str) -> Markup {
    let id = format!("sure-{}-{}", encode(action), encode(of));
    html! {
        button.danger type="button" popovertarget=(id) { (words) }
        form.sure id=(id) popover method="post" {
            p { (lost) }
            input type="hidden" name="of" value=(of);
            div.row {
                button.main.danger name="action" value=(action) { (words) }
                button type="button" popovertarget=(id) popovertargetaction="hide" { "Keep it" }
            }
        }
    }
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

/// Lets another node lead.
pub(super) async fn make_active(visitor: Arc<Visitor>, sent: Sent) -> Response {
    let wanted = json!({"config": {"master": sent.get("node")}});
    let done = visitor.api.send(Method::PATCH, "/cluster", &wanted).await;
    then(&visitor, done, |_| visitor.at("/cluster")).await
}

/// The archive of a snapshot.
pub(super) async fn download(visitor: Arc<Visitor>) -> Response {
    match visitor
        .api
        .download(&format!("/snapshots/{}/archive", encode(&visitor.id)))
        .await
    {
        Ok(answer) => answer,
        Err(refused) => refusal(&visitor, &refused).await,
    }
}
