//! Searches pages, deployments and blueprints by name, and executions by ID.

use std::sync::Arc;

use axum::response::Response;
use conclave_model::Execution;
use maud::html;

use super::actions::redirect_or_error;
use super::executions::target_name;
use super::lists::id_prefix_range;
use crate::api::{ApiError, encode};
use crate::layout::{Page, TABS, Tab};
use crate::visitor::Visitor;

/// The shortest part of an execution ID that is searched for.
const ID_PREFIX_MIN: usize = 8;

#[derive(serde::Deserialize)]
struct Named {
    id: String,
    display_name: Option<String>,
}

/// Returns the name, type and URL of each match.
async fn search_results(visitor: &Visitor) -> Result<Vec<(String, &'static str, String)>, ApiError> {
    let term = visitor.param("search").trim();
    let permissions = visitor.permissions().await?;
    let pages = TABS
        .iter()
        .map(|(_, title, path)| (*title, *path))
        .chain([("Cluster", "/cluster"), ("REST API", "/api")]);
    let pages = pages.chain(super::menu_entries(permissions).map(|entry| (entry.title, entry.path)));
    let pages = pages.filter(|(title, _)| title.to_lowercase().contains(&term.to_lowercase()));
    let mut results: Vec<_> = pages
        .map(|(title, path)| (title.to_owned(), "page", visitor.page_url(path)))
        .collect();
    for (kind, fields, name) in [("deployment", "id,display_name", term), ("blueprint", "id", "")] {
        let query = [
            ("_search", term),
            ("_search_name", name),
            ("_size", "20"),
            ("_count", "false"),
            ("_include", fields),
        ];
        for Named { id, display_name } in visitor.api.list(&format!("/{kind}s"), &query).await?.items {
            let url = visitor.resource_url(&format!("{kind}s"), &id);
            results.push((display_name.unwrap_or(id), kind, url));
        }
    }
    if term.len() >= ID_PREFIX_MIN && term.chars().all(|c| c.is_ascii_hexdigit() || c == '-') {
        for execution in visitor
            .api
            .list::<Execution>("/executions", &[("_range", &id_prefix_range(term)), ("_size", "20")])
            .await?
            .items
        {
            let url = visitor.resource_url("executions", &execution.id.to_string());
            results.push((
                format!("{} {}", execution.workflow_id, target_name(&execution)),
                "execution",
                url,
            ));
        }
    }
    Ok(results)
}

/// Redirects to the match if there is exactly one, and to the results page otherwise.
pub(super) async fn go(visitor: Arc<Visitor>) -> Response {
    let url = search_results(&visitor).await.map(|results| match &results[..] {
        [(.., url)] => url.clone(),
        _ => visitor.page_url(&format!("/find?search={}", encode(visitor.param("search")))),
    });
    redirect_or_error(&visitor, url).await
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let search_results = search_results(&visitor).await?;
    let term = visitor.param("search");
    let main = html! {
        div.head {
            div {
                h1 {
                    @if search_results.is_empty() { "No results for " } @else { "Results for " }
                    span.dim { "“" (term) "”" }
                }
            }
        }
        table {
            thead { tr { th { "Name" } th { "Type" } } }
            tbody {
                @for (name, kind, url) in search_results { tr { td { a href=(url) { (name) } } td.dim { (kind) } } }
                tr {
                    td { a href={(visitor.page_url("/events?search=")) (encode(term))} { "Search logs" } }
                    td.dim { "events" }
                }
            }
        }
    };
    Ok(Page::new("Search", Tab::Overview, main))
}
