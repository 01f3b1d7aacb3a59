//! Login and logout. A session is an API token, so it is valid on every node and can be revoked.

use std::net::SocketAddr;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Extension, RawQuery, State};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use base64::Engine;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use maud::{Markup, html};
use serde_json::json;

use crate::Console;
use crate::api::{Api, forwarded_for};
use crate::form_data::FormData;
use crate::layout::RenderedPage;
use crate::live::document_response;
use crate::visitor::{COOKIE, HOME, TOKEN, is_same_origin, session};

/// Session lifetime, in the API's format and in seconds for the cookie.
const LIFETIME: (&str, u32) = ("+10h", 36_000);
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
fn redirect_target(fields: &FormData) -> &str {
    Some(fields.get("to"))
        .filter(|to| to.starts_with("/console"))
        .unwrap_or(HOME)
}

fn render_login_form(username: &str, to: &str, error: Option<&str>) -> Markup {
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
                    input #password name="password" type="password" autocomplete="current-password" required aria-describedby="fault";
                }
                @if let Some(error) = error { p #fault .ill role="alert" { (error) } }
                button.main { "Log in" }
            }
        }
    }
}

fn page(html: Markup) -> RenderedPage {
    RenderedPage {
        title: "Log in".to_owned(),
        html,
        nodes: Vec::new(),
        is_static: false,
        is_active: false,
    }
}

/// Explains an outage, during which nobody can log in to see the cluster page. The status API is public.
async fn render_outage(console: &Console) -> Markup {
    let status = console.cluster.status_or_stale().await;
    html! {
        @if let Some(status) = status.filter(|status| status.status == conclave_status::Health::Unavailable) {
            aside.outage.stack aria-label="Cluster status" { (crate::pages::render_cluster_status(&status)) (crate::pages::render_causes(&status)) }
        }
    }
}

async fn login_page(State(console): State<Console>, RawQuery(query): RawQuery) -> Response {
    let fields = FormData(serde_urlencoded::from_str(&query.unwrap_or_default()).unwrap_or_default());
    document_response(
        StatusCode::OK,
        page(html! { (render_login_form("", redirect_target(&fields), None)) (render_outage(&console).await) }),
    )
}

async fn log_in(
    State(console): State<Console>,
    Extension(client_addr): Extension<SocketAddr>,
    headers: HeaderMap,
    fields: FormData,
) -> Response {
    let username = fields.get("username");
    let login = format!("{username}:{}", fields.get("password"));
    let login = format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(login));
    let reject = |status, reason: &str| {
        document_response(
            status,
            page(render_login_form(username, redirect_target(&fields), Some(reason))),
        )
    };
    if !is_same_origin(&headers) {
        return reject(StatusCode::FORBIDDEN, "Cross-site login rejected. Log in on this page.");
    }
    let Ok(credentials) = HeaderValue::try_from(login) else {
        return reject(StatusCode::BAD_REQUEST, "Invalid username or password.");
    };
    let api = Api {
        rest: console.rest.clone(),
        client_addr,
        credentials: (header::AUTHORIZATION, credentials),
        tenant: None,
        forwarded_for: forwarded_for(&headers),
    };
    let body = json!({"description": conclave_store::CONSOLE_SESSION, "expiration_date": LIFETIME.0});
    match api
        .send::<conclave_model::Token>((Method::POST, "/tokens".into(), body))
        .await
    {
        Ok(token) => {
            let cookie = cookie(&token.value, LIFETIME.1);
            ([(header::SET_COOKIE, cookie)], Redirect::to(redirect_target(&fields))).into_response()
        }
        Err(error) if error.status == StatusCode::SERVICE_UNAVAILABLE => {
            let form = render_login_form(username, redirect_target(&fields), Some(&error.message));
            document_response(error.status, page(html! { (form) (render_outage(&console).await) }))
        }
        Err(error) => reject(error.status, &error.message),
    }
}

fn cookie(value: &str, seconds: u32) -> String {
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
        if let Err(error) = api.execute((Method::DELETE, format!("/tokens/{id}"), json!({}))).await {
            tracing::info!(%error, "failed to delete the session token on logout; it stays valid until it expires");
        }
    }
    ([(header::SET_COOKIE, cookie("", 0))], Redirect::to("/console/login")).into_response()
}
