//! Live page updates by long polling.
//!
//! The script sends the version (a hash) of the body that it shows, and receives the new body as soon as the version
//! changes. Until then, it receives a whitespace character every half second. This heartbeat shows that the node is
//! alive and whether it can serve writes. The server keeps no state between requests, so any node can serve the next
//! one.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Redirect, Response};
use bytes::Bytes;
use conclave_runtime::clock;
use futures::future::BoxFuture;
use futures::{FutureExt, stream};
use http::{HeaderMap, HeaderName, StatusCode, header};
use maud::{DOCTYPE, Markup, PreEscaped, html};
use tokio::time::Instant;

use crate::api::ApiError;
use crate::layout::{self, Page, RenderedPage, render_layout};
use crate::visitor::{Visitor, login_url};
use crate::{WriteAvailability, assets};

/// Request header with the version of the body that the script currently shows.
const VERSION_HEADER: HeaderName = HeaderName::from_static("conclave-shown");
/// The version of a page that shows the result of a form submission. Such a page is never updated.
const STATIC_VERSION: &str = "still";
/// Suffix of the version of a page that shows work in progress.
const ACTIVE_SUFFIX: &str = "+";
const HEARTBEAT_INTERVAL_MS: u64 = 500;
/// Interval for re-rendering content that changes with time alone, such as "3 min ago".
const REFRESH_INTERVAL: Duration = Duration::from_secs(20);
/// Maximum duration of one long poll.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(120);
/// Content Security Policy. It allows only the console's own scripts and styles, forbids framing, and permits a single
/// Trusted Types policy.
const CSP: &str = "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; base-uri 'none'; \
                   frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types conclave";

/// A function that renders a page.
pub(crate) type Render = fn(Arc<Visitor>) -> BoxFuture<'static, Result<Page, ApiError>>;

/// The content of a `body` element and its version.
struct Content {
    html: String,
    version: String,
}

impl Content {
    fn new(rendered: RenderedPage) -> Self {
        let html = rendered.html.into_string();
        let version = if rendered.is_static {
            STATIC_VERSION.to_owned()
        } else {
            blake3::hash(html.as_bytes()).to_hex()[..16].to_owned()
                + if rendered.is_active { ACTIVE_SUFFIX } else { "" }
        };
        Self { html, version }
    }

    fn body(&self) -> Markup {
        html! { body data-shown=(self.version) data-script=(assets::url("console.js")) { (PreEscaped(&self.html)) } }
    }
}

/// Serves a page, or a long poll for its next version if the request names the current one.
pub(crate) async fn serve_page(visitor: Arc<Visitor>, headers: HeaderMap, render: Render) -> Response {
    if let Some(current_version) = headers
        .get(VERSION_HEADER)
        .and_then(|current_version| current_version.to_str().ok())
    {
        return long_poll(visitor, current_version.to_owned(), render);
    }
    match render(Arc::clone(&visitor)).await {
        Ok(page) => page_response(&visitor, StatusCode::OK, page).await,
        Err(error) => error_response(&visitor, &error).await,
    }
}

/// Responds with an error page, or redirects to the login page if the session is invalid.
pub(crate) async fn error_response(visitor: &Visitor, error: &ApiError) -> Response {
    if error.status == StatusCode::UNAUTHORIZED {
        return Redirect::to(&login_url(&visitor.url)).into_response();
    }
    page_response(visitor, error.status, layout::error_page(error)).await
}

/// Responds with `page` inside the layout, or redirects to the login page if the session is invalid.
pub(crate) async fn page_response(visitor: &Visitor, status: StatusCode, page: Page) -> Response {
    let rendered = render_layout(visitor, page).await;
    match visitor.check_session() {
        Ok(()) => document_response(status, rendered),
        Err(_) => Redirect::to(&login_url(&visitor.url)).into_response(),
    }
}

