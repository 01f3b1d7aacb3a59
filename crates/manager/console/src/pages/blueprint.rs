//! The blueprint page: topology, inputs, missing secrets and deployments.

use std::collections::BTreeSet;
use std::sync::Arc;

use conclave_blueprint::Plan;
use conclave_runtime::clock;
use maud::{Markup, html};
use serde_json::Value;

use super::actions::delete_button;
use super::overview::display_name;
use super::topology::render_topology;
use crate::api::{ApiError, encode, items, text};
use crate::formatting::{ago, capitalize, parse_time, pluralize};
use crate::layout::{Page, Tab};
use crate::status_icons::deployment_status;
use crate::visitor::Visitor;

/// Maximum number of nodes for which a topology is drawn.
pub(super) const MAX_DRAWN_NODES: usize = 300;

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let path = format!("/blueprints/{}", encode(&visitor.id));
    let deployments_query = [("blueprint_id", visitor.id.as_str()), ("_size", "100"), ("_sort", "id")];
    let secrets = [("_include", "key"), ("_size", "10000")];
    let (blueprint, deployments, secrets, permissions) = tokio::join!(
        visitor.api.get(&path, &[]),
        visitor.api.get("/deployments", &deployments_query),
        visitor.api.get("/secrets", &secrets),
        visitor.permissions(),
    );
    let (blueprint, deployments, permissions) = (blueprint?, deployments?, permissions?);
    let id = text(&blueprint, "id");
    let plan = Plan::from_json(&blueprint["plan"]).unwrap_or_default();
    let missing_keys = match &secrets {
        Ok(secrets) => missing_secrets(&blueprint["plan"], items(secrets)),
        Err(_) => BTreeSet::new(),
    };
    let uploaded = parse_time(&blueprint["created_at"]).map(|at| ago(at, clock::now()));
    let main = html! {
        p.crumb { a.plain href=(visitor.page_url("/blueprints")) { "Blueprints" } }
        div.head {
            div {
                h1 { (id) }
                p { (text(&blueprint, "description")) }
                p.dim {
                    (capitalize(&pluralize(plan.nodes.len(), "node"))) ", uploaded " (uploaded.unwrap_or_default()) " by " (text(&blueprint, "created_by"))
                }
            }
            div.row {
                @if permissions.allows("deployment_create") { a.button.main href={(visitor.resource_url("blueprints", id)) "/deploy"} { "Create deployment" } }
                @if permissions.allows("blueprint_delete") { (delete_button(&visitor, "blueprints", "The blueprint and its files will be permanently deleted.")) }
            }
        }
        div.split {
            section aria-labelledby="makes" {
                h2 #makes { "Topology" }
                @if plan.nodes.is_empty() { p.dim { "No nodes." } }
                @else if plan.nodes.len() > MAX_DRAWN_NODES { p.dim { "The topology is too large to display (" (plan.nodes.len()) " nodes)." } }
                @else { (render_topology(&plan, None)) }
            }
            aside.stack {
                @if !missing_keys.is_empty() {
                    section aria-labelledby="missing" {
                        h2 #missing { "Missing dependencies" }
                        table { tbody { @for key in &missing_keys { tr {
                            td { code { (key) } } td.dim { "Secret" }
                            td.num { @if permissions.allows("secret_create") { a.button href={(visitor.page_url("/secrets")) "?new=New%20secret&key=" (encode(key))} { "Create" } } }
                        } } } }
                    }
                }
                section aria-labelledby="inputs" { h2 #inputs { "Inputs" } (render_inputs(&blueprint["plan"]["inputs"])) }
                section aria-labelledby="made" {
                    h2 #made { "Deployments" }
                    @if items(&deployments).is_empty() { p.dim { "No deployments yet." } }
                    ul.many { @for deployment in items(&deployments) {
                        @let (icon, status_text) = deployment_status(deployment);
                        li { a href=(visitor.resource_url("deployments", text(deployment, "id"))) { (icon.with_aria_label(status_text)) (display_name(deployment)) } }
                    } }
                }
            }
        }
    };
    Ok(Page::new(id, Tab::Blueprints, main))
}

/// Returns the secrets that the plan requires and that do not exist. If a reference is a path, its first element is the
/// key. Computed keys are skipped.
fn missing_secrets<'p>(plan: &'p Value, existing: &[Value]) -> BTreeSet<&'p str> {
    let existing: BTreeSet<&str> = existing.iter().map(|secret| text(secret, "key")).collect();
    let needed = plan["requirements"]["secrets"].as_array().into_iter().flatten();
    let needed = needed.filter_map(|secret| secret.as_str().or_else(|| secret[0].as_str()));
    needed.filter(|key| !existing.contains(key)).collect()
}

fn render_inputs(declared: &Value) -> Markup {
    let declared = declared.as_object().filter(|declared| !declared.is_empty());
    html! {
        @if let Some(declared) = declared {
            dl.pairs { @for (name, schema) in declared {
                dt { (name) }
                dd {
                    @match &schema["default"] {
                        Value::Null => span.dim { @if schema["required"] == false { "optional" } @else { "required" } },
                        Value::String(text) => (text),
                        other => code { (other) },
                    }
                    @let description = text(schema, "description");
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
        let found = missing_secrets(&plan, &[json!({"key": "c"})]);
        assert_eq!(found.into_iter().collect::<Vec<_>>(), ["a", "b"]);
    }
}
