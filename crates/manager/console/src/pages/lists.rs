//! What all lists have: a search, pages, and words for an empty one.

use maud::{Markup, html};
use serde_json::Value;

use crate::api::{Refused, items, total};
use crate::visitor::Visitor;
use crate::words::grouped;

/// Rows of a page.
const SIZE: usize = 50;

/// A page of a list.
pub(super) struct List {
    pub(super) answer: Value,
    path: &'static str,
    offset: usize,
}

impl List {
    /// The page that the visitor's address names. `query` is what the list is always asked for.
    pub(super) async fn read(visitor: &Visitor, path: &'static str, query: &[(&str, &str)]) -> Result<Self, Refused> {
        let offset = visitor.asked("from").parse().unwrap_or(0);
        let (size, from) = (SIZE.to_string(), offset.to_string());
        let [size_of, offset_of] = if path == "/audit" {
            ["size", "offset"]
        } else {
            ["_size", "_offset"]
        };
        let mut query = [query, &[(size_of, size.as_str()), (offset_of, from.as_str())]].concat();
        let search = visitor.asked("search");
        if !search.is_empty() {
            query.push(("_search", search));
        }
        Ok(Self {
            answer: visitor.api.get(path, &query).await?,
            path,
            offset,
        })
    }

    pub(super) fn items(&self) -> &[Value] {
        items(&self.answer)
    }

    pub(super) fn total(&self) -> usize {
        total(&self.answer)
    }

    /// The field that narrows the list. It keeps what else the address says.
    pub(super) fn search(&self, visitor: &Visitor, hint: &str) -> Markup {
        if self.total() == 0 && visitor.asked("search").is_empty() {
            return html! {};
        }
        html! {
            form.find method="get" action=(visitor.at(self.path)) {
                @for (name, value) in &visitor.query {
                    @if name != "search" && name != "from" { input type="hidden" name=(name) value=(value); }
                }
                input type="search" name="search" value=(visitor.asked("search")) placeholder=(hint) aria-label=(hint) aria-keyshortcuts="/";
                button { "Search" }
            }
        }
    }

    /// Why there is nothing, and what helps.
    pub(super) fn empty(&self, visitor: &Visitor, otherwise: &Markup) -> Markup {
        let is_whole = visitor.query.is_empty() || !visitor.asked("new").is_empty();
        html! {
            div.area {
                @if is_whole {
                    (otherwise)
                } @else {
                    h2 { "Nothing here matches" }
                    p.row { a.button href=(visitor.at(self.path)) { "Show all" } }
                }
            }
        }
    }

    /// Where one is in it, and the ways on.
    pub(super) fn pages(&self, visitor: &Visitor) -> Markup {
        let (first, last) = (self.offset + 1, self.offset + self.items().len());
        let to = |offset: usize| visitor.with("from", &offset.to_string());
        html! {
            @if self.total() > self.items().len() {
                div.pages {
                    span.dim { (grouped(first)) " to " (grouped(last)) " of " (grouped(self.total())) }
                    span.row {
                        @if self.offset > 0 { a.button href=(to(self.offset.saturating_sub(SIZE))) { "Before" } }
                        @if last < self.total() { a.button href=(to(last)) { "Next" } }
                    }
                }
            }
        }
    }
}