/// Builds a response with a complete HTML document.
pub(crate) fn document_response(status: StatusCode, mut rendered: RenderedPage) -> Response {
    let departure = rendered.departure.take();
    let departure = departure.as_ref();
    let others = departure.map_or("", |departure| &departure.others);
    let policy = format!("{CSP}; connect-src 'self' {others}; form-action 'self' {others}");
    let document = html! {
        (DOCTYPE)
        html lang="en" data-home=[departure.map(|departure| &departure.home)] data-others=(others)
            data-pass=[departure.map(|departure| departure.pass.expose())]
        {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width";
                title { (rendered.title) " · Conclave" }
                link rel="icon" href=(assets::url("icon.svg"));
                link rel="stylesheet" href=(assets::url("style.css"));
                script type="module" src=(assets::url("console.js")) {}
                @for url in assets::script_urls() { link rel="modulepreload" href=(url); }
            }
            (Content::new(rendered).body())
        }
    };
    let policy = [(header::CONTENT_SECURITY_POLICY, policy)];
    (status, policy, PAGE_HEADERS, document.into_string()).into_response()
}

const PAGE_HEADERS: [(HeaderName, &str); 4] = [
    (header::CONTENT_TYPE, "text/html; charset=utf-8"),
    (header::CACHE_CONTROL, "no-store"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    // With a stricter policy, the browser would not tell another node where a page comes from.
    (header::REFERRER_POLICY, "strict-origin"),
];

fn long_poll(visitor: Arc<Visitor>, current_version: String, render: Render) -> Response {
    let stop = visitor.console.changes.stop.clone();
    let availability = visitor.console.write_availability.clone();
    let next_body = async move {
        if current_version == STATIC_VERSION {
            tokio::time::sleep(LONG_POLL_TIMEOUT).await;
            return String::new();
        }
        wait_for_next_body(visitor, current_version, render).await
    };
    let next_body = async move { stop.run_until(next_body).await.unwrap_or_default() }.boxed();
    let heartbeats = stream::unfold(Some((next_body, availability)), |open| async {
        let (mut next_body, mut availability) = open?;
        tokio::select! {
            body = &mut next_body => return Some((Ok::<_, Infallible>(Bytes::from(body)), None)),
            Ok(()) = availability.changed() => {}
            () = tokio::time::sleep(time_until_heartbeat()) => {}
        }
        let heartbeat = match *availability.borrow_and_update() {
            WriteAvailability::Serving => "\n",
            WriteAvailability::Electing => "\t",
            WriteAvailability::Promoting => " ",
            WriteAvailability::NoQuorum => "\r",
        };
        Some((Ok(heartbeat.into()), Some((next_body, availability))))
    });
    // nginx would otherwise hold back the heartbeats.
    let unbuffered = [("x-accel-buffering", "no")];
    (PAGE_HEADERS, unbuffered, Body::from_stream(heartbeats)).into_response()
}

/// Returns the time until the next heartbeat. All pages share the same ticks, because a wakeup costs more than sending
/// a heartbeat.
fn time_until_heartbeat() -> Duration {
    Duration::from_millis(HEARTBEAT_INTERVAL_MS - clock::now().as_millisecond().unsigned_abs() % HEARTBEAT_INTERVAL_MS)
}

/// Returns the page body as soon as its version changes, or an empty string after the long poll timeout. The page is
/// left unchanged while the database is unavailable.
async fn wait_for_next_body(visitor: Arc<Visitor>, current_version: String, render: Render) -> String {
    let mut changes = visitor.console.changes.subscribe();
    let started = Instant::now();
    while started.elapsed() < LONG_POLL_TIMEOUT {
        let rendering = async {
            changes.mark_unchanged();
            let page = match render(Arc::clone(&visitor)).await {
                Err(error) if [StatusCode::SERVICE_UNAVAILABLE, StatusCode::UNAUTHORIZED].contains(&error.status) => {
                    return Err(error.status);
                }
                page => page.unwrap_or_else(|error| layout::error_page(&error)),
            };
            Ok(render_layout(&visitor, page).await)
        };
        let open = visitor.console.changes.open_pages();
        let content = match visitor
            .console
            .budget
            .spend(open, current_version.ends_with(ACTIVE_SUFFIX), rendering)
            .await
        {
            // The script reloads the page, which then redirects to the login page.
            Err(StatusCode::UNAUTHORIZED) => return "<body data-reload></body>".to_owned(),
            result => result.ok(),
        };
        if let Some(content) = content.map(Content::new)
            && content.version != current_version
        {
            return content.body().into_string();
        }
        tokio::select! {
            is_open = changes.changed() => if is_open.is_err() { return String::new() },
            () = tokio::time::sleep(REFRESH_INTERVAL) => {}
        }
    }
    String::new()
}
