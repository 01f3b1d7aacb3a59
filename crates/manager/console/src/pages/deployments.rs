//! The list of deployments.

use std::sync::Arc;

use conclave_runtime::clock;
use maud::html;

use super::lists::List;
use super::overview::display_name;
use crate::api::{ApiError, text};
use crate::formatting::{ago, capitalize, parse_time, pluralize};
use crate::layout::{Page, Tab};
use crate::status_icons::deployment_status;
use crate::visitor::Visitor;

/// Returns the list's sort order and the site and blueprint filters that links from other pages set.
pub(super) fn list_query(visitor: &Visitor) -> Vec<(&str, &str)> {
    let mut query = vec![("_sort", "id")];
    query.extend(["site_name", "blueprint_id"].map(|name| (name, visitor.param(name))));
    query.retain(|(_, value)| !value.is_empty());
    query
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let list = List::load(&visitor, "/deployments", &list_query(&visitor)).await?;
    let may_run = list.total() > 1 && visitor.permissions().await?.allows("execution_group_create");
    let now = clock::now();
    let main = html! {
        div.head {
            div { h1 { "Deployments" } p.dim { (capitalize(&pluralize(list.total(), "deployment"))) } }
            div.row { @if may_run { a.button href={(visitor.page_url("/bulk")) (visitor.with_param("search", visitor.param("search")))} { "Run workflow on all" } } }
        }
        (list.search(&visitor, "Search by name"))
        @if list.items().is_empty() {
            (list.empty_state(&visitor, &html! {
                h2 { "No deployments yet" }
                p.dim { "Create a deployment from a blueprint." }
                p.row { a.button href=(visitor.page_url("/blueprints")) { "Browse blueprints" } }
            }))
        } @else {
            div.scroll { table {
                thead { tr { th { "Deployment" } th { "Status" } th { "Last execution" } th { "Blueprint" } th { "Site" } th { "Created" } th.wideonly { "Created by" } } }
                tbody {
                    @for deployment in list.items() {
                        @let (icon, status_text) = deployment_status(deployment);
                        tr {
                            td.nowrap { a href=(visitor.resource_url("deployments", text(deployment, "id"))) { (display_name(deployment)) } }
                            td { (icon.with_label(&capitalize(status_text))) }
                            td.nowrap {
                                @if !text(deployment, "latest_execution").is_empty() {
                                    a.plain href=(visitor.resource_url("executions", text(deployment, "latest_execution"))) {
                                        (text(deployment, "latest_execution_workflow_id"))
                                    }
                                }
                            }
                            td { (text(deployment, "blueprint_id")) }
                            td { (text(deployment, "site_name")) }
                            td.nowrap.dim { @if let Some(at) = parse_time(&deployment["created_at"]) { (ago(at, now)) } }
                            td.dim.wideonly.nowrap { (text(deployment, "created_by")) }
                        }
                    }
                }
            } }
            (list.pagination(&visitor))
        }
    };
    Ok(Page::new("Deployments", Tab::Deployments, main))
}
