//! What does a blueprint make, and what does it need?

use std::collections::BTreeSet;
use std::sync::Arc;

use conclave_blueprint::Plan;
use conclave_runtime::clock;
use maud::{Markup, html};
use serde_json::Value;

use super::actions::deletion;
use super::overview::name;
use super::topology::picture;
use crate::api::{Refused, encode, items, text};
use crate::frame::{Page, Tab};
use crate::marks::of_deployment;
use crate::visitor::Visitor;
use crate::words::{ago, count, sentence, time};

/// Larger ones are not drawn.
pub(super) const NODES: usize = 300;

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, Refused> {
    let path = format!("/blueprints/{}", encode(&visitor.id));
    let made = [("blueprint_id", visitor.id.as_str()), ("_size", "100"), ("_sort", "id")];
    let secrets = [("_include", "key"), ("_size", "10000")];
    let (blueprint, deployments, secrets, rights) = tokio::join!(
        visitor.api.get(&path, &[]),
        visitor.api.get("/deployments", &made),
        visitor.api.get("/secrets", &secrets),
        visitor.rights(),
    );
    let (blueprint, deployments, rights) = (blueprint?, deployments?, rights?);
    let id = text(&blueprint, "id");
    let plan = Plan::from_json(&blueprint["plan"]).unwrap_or_default();
    let missing = match &secrets {
        Ok(secrets) => missing(&blueprint["plan"], items(secrets)),
        Err(_) => BTreeSet::new(),
    };
    let uploaded = time(&blueprint["created_at"]).map(|at| ago(at, clock::now()));
    let main = html! {
        p.crumb { a.plain href=(visitor.at("/blueprints")) { "Blueprints" } }
        div.head {
            div {
                h1 { (id) }
                p { (text(&blueprint, "description")) }
                p.dim {
                    (sentence(&count(plan.nodes.len(), "node"))) ", uploaded " (uploaded.unwrap_or_default()) " by " (text(&blueprint, "created_by"))
                }
            }
            div.row {
                @if rights.may("deployment_create") { a.button.main href={(visitor.of("blueprints", id)) "/deploy"} { "Create a deployment" } }
                @if rights.may("blueprint_delete") { (deletion(&visitor, "blueprints", "It is gone then, with its files.")) }
            }
        }
        div.split {
            section aria-labelledby="makes" {
                h2 #makes { "What it makes" }
                @if plan.nodes.is_empty() { p.dim { "No nodes." } }
                @else if plan.nodes.len() > NODES { p.dim { "A picture of " (plan.nodes.len()) " nodes says nothing." } }
                @else { (picture(&plan, None)) }
            }
            aside.stack {
                @if !missing.is_empty() {
                    section aria-labelledby="missing" {
                        h2 #missing { "Missing here" }
                        table { tbody { @for key in &missing { tr {
                            td { code { (key) } } td.dim { "secret" }
                            td.num { @if rights.may("secret_create") { a.button href={(visitor.at("/secrets")) "?new=New%20secret&key=" (encode(key))} { "Add" } } }
                        } } } }
                    }
                }
                section aria-labelledby="inputs" { h2 #inputs { "Inputs" } (inputs(&blueprint["plan"]["inputs"])) }
                section aria-labelledby="made" {
                    h2 #made { "Deployments" }
                    @if items(&deployments).is_empty() { p.dim { "None yet." } }
                    ul.many { @for deployment in items(&deployments) {
                        @let (mark, words) = of_deployment(deployment);
                        li { a href=(visitor.of("deployments", text(deployment, "id"))) { (mark.says(words)) (name(deployment)) } }
                    } }
                }
            }
        }
    };
    Ok(Page::new(id, Tab::Blueprints, main))
}

/// The secrets that it reads and that are not there. A name may be the first part of a path, or still be computed.
fn missing<'p>(plan: &'p Value, there: &[Value]) -> BTreeSet<&'p str> {
    let there: BTreeSet<&str> = there.iter().map(|secret| text(secret, "key")).collect();
    let needed = plan["requirements"]["secrets"].as_array().into_iter().flatten();
    let needed = needed.filter_map(|secret| secret.as_str().or_else(|| secret[0].as_str()));
    needed.filter(|key| !there.contains(key)).collect()
}

fn inputs(declared: &Value) -> Markup {
    let declared = declared.as_object().filter(|declared| !declared.is_empty());
    html! {
        @if let Some(declared) = declared {
            dl.pairs { @for (name, schema) in declared {
                dt { (name) }
                dd {
                    @match &schema["default"] {
                        Value::Null => span.dim { @if schema["required"] == false { "may be empty" } @else { "has no default" } },
                        Value::String(text) => (text),
                        other => code { (other) },
                    }
                    @let description = text(schema, "description");
                    @if !description.is_empty() { p.dim.small { (description) } }
                }
            } }
        } @else { p.dim { "It has none." } }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn secrets_that_are_not_there_are_named_once() {
        let plan = json!({"requirements": {"secrets": ["a", ["b", "part"], "b", {"get_input": "x"}, "c"]}});
        let found = missing(&plan, &[json!({"key": "c"})]);
        assert_eq!(found.into_iter().collect::<Vec<_>>(), ["a", "b"]);
    }
}
