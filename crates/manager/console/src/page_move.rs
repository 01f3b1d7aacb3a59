//! Lets a page take its session to another node, to which the browser does not send the session cookie.
//!
//! Each page has a pass: its session token, encrypted with a cluster-wide key and bound to the origin of its node. When
//! that node fails, the page posts the pass to another one, which sets its own cookie. A pass ends with its session.

use axum::Router;
use axum::extract::State;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use conclave_net::EncryptionKey;
use conclave_status::{ClusterStatus, NodeStatus};
use conclave_types::Credential;
use http::{HeaderMap, StatusCode, header};
use maud::html;

use crate::form_data::FormData;
use crate::live::document_response;
use crate::login::{SESSION_SECONDS, page, redirect_target, session_cookie};
use crate::visitor::{Visitor, login_url};
use crate::{Console, WriteAvailability};

/// Issues and verifies passes. Every node has the same key.
#[derive(Clone)]
pub(crate) struct Passes(pub(crate) EncryptionKey);

impl Passes {
    fn issue(&self, token: &[u8], origin: &str) -> Option<String> {
        let sealed = self.0.seal(token, origin.as_bytes()).ok()?;
        Some(URL_SAFE_NO_PAD.encode(sealed))
    }

    /// Returns the session token. The origin keeps another site from logging a visitor in to its own account.
    fn verify(&self, pass: &str, origin: &[u8]) -> Option<String> {
        let sealed = URL_SAFE_NO_PAD.decode(pass).ok()?;
        String::from_utf8(self.0.open(&sealed, origin).ok()?).ok()
    }
}

/// What a page needs in order to move.
pub(crate) struct Departure {
    /// The origin of this node. A page with another origin is behind a virtual IP or a load balancer.
    pub(crate) home: String,
    /// The origins of the other nodes, separated by spaces.
    pub(crate) others: String,
    pub(crate) pass: Credential,
}

impl Departure {
    pub(crate) fn new(visitor: &Visitor, cluster: &ClusterStatus) -> Option<Self> {
        let home = origin(cluster.node(&cluster.answered_by)?);
        let others = cluster.nodes.iter().map(origin).filter(|other| *other != home);
        Some(Self {
            pass: visitor
                .console
                .passes
                .issue(visitor.api.credentials.1.as_bytes(), &home)?
                .into(),
            others: Vec::from_iter(others).join(" "),
            home,
        })
    }
}

fn origin(node: &NodeStatus) -> String {
    let address = node.address.to_lowercase();
    match node.ports.rest {
        443 => format!("https://{}", conclave_net::url_host(&address)),
        port => format!("https://{}", conclave_net::host_port(&address, port)),
    }
}

pub(crate) fn routes() -> Router<Console> {
    Router::new()
        .route("/console/ready", get(ready))
        .route("/console/arrive", post(arrive))
}

/// Tells a page of any node whether this one has a quorum. A proxy never responds with these two statuses.
async fn ready(State(console): State<Console>) -> Response {
    let status = match *console.write_availability.borrow() {
        WriteAvailability::NoQuorum => StatusCode::CONFLICT,
        _ => StatusCode::NO_CONTENT,
    };
    (status, [(header::ACCESS_CONTROL_ALLOW_ORIGIN, "*")]).into_response()
}

/// Sets the session cookie, and hands the user's typed values to the script. This needs no database.
async fn arrive(State(console): State<Console>, headers: HeaderMap, fields: FormData) -> Response {
    let target = redirect_target(&fields);
    let origin = headers.get(header::ORIGIN);
    let Some(token) = origin.and_then(|origin| console.passes.verify(fields.get("pass"), origin.as_bytes())) else {
        return Redirect::to(&login_url(target)).into_response();
    };
    let status = console.cluster.status_or_stale().await;
    let node = status.as_ref().map_or("another node", |status| &status.answered_by);
    let notice = format!("Connected to {node}, because the previous node became unavailable.");
    let content = html! { main.alone {
        h1 { "Conclave" }
        a #arrival href=(target) data-draft=(fields.get("draft")) data-notice=(notice) { "Continue on " (node) }
    } };
    let cookie = [(header::SET_COOKIE, session_cookie(&token, SESSION_SECONDS))];
    (cookie, document_response(StatusCode::OK, page(content))).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_is_bound_to_its_cluster_and_its_origin() {
        let passes = |key| Passes(EncryptionKey::from_bytes(&[key; 32]).unwrap());
        let pass = passes(7).issue(b"ctok-a-b", "https://node1").unwrap();
        assert_eq!(passes(7).verify(&pass, b"https://node1").as_deref(), Some("ctok-a-b"));
        assert_eq!(passes(7).verify(&pass, b"https://other.example"), None);
        assert_eq!(passes(8).verify(&pass, b"https://node1"), None);
        assert_eq!(passes(7).verify("ctok-a-b", b"https://node1"), None);
    }
}
