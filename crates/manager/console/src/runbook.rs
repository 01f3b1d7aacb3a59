//! Serves the manual's runbook. It needs no login, database or internet, because it is read during outages.

use std::sync::LazyLock;

use axum::Router;
use axum::response::{Html, IntoResponse};
use axum::routing::get;
use conclave_status::CauseCode;
use http::header;
use maud::{DOCTYPE, PreEscaped, html};
use pulldown_cmark::{Event, Parser, Tag, TagEnd};

use crate::{Console, assets};

const PATH: &str = "/console/runbook";
const SOURCE: &str = include_str!("../../../../docs/operations/runbook.md");
const CSP: &str = "default-src 'none'; style-src 'self'; img-src 'self'; frame-ancestors 'none'";

static PAGE: LazyLock<String> = LazyLock::new(|| {
    let page = html! { (DOCTYPE) html lang="en" {
        head {
            meta charset="utf-8";
            meta name="viewport" content="width=device-width";
            title { "Runbook · Conclave" }
            link rel="icon" href=(assets::url("icon.svg"));
            link rel="stylesheet" href=(assets::url("style.css"));
        }
        body { main.manual { (PreEscaped(to_html(SOURCE))) } }
    } };
    page.into_string()
});

pub(crate) fn url(code: CauseCode) -> String {
    format!("{PATH}#{}", code.as_str())
}

pub(crate) fn routes() -> Router<Console> {
    let serve = async || ([(header::CONTENT_SECURITY_POLICY, CSP)], Html(PAGE.as_str())).into_response();
    Router::new().route(PATH, get(serve))
}

/// Gives each heading its text as its ID. A link to another page of the manual becomes the name of that file.
fn to_html(markdown: &str) -> String {
    let mut source = Parser::new(markdown).peekable();
    let mut events = Vec::new();
    let mut other_page = None;
    while let Some(mut event) = source.next() {
        match (&mut event, source.peek()) {
            (Event::Start(Tag::Heading { id, .. }), Some(Event::Text(text))) => {
                *id = Some(text.to_lowercase().replace(' ', "-").into());
            }
            (Event::Start(Tag::Link { dest_url, .. }), _) if !dest_url.starts_with('#') => {
                other_page = Some(format!(" (see {dest_url} in the manual)"));
                continue;
            }
            (Event::End(TagEnd::Link), _) => {
                event = other_page
                    .take()
                    .map_or(Event::End(TagEnd::Link), |note| Event::Text(note.into()));
            }
            _ => {}
        }
        events.push(event);
    }
    let mut html = String::new();
    pulldown_cmark::html::push_html(&mut html, events.into_iter());
    html
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_entry_has_an_anchor_and_no_link_leaves_the_page() {
        for code in SOURCE.lines().filter_map(|line| line.strip_prefix("### ")) {
            assert!(PAGE.contains(&format!("<h3 id=\"{code}\">")), "{code}");
        }
        assert_eq!(PAGE.matches("<a href=").count(), PAGE.matches("<a href=\"#").count());
    }
}
