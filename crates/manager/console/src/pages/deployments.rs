//! Which deployments are ill?

use std::sync::Arc;

use conclave_runtime::clock;
use maud::html;

use super::lists::List;
use super::overview::name;
use crate::api::{Refused, text};
use crate::frame::{Page, Tab};
use crate::marks::of_deployment;
use crate::visitor::Visitor;
use crate::words::{ago, count, sentence, time};

/// In order, and narrowed to what other pages lead here for.
pub(super) fn wanted(visitor: &Visitor) -> Vec<(&str, &str)> {
    let mut query = vec![("_sort", "id")];
    query.extend(["site_name", "blueprint_id"].map(|name| (name, visitor.asked(name))));
    query.retain(|(_, value)| !value.is_empty());
    query
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, Refused> {
    let list = List::read(&visitor, "/deployments", &wanted(&visitor)).await?;
    let may_run = list.total() > 1 && visitor.rights().await?.may("execution_group_create");
    let now = clock::now();
    let main = html! {
        div.head {
            div { h1 { (sentence(&count(list.total(), "deployment"))) } }
            div.row { @if may_run { a.button href={(visitor.at("/bulk")) (visitor.with("search", visitor.asked("search")))} { "Run a workflow on these" } } }
        }
        (list.search(&visitor, "Name"))
        @if list.items().is_empty() {
            (list.empty(&visitor, &html! {
                h2 { "No deployment yet" }
                p.dim { "One is made from a blueprint." }
                p.row { a.button href=(visitor.at("/blueprints")) { "Blueprints" } }
            }))
        } @else {
            div.scroll { table {
                thead { tr { th { "Deployment" } th { "State" } th { "Last execution" } th { "Blueprint" } th { "Site" } th { "Made" } th.wideonly { "By" } } }
                tbody {
                    @for deployment in list.items() {
                        @let (mark, words) = of_deployment(deployment);
                        tr {
                            td.nowrap { a href=(visitor.of("deployments", text(deployment, "id"))) { (name(deployment)) } }
                            td { (mark.with(&sentence(words))) }
                            td.nowrap {
                                @if !text(deployment, "latest_execution").is_empty() {
                                    a.plain href=(visitor.of("executions", text(deployment, "latest_execution"))) {
                                        (text(deployment, "latest_execution_workflow_id"))
                                    }
                                }
                            }
                            td { (text(deployment, "blueprint_id")) }
                            td { (text(deployment, "site_name")) }
                            td.nowrap.dim { @if let Some(at) = time(&deployment["created_at"]) { (ago(at, now)) } }
                            td.dim.wideonly.nowrap { (text(deployment, "created_by")) }
                        }
                    }
                }
            } }
            (list.pages(&visitor))
        }
    };
    Ok(Page::new("Deployments", Tab::Deployments, main))
}
