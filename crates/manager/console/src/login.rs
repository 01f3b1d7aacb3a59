//! Login and logout. A session is an API token, so it is valid on every node and can be revoked.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Extension, RawQuery, State};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use maud::{Markup, html};
use serde_json::json;

use crate::Console;
use crate::api::{Api, encode, forwarded_for, password_credentials};
use crate::form_data::FormData;
use crate::layout::RenderedPage;
use crate::live::document_response;
use crate::single_sign_on::ENTRY_PATH;
use crate::visitor::{COOKIE, HOME, TOKEN, is_same_origin, session};

/// Session lifetime, in the API's format and in seconds for the cookie.
const SESSION_LIFETIME: &str = "+10h";
pub(crate) const SESSION_SECONDS: u32 = 36_000;
/// The login page must also appear during a database outage, which it explains.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(2);
/// Size limit for the login form, which unauthenticated clients can submit.
const FORM_BYTES_MAX: usize = 16 << 10;

pub(crate) fn routes() -> Router<Console> {
    Router::new()
        .route(
            "/console/login",
            get(login_page)
                .post(log_in)
                .layer(DefaultBodyLimit::max(FORM_BYTES_MAX)),
        )
        .route("/console/logout", post(log_out))
}

/// Returns the URL to open after login. Only console paths are accepted, to prevent open redirects.
pub(crate) fn redirect_target(fields: &FormData) -> &str {
    Some(fields.get("to"))
        .filter(|to| to.starts_with("/console") && !to.contains(char::is_control))
        .unwrap_or(HOME)
}

pub(crate) fn query_fields(query: Option<String>) -> FormData {
    FormData(serde_urlencoded::from_str(&query.unwrap_or_default()).unwrap_or_default())
}

async fn has_single_sign_on(console: &Console) -> bool {
    let is_enabled = tokio::time::timeout(SETTINGS_TIMEOUT, console.oidc.is_enabled());
    let is_enabled = console.cluster.unless_database_is_down(is_enabled).await;
    matches!(is_enabled, Some(Ok(Ok(true))))
}

fn render_login_form(username: &str, to: &str, error: Option<&str>, has_single_sign_on: bool) -> Markup {
    html! {
        main.alone {
            h1 { "Conclave" }
            form.form method="post" action="/console/login" {
                input type="hidden" name="to" value=(to);
                div.field {
                    label for="username" { "Username" }
                    input #username name="username" value=(username) autocomplete="username" required autofocus;
                }
                div.field {
                    label for="password" { "Password" }
                    input #password name="password" type="password" autocomplete="current-password" required
                        aria-describedby="fault";
                }
                @if let Some(error) = error { p #fault .ill role="alert" { (error) } }
                button.main { "Log in" }
                // The content security policy would block the redirects of a form.
                @if has_single_sign_on {
                    a.button #sso href={(ENTRY_PATH) "?to=" (encode(to))} { "Log in with single sign-on" }
                }
            }
        }
    }
}

pub(crate) fn page(html: Markup) -> RenderedPage {
    RenderedPage {
        title: "Log in".to_owned(),
        html,
        departure: None,
        is_static: false,
        is_active: false,
    }
}

/// Explains an outage, during which nobody can log in to see the cluster page. The status API is public.
async fn render_outage(console: &Console) -> Markup {
    let status = console.cluster.status().await.ok();
    html! {
        @if let Some(status) = status.filter(|status| status.status == conclave_status::Health::Unavailable) {
            aside.outage.stack aria-label="Cluster status" {
                (crate::pages::render_cluster_status(&status))
                (crate::pages::render_causes(&status))
            }
        }
    }
}

async fn login_page(State(console): State<Console>, RawQuery(query): RawQuery) -> Response {
    let fields = query_fields(query);
    let (has_single_sign_on, outage) = tokio::join!(has_single_sign_on(&console), render_outage(&console));
    let form = render_login_form("", redirect_target(&fields), None, has_single_sign_on);
    document_response(StatusCode::OK, page(html! { (form) (outage) }))
}

async fn log_in(
    State(console): State<Console>,
    Extension(client_addr): Extension<SocketAddr>,
    headers: HeaderMap,
    fields: FormData,
) -> Response {
    let username = fields.get("username");
    let reject = async |status, reason: &str| {
        let has_single_sign_on = has_single_sign_on(&console).await;
        let form = render_login_form(username, redirect_target(&fields), Some(reason), has_single_sign_on);
        document_response(status, page(form))
    };
    if !is_same_origin(&headers) {
        return reject(StatusCode::FORBIDDEN, "Cross-site login rejected. Log in on this page.").await;
    }
    let credentials = match password_credentials(username, fields.get("password")) {
        Ok(credentials) => credentials,
        Err(error) => return reject(error.status, &error.message).await,
    };
    let api = Api {
        rest: console.rest.clone(),
        client_addr,
        credentials,
        tenant: None,
        forwarded_for: forwarded_for(&headers),
    };
    let body = json!({"description": conclave_store::CONSOLE_SESSION, "expiration_date": SESSION_LIFETIME});
    match api
        .send::<conclave_model::Token>((Method::POST, "/tokens".into(), body))
        .await
    {
        Ok(token) => {
            let cookie = session_cookie(&token.value, SESSION_SECONDS);
            ([(header::SET_COOKIE, cookie)], Redirect::to(redirect_target(&fields))).into_response()
        }
        Err(error) if error.status == StatusCode::SERVICE_UNAVAILABLE => {
            let form = render_login_form(username, redirect_target(&fields), Some(&error.message), false);
            document_response(error.status, page(html! { (form) (render_outage(&console).await) }))
        }
        Err(error) => reject(error.status, &error.message).await,
    }
}

pub(crate) fn session_cookie(value: &str, seconds: u32) -> String {
    format!("{COOKIE}={value}; Path=/console; Max-Age={seconds}; HttpOnly; Secure; SameSite=Strict")
}

/// Deletes the session's token, which ends the session on every node.
async fn log_out(
    State(console): State<Console>,
    Extension(client_addr): Extension<SocketAddr>,
    headers: HeaderMap,
) -> Response {
    if let Some(token) = session(&headers)
        && let Ok(credentials) = HeaderValue::from_str(token)
    {
        let id = token.split('-').nth(1).unwrap_or_default();
        let api = Api {
            rest: console.rest,
            client_addr,
            credentials: (TOKEN, credentials),
            tenant: None,
            forwarded_for: forwarded_for(&headers),
        };
        let has_ended = |status| [StatusCode::UNAUTHORIZED, StatusCode::NOT_FOUND].contains(&status);
        if let Err(error) = api.execute((Method::DELETE, format!("/tokens/{id}"), json!({}))).await
            && !has_ended(error.status)
        {
            let message = format!("You are still logged in, because your session could not be ended: {error}");
            return (error.status, message).into_response();
        }
    }
    (
        [(header::SET_COOKIE, session_cookie("", 0))],
        Redirect::to("/console/login"),
    )
        .into_response()
}
