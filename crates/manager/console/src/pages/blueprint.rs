//! The blueprint page: topology, source, inputs, missing secrets and deployments.

use std::collections::BTreeSet;
use std::sync::Arc;

use conclave_auth::Permission;
use conclave_blueprint::Plan;
use conclave_model::stored::{self, Declarations, PlanInputs};
use conclave_model::{Blueprint, HealthReport};
use maud::{Markup, html};
use serde_json::Value;

use super::actions::{delete_request, deletion};
use super::blueprint_files::{file_names, read_file};
use super::deployments::render_links;
use super::topology::render_topology;
use crate::api::{ApiError, encode, total};
use crate::components::{render_value, status_line};
use crate::formatting::{capitalize, format_number, pluralize, render_time};
use crate::layout::{Page, Tab};
use crate::offer::Offer;
use crate::status_icons::StatusIcon;
use crate::visitor::Visitor;

/// Maximum number of nodes for which a topology is drawn.
pub(super) const MAX_DRAWN_NODES: usize = 300;

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let deployments_query = [("blueprint_id", visitor.id.as_str()), ("_size", "100")];
    let (blueprint, deployments, secrets, permissions, removal) = tokio::join!(
        visitor.resource::<Blueprint>("blueprints"),
        visitor
            .api
            .get::<HealthReport>("/deployment-health", &deployments_query),
        visitor.api.names("/secrets", "key"),
        visitor.permissions(),
        Offer::check(&visitor, delete_request(&visitor, "blueprints", false)),
    );
    let mut blueprint = blueprint?;
    let deployments = deployments?.page;
    let permissions = permissions?;
    let declared = blueprint.plan.take().unwrap_or_default();
    let url = visitor.resource_url("blueprints", &visitor.id);
    let plan = Plan::from_json(&declared).unwrap_or_default();
    let is_usable = !declared.is_null();
    let declared: PlanInputs = stored::read(&declared);
    // The list of secrets is incomplete if it has a thousand entries.
    let secrets = secrets.ok().filter(|secrets| secrets.len() < 1000);
    let missing_keys = secrets
        .map(|secrets| missing_secrets(&declared, &secrets))
        .unwrap_or_default();
    let source = match visitor.param("file") {
        "" => None,
        file => Some(render_source(&visitor, &blueprint, file).await?),
    };
    let main = html! {
        (visitor.breadcrumbs("blueprints", None))
        div.head {
            div {
                h1 { (blueprint.id) }
                @if let Some(error) = &blueprint.error { (status_line(StatusIcon::Failed, "Invalid:", error)) }
                @if let Some(description) = &blueprint.description { p { (description) } }
                p.dim {
                    (capitalize(&pluralize(plan.nodes.len(), "node"))) " · Uploaded "
                    (render_time(blueprint.created_at.0))
                    " by " (blueprint.owner.created_by.as_deref().unwrap_or_default())
                }
            }
            div.row {
                @if is_usable && permissions.allows(Permission::DeploymentCreate) {
                    a.button.main href={(url) "/deploy"} { "Create deployment" }
                }
                @if is_usable && permissions.allows(Permission::BlueprintDownload) {
                    a.button href={(url) "/archive"} download { "Download" }
                }
                @let warning = "The blueprint and its files will be permanently deleted.";
                (deletion(&visitor, warning, &removal).render(&visitor))
            }
        }
        @if is_usable {
            nav.tabs aria-label="Views" {
                a href=(url) aria-current=[source.is_none().then_some("page")] { "Topology" }
                a href={(url) "?file=" (encode(blueprint.main_file_name.as_deref().unwrap_or_default()))}
                    aria-current=[source.is_some().then_some("page")]
                {
                    "Source"
                }
            }
        }
        @if let Some(source) = source { (source) } @else { div.split {
            section aria-label="Topology" {
                @if plan.nodes.is_empty() { p.dim { "No nodes." } }
                @else if plan.nodes.len() > MAX_DRAWN_NODES {
                    p.dim { "The topology is too large to display (" (plan.nodes.len()) " nodes)." }
                }
                @else { (render_topology(&plan, None)) }
            }
            aside.stack aria-label="Details" {
                @if !missing_keys.is_empty() {
                    section aria-labelledby="missing" {
                        h2 #missing { "Missing dependencies" }
                        table { tbody { @for key in &missing_keys { tr {
                            td { code { (key) } } td.dim { "Secret" }
                            td.num {
                                @if permissions.allows(Permission::SecretCreate) {
                                    @let secrets_url = visitor.page_url("/secrets");
                                    a.button href={(secrets_url) "?new=New%20secret&key=" (encode(key))} { "Create" }
                                }
                            }
                        } } } }
                    }
                }
                section aria-labelledby="inputs" { h2 #inputs { "Inputs" } (render_inputs(&declared.inputs)) }
                section aria-labelledby="made" {
                    h2 #made { "Deployments" }
                    @if deployments.items.is_empty() {
                        p.dim { "No deployments yet." }
                    } @else {
                        (render_links(&visitor, &deployments.items))
                    }
                    @if total(&deployments) > deployments.items.len() { p.dim.foot {
                        "Showing " (deployments.items.len()) " of " (format_number(total(&deployments))) ". "
                        a href={(visitor.page_url("/deployments?blueprint_id=")) (encode(&visitor.id))} { "View all" }
                    } }
                }
            }
        } }
    };
    Ok(Page::new(&visitor.id, Tab::Blueprints, main))
}

