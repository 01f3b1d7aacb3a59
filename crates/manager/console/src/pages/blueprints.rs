//! The list of blueprints.

use std::sync::Arc;

use conclave_auth::Permission;
use conclave_model::{Blueprint, BlueprintState};
use maud::html;

use super::lists::ListPage;
use crate::api::ApiError;
use crate::formatting::{capitalize, pluralize, render_time};
use crate::layout::{Page, Tab};
use crate::status_icons::StatusIcon;
use crate::visitor::Visitor;

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let list = ListPage::<Blueprint>::load(&visitor, "/blueprints", &[("_sort", "id")]).await?;
    let permissions = visitor.permissions().await?;
    let main = html! {
        div.head {
            div { h1 { "Blueprints" } p.dim { (capitalize(&pluralize(list.total, "blueprint"))) } }
            @if permissions.allows(Permission::BlueprintUpload) {
                a.button.main[list.total == 0] href=(visitor.page_url("/upload")) { "Upload blueprint" }
            }
        }
        (list.search(&visitor, "Search by name"))
        @if list.items.is_empty() {
            (list.empty_state(&visitor, &html! {
                h2 { "No blueprints yet" }
                p.dim { "A blueprint describes an application's topology and how to install it." }
            }))
        } @else {
            div.scroll { table {
                thead {
                    tr {
                        th { "Blueprint" }
                        th { "Status" }
                        th { "Description" }
                        th { "Uploaded" }
                        th.wideonly { "Uploaded by" }
                        th { span.sr { "Actions" } }
                    }
                }
                tbody { @for blueprint in &list.items {
                    @let url = visitor.resource_url("blueprints", &blueprint.id);
                    @let is_usable = blueprint.state == BlueprintState::Uploaded;
                    @let icon = if is_usable { StatusIcon::Succeeded } else { StatusIcon::Failed };
                    tr data-key={(blueprint.owner.tenant_name) "/" (blueprint.id)} {
                        td.nowrap { a href=(url) { (blueprint.id) } }
                        td { (icon.with_label(&capitalize(blueprint.state.as_str()))) }
                        td { (blueprint.error.as_deref().or(blueprint.description.as_deref()).unwrap_or_default()) }
                        td.dim { (render_time(blueprint.created_at.0)) }
                        td.dim.wideonly.nowrap { (blueprint.owner.created_by.as_deref().unwrap_or_default()) }
                        td.num {
                            @if is_usable && permissions.allows(Permission::DeploymentCreate) {
                                a.button.quiet href={(url) "/deploy"} { "Create deployment" }
                            }
                        }
                    }
                } }
            } }
            (list.pagination(&visitor))
        }
    };
    Ok(Page::new("Blueprints", Tab::Blueprints, main))
}
