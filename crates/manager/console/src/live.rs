//! Pages that stay up to date.
//!
//! The script sends the mark of what it shows, and gets the page's new body once that has another one. Until then it gets white space each
//! half second, and knows by that that the node lives and how it stands. Nothing is remembered here between two requests: any node can answer the next one.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Redirect, Response};
use bytes::Bytes;
use conclave_runtime::clock;
use futures::future::BoxFuture;
use futures::{FutureExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use maud::{DOCTYPE, Markup, PreEscaped, html};
use tokio::time::Instant;

use crate::api::Refused;
use crate::frame::{self, Framed, Page, frame, nodes};
use crate::pass::PASS;
use crate::visitor::{Visitor, login_address};
use crate::{Standing, assets};

/// The mark of the body that the script shows.
const SHOWN: HeaderName = HeaderName::from_static("conclave-shown");
/// The addresses of all nodes.
pub(crate) const NODES: HeaderName = HeaderName::from_static("conclave-nodes");
/// In place of a mark, on a page that tells what came of a request.
const STILL: &str = "still";
/// Ends the mark of a page that shows work.
const AT_WORK: &str = "+";
const BEAT_MS: u64 = 500;
/// For what changes by itself, such as "3 min ago".
const REFRESH: Duration = Duration::from_secs(20);
/// One question is open that long at most. The pass that comes with its answer holds longer.
const ROUND: Duration = Duration::from_secs(120);
/// Scripts and styles are ours alone, no other site shows the page in its own, and HTML is made from texts in one place.
const POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; form-action 'self'; base-uri 'none'; \
     frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types conclave; connect-src 'self'";

/// Makes a page.
pub(crate) type Render = fn(Arc<Visitor>) -> BoxFuture<'static, Result<Page, Refused>>;

/// What stands between the tags of a body, with its mark.
struct Content {
    html: String,
    mark: String,
}

impl Content {
    fn new(framed: Framed) -> Self {
        let html = framed.html.into_string();
        let mark = if framed.is_still {
            STILL.to_owned()
        } else {
            blake3::hash(html.as_bytes()).to_hex()[..16].to_owned() + if framed.shows_work { AT_WORK } else { "" }
        };
        Self { html, mark }
    }

    fn body(&self) -> Markup {
        html! { body data-shown=(self.mark) data-script=(assets::address("console.js")) { (PreEscaped(&self.html)) } }
    }
}

/// Answers with a page, or with what has become of it.
pub(crate) async fn answer(visitor: Arc<Visitor>, headers: HeaderMap, render: Render) -> Response {
    if let Some(shown) = headers.get(SHOWN).and_then(|shown| shown.to_str().ok()) {
        return renewed(visitor, shown.to_owned(), render).await;
    }
    match render(Arc::clone(&visitor)).await {
        Ok(page) => whole(StatusCode::OK, frame(&visitor, page).await),
        Err(refused) => refusal(&visitor, &refused).await,
    }
}

/// A page of another node tries whether it could come here. It would want to know of the cluster at once then.
pub(crate) async fn ready(console: axum::extract::State<crate::Console>) -> StatusCode {
    console.cluster.at_hand().await;
    StatusCode::NO_CONTENT
}

/// A page that says why there is none.
pub(crate) async fn refusal(visitor: &Visitor, refused: &Refused) -> Response {
    if refused.status == StatusCode::UNAUTHORIZED {
        return Redirect::to(&login_address(&visitor.address)).into_response();
    }
    whole(refused.status, frame(visitor, frame::refusal(refused)).await)
}

/// What came of a request, on a page of its own.
pub(crate) async fn told(visitor: &Visitor, status: StatusCode, page: Page) -> Response {
    whole(status, frame(visitor, page).await)
}

/// A document with this page.
pub(crate) fn whole(status: StatusCode, framed: Framed) -> Response {
    let policy = format!("{POLICY} {}", framed.nodes.join(" "));
    let document = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width";
                title { (framed.title) " · Conclave" }
                link rel="icon" href=(assets::address("icon.svg"));
                link rel="stylesheet" href=(assets::address("style.css"));
                script src=(assets::address("console.js")) defer {}
            }
            (Content::new(framed).body())
        }
    };
    let policy = [(header::CONTENT_SECURITY_POLICY, policy)];
    (status, policy, GUARDS, document.into_string()).into_response()
}

