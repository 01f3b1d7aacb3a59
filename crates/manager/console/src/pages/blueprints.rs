//! The list of blueprints.

use std::sync::Arc;

use conclave_runtime::clock;
use maud::html;

use super::lists::List;
use crate::api::{ApiError, text};
use crate::formatting::{ago, capitalize, parse_time, pluralize};
use crate::layout::{Page, Tab};
use crate::status_icons::StatusIcon;
use crate::visitor::Visitor;

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let list = List::load(&visitor, "/blueprints", &[("_sort", "id")]).await?;
    let (now, may_upload) = (clock::now(), visitor.permissions().await?.allows("blueprint_upload"));
    let main = html! {
        div.head {
            div { h1 { "Blueprints" } p.dim { (capitalize(&pluralize(list.total(), "blueprint"))) } }
            @if may_upload { a.button.main[list.total() == 0] href=(visitor.page_url("/upload")) { "Upload blueprint" } }
        }
        (list.search(&visitor, "Search by name"))
        @if list.items().is_empty() {
            (list.empty_state(&visitor, &html! {
                h2 { "No blueprints yet" }
                p.dim { "A blueprint describes an application's topology and how to install it." }
            }))
        } @else {
            div.scroll { table {
                thead { tr { th { "Blueprint" } th { "Status" } th { "Description" } th { "Uploaded" } th.wideonly { "Uploaded by" } } }
                tbody {
                    @for blueprint in list.items() {
                        tr {
                            td.nowrap { a href=(visitor.resource_url("blueprints", text(blueprint, "id"))) { (text(blueprint, "id")) } }
                            td {
                                @match text(blueprint, "state") {
                                    "uploaded" => (StatusIcon::Succeeded.with_label("Uploaded")),
                                    state if state.starts_with("failed") || state == "invalid" => (StatusIcon::Failed.with_label("Failed")),
                                    _ => (StatusIcon::InProgress.with_label("Uploading")),
                                }
                                @let error = text(blueprint, "error");
                                @if !error.is_empty() { p { (error) } }
                            }
                            td { (text(blueprint, "description")) }
                            td.nowrap.dim { @if let Some(at) = parse_time(&blueprint["created_at"]) { (ago(at, now)) } }
                            td.dim.wideonly.nowrap { (text(blueprint, "created_by")) }
                        }
                    }
                }
            } }
            (list.pagination(&visitor))
        }
    };
    Ok(Page::new("Blueprints", Tab::Blueprints, main))
}
