//! Shared parts of all lists: search, pagination and the empty state.

use conclave_model::List;
use maud::{Markup, html};
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::api::{ApiError, total};
use crate::formatting::{capitalize, format_number, pluralize};
use crate::visitor::Visitor;

/// Number of rows per page.
const PAGE_SIZE: usize = 50;
/// The lists that grow with the deployments or their history. Counting all their items would make a page ever slower.
const LONG_LISTS: [&str; 5] = [
    "/agents",
    "/audit",
    "/deployment-updates",
    "/execution-schedules",
    "/executions",
];
/// A long list is counted only up to this many items after the start of the page.
const MAX_COUNTED: usize = 500;
/// Skipping an agent costs as much as showing it.
const MAX_COUNTED_AGENTS: usize = 100;

/// The page of a list that the URL selects.
pub(super) struct ListPage<T> {
    pub(super) items: Vec<T>,
    pub(super) total: usize,
    /// Whether the list has more items than `total`.
    exceeds_total: bool,
    path: &'static str,
    offset: usize,
}

/// Loads the response for the page and the search term in the URL. `query` holds the list's other parameters.
pub(super) async fn fetch_page<R: DeserializeOwned>(
    visitor: &Visitor,
    path: &str,
    query: &[(&str, &str)],
) -> Result<R, ApiError> {
    fetch_range(visitor, path, query, requested_offset(visitor), PAGE_SIZE).await
}

fn requested_offset(visitor: &Visitor) -> usize {
    visitor.param("from").parse().unwrap_or(0_u32) as usize
}

/// Returns the `_range` of the UUIDs that start with `prefix`. An index serves it, whereas `_search` reads every ID.
pub(super) fn id_prefix_range(prefix: &str) -> String {
    let digits = prefix.trim().replace('-', "");
    if digits.is_empty() {
        return String::new();
    }
    let is_valid = digits.len() <= 32 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    match u128::from_str_radix(&format!("{digits:f<32}"), 16) {
        Ok(u128::MAX) if is_valid => format!("id,{digits:0<32},"),
        Ok(last) if is_valid => format!("id,{digits:0<32},{:032x}", last + 1),
        // No ID is below zero.
        _ => format!("id,,{:032x}", 0),
    }
}

async fn fetch_range<R: DeserializeOwned>(
    visitor: &Visitor,
    path: &str,
    query: &[(&str, &str)],
    offset: usize,
    size: usize,
) -> Result<R, ApiError> {
    let size = size.to_string();
    let offset = offset.to_string();
    let search = visitor.param("search");
    let id_range = id_prefix_range(search);
    let paging: &[_] = match path {
        "/executions" => &[("_size", &*size), ("_offset", &offset), ("_range", &id_range)],
        "/audit" => &[("size", &*size), ("offset", &offset)],
        _ => &[("_size", &*size), ("_offset", &offset), ("_search", search)],
    };
    visitor.api.get(path, &[query, paging].concat()).await
}

impl<T: DeserializeOwned> ListPage<T> {
    /// Loads a list that has the same path in the API and in the console.
    pub(super) async fn load(visitor: &Visitor, path: &'static str, query: &[(&str, &str)]) -> Result<Self, ApiError> {
        if LONG_LISTS.contains(&path) {
            let count_option = if path == "/audit" { "count" } else { "_count" };
            let uncounted = [query, &[(count_option, "false")]].concat();
            let max_counted = if path == "/agents" {
                MAX_COUNTED_AGENTS
            } else {
                MAX_COUNTED
            };
            let limit = requested_offset(visitor) + max_counted;
            let beyond: List<IgnoredAny> = fetch_range(visitor, path, &uncounted, limit, 1).await?;
            if !beyond.items.is_empty() {
                let page = Self::new(path, fetch_page(visitor, path, &uncounted).await?);
                return Ok(Self {
                    total: limit,
                    exceeds_total: true,
                    ..page
                });
            }
        }
        Ok(Self::new(path, fetch_page(visitor, path, query).await?))
    }

    /// Creates a page of a list whose total only shows whether more items follow.
    pub(super) fn uncounted(path: &'static str, list: List<T>) -> Self {
        let page = Self::new(path, list);
        let end = page.offset + page.items.len();
        Self {
            total: page.total.min(end),
            exceeds_total: page.total > end,
            ..page
        }
    }

    /// Returns the size of the list, such as "3 executions" or "More than 500 executions".
    pub(super) fn describe_total(&self, singular: &str) -> String {
        let count = pluralize(self.total, singular);
        if self.exceeds_total {
            format!("More than {count}")
        } else {
            capitalize(&count)
        }
    }

    pub(super) fn new(path: &'static str, list: List<T>) -> Self {
        Self {
            total: total(&list),
            exceeds_total: false,
            offset: list.metadata.pagination.offset as usize,
            items: list.items,
            path,
        }
    }

    /// Renders the search form, which preserves the URL's other filters.
    pub(super) fn search(&self, visitor: &Visitor, hint: &str) -> Markup {
        if self.total == 0 && visitor.param("search").is_empty() {
            return html! {};
        }
        html! {
            form.find method="get" action=(visitor.page_url(self.path)) {
                @for (name, value) in &visitor.query {
                    @if name != "search" && name != "from" { input type="hidden" name=(name) value=(value); }
                }
                input type="search" name="search" value=(visitor.param("search")) placeholder=(hint) aria-label=(hint)
                    aria-keyshortcuts="/";
                button { "Search" }
            }
        }
    }

    /// Renders the empty state: `otherwise` for an unfiltered list, or a link that clears the filters.
    pub(super) fn empty_state(&self, visitor: &Visitor, otherwise: &Markup) -> Markup {
        let is_unfiltered = visitor.query.is_empty() || !visitor.param("new").is_empty();
        html! {
            div.area {
                @if is_unfiltered {
                    (otherwise)
                } @else {
                    h2 { "No matching results" }
                    p.row { a.button href=(visitor.page_url(self.path)) { "Clear filters" } }
                }
            }
        }
    }

    /// Renders the current range and the links to the previous and next pages.
    pub(super) fn pagination(&self, visitor: &Visitor) -> Markup {
        let first = self.offset + 1;
        let last = self.offset + self.items.len();
        let to = |offset: usize| visitor.with_param("from", &offset.to_string());
        html! {
            @if self.exceeds_total || self.total > self.items.len() {
                div.pages {
                    span.dim {
                        (format_number(first)) " to " (format_number(last)) " of "
                        @if self.exceeds_total { "more than " }
                        (format_number(self.total))
                    }
                    span.row {
                        @if self.offset > 0 { a.button href=(to(self.offset.saturating_sub(PAGE_SIZE))) { "Previous" } }
                        @if self.exceeds_total || last < self.total { a.button href=(to(last)) { "Next" } }
                    }
                }
            }
        }
    }
}
