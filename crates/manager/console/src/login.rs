//! Logging in and out. A session is an API token of the user, so that it holds on every node and can be taken back.

use std::net::SocketAddr;

use axum::Router;
use axum::extract::{Extension, RawQuery, State};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use base64::Engine;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use maud::{Markup, html};
use serde_json::json;

use crate::Console;
use crate::api::{Api, text};
use crate::frame::Framed;
use crate::live::whole;
use crate::sent::Sent;
use crate::visitor::{COOKIE, HOME, TOKEN, is_ours, session};

/// How long a session lasts, as the API and as cookies say it.
const LIFETIME: (&str, u32) = ("+10h", 36_000);

pub(crate) fn routes() -> Router<Console> {
    Router::new()
        .route("/console/login", get(form).post(enter))
        .route("/console/logout", post(leave))
}

/// A page of ours: nobody is led elsewhere after the login.
fn back(fields: &Sent) -> &str {
    Some(fields.get("to"))
        .filter(|to| to.starts_with("/console"))
        .unwrap_or(HOME)
}

fn shown(username: &str, to: &str, fault: Option<&str>) -> Markup {
    html! {
        main.alone {
            h1 { "Conclave" }
            form.form method="post" action="/console/login" {
                input type="hidden" name="to" value=(to);
                div.field {
                    label for="username" { "Name" }
                    input #username name="username" value=(username) autocomplete="username" required autofocus;
                }
                div.field {
                    label for="password" { "Password" }
                    input #password name="password" type="password" autocomplete="current-password" required aria-describedby="fault";
                }
                @if let Some(fault) = fault { p #fault .ill role="alert" { (fault) } }
                button.main { "Log in" }
            }
        }
    }
}

fn page(html: Markup) -> Framed {
    Framed {
        title: "Log in".to_owned(),
        html,
        nodes: Vec::new(),
        is_still: false,
        shows_work: false,
    }
}

async fn form(RawQuery(query): RawQuery) -> Response {
    let fields = Sent(serde_urlencoded::from_str(&query.unwrap_or_default()).unwrap_or_default());
    whole(StatusCode::OK, page(shown("", back(&fields), None)))
}

async fn enter(
    State(console): State<Console>,
    Extension(from): Extension<SocketAddr>,
    headers: HeaderMap,
    fields: Sent,
) -> Response {
    let username = fields.get("username");
    let login = format!("{username}:{}", fields.get("password"));
    let login = format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(login));
    let refused = |status, why: &str| whole(status, page(shown(username, back(&fields), Some(why))));
    if !is_ours(&headers) {
        return refused(StatusCode::FORBIDDEN, "another site has asked for this: log in here");
    }
    let Ok(credentials) = HeaderValue::try_from(login) else {
        return refused(StatusCode::BAD_REQUEST, "this is no name or password");
    };
    let api = Api {
        rest: console.rest,
        from,
        credentials: (header::AUTHORIZATION, credentials),
        tenant: None,
    };
    let wanted = json!({"description": "console", "expiration_date": LIFETIME.0});
    match api.send(Method::POST, "/tokens", &wanted).await {
        Ok(token) => {
            let cookie = cookie(text(&token, "value"), LIFETIME.1);
            ([(header::SET_COOKIE, cookie)], Redirect::to(back(&fields))).into_response()
        }
        Err(error) => refused(error.status, &error.message),
    }
}

fn cookie(value: &str, seconds: u32) -> String {
    format!("{COOKIE}={value}; Path=/console; Max-Age={seconds}; HttpOnly; Secure; SameSite=Strict")
}

/// The token is deleted: the session is over on every node.
async fn leave(State(console): State<Console>, Extension(from): Extension<SocketAddr>, headers: HeaderMap) -> Response {
    if let Some(token) = session(&headers)
        && let Ok(credentials) = HeaderValue::from_str(token)
    {
        let id = token.split('-').nth(1).unwrap_or_default();
        let api = Api {
            rest: console.rest,
            from,
            credentials: (TOKEN, credentials),
            tenant: None,
        };
        if let Err(refused) = api.send(Method::DELETE, &format!("/tokens/{id}"), &json!({})).await {
            tracing::info!(%refused, "a session was left whose token is not deleted; it ends by itself");
        }
    }
    ([(header::SET_COOKIE, cookie("", 0))], Redirect::to("/console/login")).into_response()
}
