//! Where is what has this name?

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use maud::html;

use super::overview::name;
use crate::api::{Refused, encode, items, text};
use crate::frame::{Page, TABS, Tab};
use crate::live;
use crate::visitor::Visitor;

/// Names, what they are, and addresses.
async fn found(visitor: &Visitor) -> Result<Vec<(String, &'static str, String)>, Refused> {
    let (wanted, rights) = (visitor.asked("search").trim(), visitor.rights().await?);
    let pages = TABS
        .iter()
        .map(|(_, title, path)| (*title, *path))
        .chain([("Cluster", "/cluster"), ("REST API", "/api")]);
    let pages = pages.chain(
        super::kinds()
            .filter(|kind| rights.may(kind.may))
            .map(|kind| (kind.title, kind.path)),
    );
    let pages = pages.filter(|(title, _)| title.to_lowercase().contains(&wanted.to_lowercase()));
    let mut found: Vec<_> = pages
        .map(|(title, path)| (title.to_owned(), "page", visitor.at(path)))
        .collect();
    for (one, fields, also) in [
        ("deployment", "id,display_name", "_search_name"),
        ("blueprint", "id", "_search"),
    ] {
        let answer = visitor
            .api
            .get(
                &format!("/{one}s"),
                &[
                    ("_search", wanted),
                    (also, wanted),
                    ("_size", "20"),
                    ("_include", fields),
                ],
            )
            .await?;
        found.extend(items(&answer).iter().map(|item| {
            (
                name(item).to_owned(),
                one,
                visitor.of(&format!("{one}s"), text(item, "id")),
            )
        }));
    }
    Ok(found)
}

/// What is found alone is gone to.
pub(super) async fn go(visitor: Arc<Visitor>) -> Response {
    match found(&visitor).await.as_deref() {
        Ok([(_, _, address)]) => Redirect::to(address).into_response(),
        Ok(_) => {
            Redirect::to(&visitor.at(&format!("/find?search={}", encode(visitor.asked("search"))))).into_response()
        }
        Err(refused) => live::refusal(&visitor, refused).await,
    }
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, Refused> {
    let (found, wanted) = (found(&visitor).await?, visitor.asked("search"));
    let main = html! {
        div.head { div { h1 { @if found.is_empty() { "Nothing is called " } @else { "What is called " } span.dim { "“" (wanted) "”" } } } }
        table {
            thead { tr { th { "Name" } th { "What" } } }
            tbody {
                @for (name, what, address) in found { tr { td { a href=(address) { (name) } } td.dim { (what) } } }
                tr { td { a href={(visitor.at("/events?search=")) (encode(wanted))} { "Lines that say so" } } td.dim { "events" } }
            }
        }
    };
    Ok(Page::new("Go to", Tab::Overview, main))
}