const GUARDS: [(HeaderName, &str); 4] = [
    (header::CONTENT_TYPE, "text/html; charset=utf-8"),
    (header::CACHE_CONTROL, "no-store"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "same-origin"),
];

async fn renewed(visitor: Arc<Visitor>, shown: String, render: Render) -> Response {
    // With these the script goes on when this node is gone.
    let pass = visitor.console.passes.issue(&visitor.api.credentials.1, clock::now());
    let nodes = nodes(&*visitor.console.cluster.at_hand().await).join(" ");
    let ways = [(PASS, pass), (NODES, HeaderValue::try_from(nodes).ok())];
    let ways = ways.into_iter().filter_map(|(name, value)| Some((name, value?)));
    let ways: HeaderMap = ways.collect();
    let (stop, standing) = (visitor.console.changes.stop.clone(), visitor.console.standing.clone());
    let next = async move {
        if shown == STILL {
            tokio::time::sleep(ROUND).await;
            return String::new();
        }
        next(visitor, shown, render).await
    };
    let next = async move { stop.run_until(next).await.unwrap_or_default() }.boxed();
    let beats = stream::unfold(Some((next, standing)), |open| async {
        let (mut next, mut standing) = open?;
        tokio::select! {
            body = &mut next => return Some((Ok::<_, Infallible>(Bytes::from(body)), None)),
            Ok(()) = standing.changed() => {}
            () = tokio::time::sleep(until_beat()) => {}
        }
        let beat = match *standing.borrow_and_update() {
            Standing::Serving => "\n",
            Standing::Choosing => "\t",
            Standing::Promoting => " ",
            Standing::CutOff => "\r",
        };
        Some((Ok(beat.into()), Some((next, standing))))
    });
    (ways, GUARDS, Body::from_stream(beats)).into_response()
}

/// All pages have their beats together: to wake up costs more than to send one.
fn until_beat() -> Duration {
    Duration::from_millis(BEAT_MS - clock::now().as_millisecond().unsigned_abs() % BEAT_MS)
}

/// The body as soon as it is another one; nothing when it stays the same for long. While the database is away the page stays as it is.
async fn next(visitor: Arc<Visitor>, shown: String, render: Render) -> String {
    let mut changes = visitor.console.changes.subscribe();
    let asked = Instant::now();
    while asked.elapsed() < ROUND {
        let making = async {
            changes.mark_unchanged();
            let page = match render(Arc::clone(&visitor)).await {
                Err(refused)
                    if [StatusCode::SERVICE_UNAVAILABLE, StatusCode::UNAUTHORIZED].contains(&refused.status) =>
                {
                    return Err(refused.status);
                }
                page => page.unwrap_or_else(|refused| frame::refusal(&refused)),
            };
            Ok(frame(&visitor, page).await)
        };
        let open = visitor.console.changes.open_pages();
        let content = match visitor
            .console
            .budget
            .spend(open, shown.ends_with(AT_WORK), making)
            .await
        {
            // The whole page is asked for again, and leads to the login.
            Err(StatusCode::UNAUTHORIZED) => return "<body data-reload></body>".to_owned(),
            made => made.ok(),
        };
        if let Some(content) = content.map(Content::new)
            && content.mark != shown
        {
            return content.body().into_string();
        }
        tokio::select! {
            is_open = changes.changed() => if is_open.is_err() { return String::new() },
            () = tokio::time::sleep(REFRESH) => {}
        }
    }
    String::new()
}
