//! Searches pages, deployments and blueprints by name.

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use maud::html;

use super::overview::display_name;
use crate::api::{ApiError, encode, items, text};
use crate::layout::{Page, TABS, Tab};
use crate::live;
use crate::visitor::Visitor;

/// Returns the name, type and URL of each match.
async fn search_results(visitor: &Visitor) -> Result<Vec<(String, &'static str, String)>, ApiError> {
    let (term, permissions) = (visitor.param("search").trim(), visitor.permissions().await?);
    let pages = TABS
        .iter()
        .map(|(_, title, path)| (*title, *path))
        .chain([("Cluster", "/cluster"), ("REST API", "/api")]);
    let pages = pages.chain(
        super::resource_types()
            .filter(|kind| permissions.allows(kind.permission))
            .map(|kind| (kind.title, kind.path)),
    );
    let pages = pages.filter(|(title, _)| title.to_lowercase().contains(&term.to_lowercase()));
    let mut search_results: Vec<_> = pages
        .map(|(title, path)| (title.to_owned(), "page", visitor.page_url(path)))
        .collect();
    for (resource, fields, search_param) in [
        ("deployment", "id,display_name", "_search_name"),
        ("blueprint", "id", "_search"),
    ] {
        let response = visitor
            .api
            .get(
                &format!("/{resource}s"),
                &[
                    ("_search", term),
                    (search_param, term),
                    ("_size", "20"),
                    ("_include", fields),
                ],
            )
            .await?;
        search_results.extend(items(&response).iter().map(|item| {
            (
                display_name(item).to_owned(),
                resource,
                visitor.resource_url(&format!("{resource}s"), text(item, "id")),
            )
        }));
    }
    Ok(search_results)
}

/// Redirects to the match if there is exactly one, and to the results page otherwise.
pub(super) async fn go(visitor: Arc<Visitor>) -> Response {
    match search_results(&visitor).await.as_deref() {
        Ok([(_, _, url)]) => Redirect::to(url).into_response(),
        Ok(_) => Redirect::to(&visitor.page_url(&format!("/find?search={}", encode(visitor.param("search")))))
            .into_response(),
        Err(error) => live::error_response(&visitor, error).await,
    }
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let (search_results, term) = (search_results(&visitor).await?, visitor.param("search"));
    let main = html! {
        div.head { div { h1 { @if search_results.is_empty() { "No results for " } @else { "Results for " } span.dim { "“" (term) "”" } } } }
        table {
            thead { tr { th { "Name" } th { "Type" } } }
            tbody {
                @for (name, kind, url) in search_results { tr { td { a href=(url) { (name) } } td.dim { (kind) } } }
                tr { td { a href={(visitor.page_url("/events?search=")) (encode(term))} { "Search logs" } } td.dim { "events" } }
            }
        }
    };
    Ok(Page::new("Search", Tab::Overview, main))
}