/// Renders one of the blueprint's files, and a list of the others.
async fn render_source(visitor: &Visitor, blueprint: &Blueprint, file: &str) -> Result<Markup, ApiError> {
    let files = file_names(visitor, blueprint).await?;
    let content = read_file(visitor, blueprint, file).await?;
    Ok(html! { div.split {
        section aria-labelledby="file" {
            h2.mono #file { (file) }
            @match content.text() {
                Some(content) => ol.source tabindex="0" aria-label=(file) {
                    @for (number, line) in (1..).zip(content.lines()) { li data-n=(number) { span { (line) } } }
                },
                None => p.dim { "This file is binary or too large to display. Download the blueprint to see it." },
            }
        }
        aside.area aria-labelledby="files" {
            h2 #files { "Files" }
            ul.files {
                @for name in files.iter().take(1000) {
                    li {
                        a href=(visitor.with_param("file", name)) aria-current=[(name == file).then_some("true")] {
                            (name)
                        }
                    }
                }
            }
        }
    } })
}

/// Returns the secrets that the plan requires and that do not exist. If a reference is a path, its first element is the
/// key. Computed keys are skipped.
fn missing_secrets<'p>(plan: &'p PlanInputs, existing: &[String]) -> BTreeSet<&'p str> {
    let needed = plan.requirements.secrets.iter();
    let needed = needed.filter_map(|secret| secret.as_str().or_else(|| secret[0].as_str()));
    needed
        .filter(|key| !existing.iter().any(|secret| secret == key))
        .collect()
}

fn render_inputs(declared: &Declarations) -> Markup {
    html! {
        @if !declared.is_empty() {
            dl.pairs { @for (name, schema) in declared {
                dt { (name) }
                dd {
                    @match schema.default_or_null() {
                        Value::Null => span.dim { @if schema.is_optional() { "optional" } @else { "required" } },
                        value => (render_value(value)),
                    }
                    @let description = &schema.description;
                    @if !description.is_empty() { p.dim.small { (description) } }
                }
            } }
        } @else { p.dim { "No inputs." } }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn missing_secrets_are_listed_once() {
        let plan = json!({"requirements": {"secrets": ["a", ["b", "part"], "b", {"get_input": "x"}, "c"]}});
        let plan: PlanInputs = stored::read(&plan);
        let found = missing_secrets(&plan, &["c".into()]);
        assert_eq!(found.into_iter().collect::<Vec<_>>(), ["a", "b"]);
    }
}
