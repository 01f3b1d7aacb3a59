//! How does another machine become a node?

use std::sync::Arc;

use axum::response::Response;
use http::{Method, StatusCode};
use maud::{Markup, html};
use serde_json::json;

use super::overview::copy;
use crate::api::{Refused, encode, text};
use crate::frame::{Page, Tab};
use crate::live::told;
use crate::marks::Mark;
use crate::sent::Sent;
use crate::visitor::Visitor;

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, Refused> {
    Ok(shown(&visitor, &form(&Sent::default(), None)))
}

fn shown(visitor: &Visitor, content: &Markup) -> Page {
    let main = html! {
        p.crumb { a.plain href=(visitor.at("/cluster")) { "Cluster" } }
        div.head { div { h1 { "Invite a node" } p.dim { "Its machine has Conclave installed, with its name and address in node.yaml." } } }
        (content)
    };
    Page::new("Invite a node", Tab::Cluster, main)
}

fn form(sent: &Sent, refused: Option<&Refused>) -> Markup {
    html! {
        form.form method="post" {
            @if let Some(refused) = refused { p.say role="alert" { (Mark::Ill.silent()) span { (refused) } } }
            @for (name, words) in [("name", "Name"), ("address", "Address")] {
                div.field { label for=(name) { (words) } input id=(name) name=(name) value=(sent.get(name)) required autocomplete="off"; }
            }
            div.row { button.main { "Invite" } }
        }
    }
}

/// Shows the command with which it joins.
pub(super) async fn take(visitor: Arc<Visitor>, sent: Sent) -> Response {
    let name = sent.get("name").trim();
    let wanted = json!({"node_name": name, "host_ip": sent.get("address").trim()});
    let invitation = match visitor
        .api
        .send(Method::PUT, &format!("/cluster/nodes/{}", encode(name)), &wanted)
        .await
    {
        Ok(invitation) => invitation,
        Err(refused) => return told(&visitor, refused.status, shown(&visitor, &form(&sent, Some(&refused)))).await,
    };
    let (token, peer) = (text(&invitation, "credentials"), text(&invitation["required"], "peer"));
    let content = html! {
        section.area.told role="status" {
            h2 { "Run this on " (name) ", then start its manager" }
            div.cmd { code.revealed { "CONCLAVE_JOIN_TOKEN=" (token) " conclave cluster join --peer " (peer) } (copy()) }
            p.dim.small { "It works once, and is hidden again in half a minute." }
        }
    };
    told(&visitor, StatusCode::OK, shown(&visitor, &content)).await
}
