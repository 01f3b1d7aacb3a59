//! Shared parts of all lists: search, pagination and the empty state.

use maud::{Markup, html};
use serde_json::Value;

use crate::api::{ApiError, items, total};
use crate::formatting::format_number;
use crate::visitor::Visitor;

/// Number of rows per page.
const PAGE_SIZE: usize = 50;

/// One page of a list.
pub(super) struct List {
    pub(super) response: Value,
    path: &'static str,
    offset: usize,
}

impl List {
    /// Loads the page that the URL selects. `query` holds the list's fixed parameters.
    pub(super) async fn load(visitor: &Visitor, path: &'static str, query: &[(&str, &str)]) -> Result<Self, ApiError> {
        let offset = visitor.param("from").parse().unwrap_or(0);
        let (size, from) = (PAGE_SIZE.to_string(), offset.to_string());
        let [size_param, offset_param] = if path == "/audit" {
            ["size", "offset"]
        } else {
            ["_size", "_offset"]
        };
        let mut query = [query, &[(size_param, size.as_str()), (offset_param, from.as_str())]].concat();
        let search = visitor.param("search");
        if !search.is_empty() {
            query.push(("_search", search));
        }
        Ok(Self {
            response: visitor.api.get(path, &query).await?,
            path,
            offset,
        })
    }

    pub(super) fn items(&self) -> &[Value] {
        items(&self.response)
    }

    pub(super) fn total(&self) -> usize {
        total(&self.response)
    }

    /// Renders the search form, which preserves the URL's other filters.
    pub(super) fn search(&self, visitor: &Visitor, hint: &str) -> Markup {
        if self.total() == 0 && visitor.param("search").is_empty() {
            return html! {};
        }
        html! {
            form.find method="get" action=(visitor.page_url(self.path)) {
                @for (name, value) in &visitor.query {
                    @if name != "search" && name != "from" { input type="hidden" name=(name) value=(value); }
                }
                input type="search" name="search" value=(visitor.param("search")) placeholder=(hint) aria-label=(hint) aria-keyshortcuts="/";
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
        let (first, last) = (self.offset + 1, self.offset + self.items().len());
        let to = |offset: usize| visitor.with_param("from", &offset.to_string());
        html! {
            @if self.total() > self.items().len() {
                div.pages {
                    span.dim { (format_number(first)) " to " (format_number(last)) " of " (format_number(self.total())) }
                    span.row {
                        @if self.offset > 0 { a.button href=(to(self.offset.saturating_sub(PAGE_SIZE))) { "Previous" } }
                        @if last < self.total() { a.button href=(to(last)) { "Next" } }
                    }
                }
            }
        }
    }
}
