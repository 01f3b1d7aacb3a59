//! The page that issues a token for `cfy`. Users of single sign-on have no password to give it.

use std::sync::Arc;

use axum::extract::OriginalUri;
use axum::response::Response;
use conclave_model::Token;
use conclave_model::shell_quote;
use http::uri::Authority;
use http::{HeaderMap, Method, StatusCode, header};
use maud::{Markup, html};
use serde_json::json;

use crate::api::ApiError;
use crate::components::{alert, copy_button};
use crate::formatting::render_time;
use crate::layout::{Page, Tab};
use crate::live::page_response;
use crate::visitor::Visitor;

pub(super) async fn page(_: Arc<Visitor>) -> Result<Page, ApiError> {
    Ok(render(&html! {}))
}

fn render(result: &Markup) -> Page {
    let main = html! {
        div.head { div {
            h1 { "Command line" }
            p.dim { "Download the CA certificate, and create a token with which " code { "cfy" } " acts as you." }
        } }
        div.stack {
            form.row method="post" {
                a.button href="/ca.pem" download { "Download CA certificate" }
                button.main { "Create token" }
            }
            (result)
        }
    };
    Page::new("Command line", Tab::Access, main)
}

/// Returns the command that connects `cfy` to the address that the browser has used.
fn command(address: Option<Authority>, token: &str, tenant: &str) -> String {
    let host = shell_quote(address.as_ref().map_or("ADDRESS", Authority::host));
    let port = address.and_then(|address| address.port_u16());
    let port = port.map(|port| format!(" --rest-port {port}")).unwrap_or_default();
    format!(
        "cfy profiles use {host} -T {token} -t {} --ssl -c \"$PWD/ca.pem\"{port}",
        shell_quote(tenant)
    )
}

pub(super) async fn submit(visitor: Arc<Visitor>, OriginalUri(uri): OriginalUri, headers: HeaderMap) -> Response {
    let request = (
        Method::POST,
        "/tokens".into(),
        json!({"description": "cfy", "expiration_date": "+7d"}),
    );
    let token: Token = match visitor.api.send(request).await {
        Ok(token) => token,
        Err(error) => return page_response(&visitor, error.status, render(&alert(Some(error.to_string())))).await,
    };
    let host_header = || headers.get(header::HOST)?.to_str().ok()?.parse().ok();
    let address = uri.authority().cloned().or_else(host_header);
    let result = html! {
        section.area.told role="status" {
            h2 { "Run this command in the directory where you keep ca.pem" }
            div.cmd { code.revealed { (command(address, &token.value, &visitor.tenant)) } (copy_button()) }
            p.dim.small {
                "It will be hidden after 30 seconds."
                @if let Some(expiry) = token.expiration_date { " Expires: " (render_time(expiry.0)) }
            }
        }
    };
    page_response(&visitor, StatusCode::OK, render(&result)).await
}
