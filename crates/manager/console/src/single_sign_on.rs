//! The pages of a login through the identity provider (docs/security/single-sign-on.md).

use std::net::SocketAddr;

use axum::Router;
use axum::extract::{Extension, RawQuery, State};
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use axum::routing::get;
use conclave_auth::{CALLBACK_PATH, OidcError};
use conclave_runtime::clock;
use http::{HeaderMap, StatusCode, header};
use jiff::SignedDuration;
use maud::html;

use crate::Console;
use crate::api::encode;
use crate::form_data::FormData;
use crate::formatting::{capitalize, truncate};
use crate::live::document_response;
use crate::login::{SESSION_SECONDS, page, query_fields, redirect_target, session_cookie};
use crate::pending_login::Pending;
use crate::visitor::{HOME, login_url};

/// The target of the login page's link.
pub(crate) const ENTRY_PATH: &str = "/console/oidc";
const START_PATH: &str = "/console/oidc/start";
/// A cookie holds at most 4 kB.
const MAX_TARGET_BYTES: usize = 1000;

pub(crate) fn routes() -> Router<Console> {
    Router::new()
        .route(ENTRY_PATH, get(enter))
        .route(START_PATH, get(start))
        .route(CALLBACK_PATH, get(callback))
}

fn target(fields: &FormData) -> &str {
    Some(redirect_target(fields))
        .filter(|to| to.len() <= MAX_TARGET_BYTES)
        .unwrap_or(HOME)
}

/// Sends the browser to the public URL, because the provider will send it back there and the cookie must be its.
async fn enter(State(console): State<Console>, RawQuery(query): RawQuery) -> Response {
    let fields = query_fields(query);
    let to = target(&fields);
    match console.oidc.settings().await {
        Ok(settings) => Redirect::to(&format!("{}{START_PATH}?to={}", settings.public_url, encode(to))).into_response(),
        Err(error) => error_page(&error, to),
    }
}

async fn start(State(console): State<Console>, headers: HeaderMap, RawQuery(query): RawQuery) -> Response {
    let fields = query_fields(query);
    let to = target(&fields);
    let begin = async {
        let (url, login) = console.oidc.begin().await?;
        let cookies = console.pending_logins.store(&headers, login, to, clock::now());
        let cookies = cookies.map_err(|error| OidcError::Settings(error.to_string()))?;
        let cookies = AppendHeaders(cookies.into_iter().map(|cookie| (header::SET_COOKIE, cookie)));
        Ok((cookies, [(header::CACHE_CONTROL, "no-store")], Redirect::to(&url)).into_response())
    };
    begin.await.unwrap_or_else(|error| error_page(&error, to))
}

async fn callback(
    State(console): State<Console>,
    Extension(client_addr): Extension<SocketAddr>,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
) -> Response {
    let fields = query_fields(query);
    let Some(pending) = console.pending_logins.find(&headers, fields.get("state"), clock::now()) else {
        let reason = "this login has already finished or expired, or it began in another browser";
        return failure_page(StatusCode::BAD_REQUEST, reason, HOME);
    };
    let response = finish(&console, &pending, &fields, client_addr).await;
    (AppendHeaders([(header::SET_COOKIE, pending.removal())]), response).into_response()
}

async fn finish(console: &Console, pending: &Pending, fields: &FormData, client_addr: SocketAddr) -> Response {
    let to = &pending.to;
    if !fields.get("error").is_empty() {
        let details = format!("{} {}", fields.get("error"), fields.get("error_description"));
        let reason = format!(
            "the login was cancelled or denied at the provider ({})",
            truncate(details.trim(), 300)
        );
        return error_page(&OidcError::Refused(reason), to);
    }
    let lifetime = SignedDuration::from_secs(SESSION_SECONDS.into());
    let token = match console
        .oidc
        .finish(&pending.login, fields.get("code"), lifetime, client_addr.ip())
        .await
    {
        Ok(token) => token,
        Err(error) => return error_page(&error, to),
    };
    // After a redirect that began on another site, the browser would not send the new cookie.
    // This page navigates itself.
    let onward = html! { main.alone { h1 { "Logged in" } p { a href=(to) { "Continue" } } } };
    let headers = AppendHeaders([
        (header::SET_COOKIE, session_cookie(&token.value(), SESSION_SECONDS)),
        (header::REFRESH, format!("0; url={to}")),
    ]);
    (headers, document_response(StatusCode::OK, page(onward))).into_response()
}

/// Explains a failure. The visitor is anonymous, so the details of an outage go only to the log.
fn error_page(error: &OidcError, to: &str) -> Response {
    let unavailable = |reason: &str| {
        tracing::warn!(%error, "a single sign-on failed");
        (StatusCode::SERVICE_UNAVAILABLE, reason.to_owned())
    };
    let (status, reason) = match error {
        OidcError::NotConfigured => (StatusCode::NOT_FOUND, error.to_string()),
        OidcError::Refused(reason) => {
            tracing::info!(reason, "a single sign-on was refused");
            (StatusCode::FORBIDDEN, reason.clone())
        }
        OidcError::Unavailable(_) => unavailable("the identity provider is unavailable. Try again, or use a password"),
        _ => unavailable("the manager cannot log you in now. Try again; its log has the cause"),
    };
    failure_page(status, &reason, &login_url(to))
}

fn failure_page(status: StatusCode, reason: &str, onward: &str) -> Response {
    let content = html! {
        main.alone {
            h1 { "Login failed" }
            div.form {
                p #fault .ill role="alert" { (crate::components::render_with_code(&capitalize(reason))) "." }
                a.button href=(onward) { "Continue" }
            }
        }
    };
    document_response(status, page(content))
}
