//! What of a deployment runs, and what does not: its topology, and a panel for what is chosen in it.

use maud::{Markup, html};
use serde_json::Value;

use super::blueprint::NODES;
use super::deployment::pairs;
use super::topology::{Live, OfNodes, picture, plan_of};
use super::{charts, log};
use crate::api::{Refused, encode, items, text, total};
use crate::marks::{Mark, of_deployment, of_instance};
use crate::visitor::Visitor;
use crate::words::{count, grouped, sentence};

/// Instances of a node that are named. Of the others only those that are not well are.
const NAMED: usize = 60;
const INSTANCES: &str = "10000";
const WORDS: [(Mark, &str); 5] = [
    (Mark::Run, "run"),
    (Mark::Ill, "failed"),
    (Mark::Come, "coming"),
    (Mark::Go, "going"),
    (Mark::None, "not there"),
];

pub(super) async fn view(visitor: &Visitor, deployment: &Value) -> Result<Markup, Refused> {
    let of = ("deployment_id", visitor.id.as_str());
    let nodes = [
        of,
        ("_size", "1000"),
        ("_include", "id,type,type_hierarchy,relationships"),
    ];
    let by_state = [of, ("_target_field", "node_id"), ("_sub_field", "state")];
    let (nodes, counts) = tokio::join!(
        visitor.api.get("/nodes", &nodes),
        visitor.api.get("/summary/node_instances", &by_state)
    );
    let (nodes, counts, node, instance) = (nodes?, counts?, visitor.asked("node"), visitor.asked("instance"));
    // Of many instances a picture shows the states alone.
    let is_counted = |of: &&Value| counted(of) > NAMED && text(of, "node_id") != node && total(&nodes) <= NODES;
    let (many, few): (Vec<_>, Vec<_>) = items(&counts).iter().partition(is_counted);
    let mut query = vec![of, ("_size", INSTANCES), ("_include", "id,node_id,state")];
    query.extend(
        few.iter()
            .filter(|_| !many.is_empty())
            .map(|of| ("node_id", text(of, "node_id"))),
    );
    let instances = if few.is_empty() {
        Value::Null
    } else {
        visitor.api.get("/node-instances", &query).await?
    };
    let of_nodes = marked(items(&instances), &many, of_deployment(deployment).0 == Mark::Come);
    let own = |node: &Value| of_nodes.get(text(node, "id")).map_or(&[][..], Vec::as_slice);
    let panel = match (items(&nodes).iter().find(|known| text(known, "id") == node), instance) {
        (_, id) if !id.is_empty() => Some(of_one(visitor, id).await?),
        (Some(node), _) => Some(html! {
            aside.area aria-labelledby="chosen" {
                div.title { h2 #chosen { (text(node, "id")) } (close(visitor)) }
                p.dim { (text(node, "type")) }
                (named(visitor, own(node), ""))
            }
        }),
        _ => None,
    };
    let here = visitor.of("deployments", &visitor.id);
    let live = Live {
        instances: &of_nodes,
        page: &here,
        chosen: if instance.is_empty() { node } else { instance },
    };
    let number = |wanted: Mark| of_nodes.values().flatten().filter(|(mark, _)| *mark == wanted).count();
    Ok(html! {
        div.split[panel.is_some()] {
            section aria-labelledby="parts" {
                div.title {
                    h2 #parts { (sentence(&count(items(&counts).iter().map(counted).sum(), "instance"))) " of " (count(total(&nodes), "node")) }
                    span.legend {
                        @for (mark, words) in WORDS {
                            @let number = number(mark);
                            @if number > 0 { span { (mark.silent()) (grouped(number)) " " (words) } }
                        }
                    }
                }
                @if items(&nodes).len() <= NODES {
                    (picture(&plan_of(items(&nodes), &deployment["scaling_groups"]), Some(&live)))
                } @else {
                    div.stack { @for node in items(&nodes) { (of_node(visitor, node, own(node), instance)) } }
                }
            }
            @if let Some(panel) = panel { (panel) }
        }
    })
}

fn counted(item: &Value) -> usize {
    item["node_instances"].as_u64().unwrap_or_default() as usize
}

/// Instances, and items of a summary that stand for so many.
fn marked<'i>(instances: &'i [Value], summary: &[&'i Value], is_busy: bool) -> OfNodes<'i> {
    let states = summary.iter().flat_map(|of| {
        of["by state"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|state| (*of, state, counted(state)))
    });
    let mut of_nodes = OfNodes::new();
    for (of, one, times) in instances.iter().map(|one| (one, one, 1)).chain(states) {
        of_nodes
            .entry(text(of, "node_id"))
            .or_default()
            .extend(std::iter::repeat_n(
                (of_instance(text(one, "state"), is_busy), one),
                times,
            ));
    }
    of_nodes
}

fn close(visitor: &Visitor) -> Markup {
    html! { a.plain.close href=(visitor.of("deployments", &visitor.id)) aria-label="Close the panel" { "Close" } }
}

/// Instances by name, with their states.
fn named(visitor: &Visitor, own: &[(Mark, &Value)], chosen: &str) -> Markup {
    let shown = |(at, (mark, instance)): &(usize, &(Mark, &Value))| {
        *at < NAMED || *mark == Mark::Ill || text(instance, "id") == chosen
    };
    let named: Vec<_> = own
        .iter()
        .enumerate()
        .filter(shown)
        .map(|(_, instance)| instance)
        .collect();
    html! {
        ul.many {
            @for (mark, instance) in &named {
                @let id = text(instance, "id");
                li { a href={(visitor.of("deployments", &visitor.id)) "?instance=" (encode(id))} aria-current=[(id == chosen).then_some("true")] {
                    (mark.says(text(instance, "state"))) (id)
                } }
            }
        }
        @if own.len() > named.len() { p.dim.small { "And " (grouped(own.len() - named.len())) " more, none of them failed." } }
    }
}

/// A node with its instances.
fn of_node(visitor: &Visitor, node: &Value, own: &[(Mark, &Value)], chosen: &str) -> Markup {
    let run = own.iter().filter(|(mark, _)| *mark == Mark::Run).count();
    html! {
        section {
            div.title {
                div.row { h3 { (text(node, "id")) } span.dim.small { (text(node, "type")) } }
                span.dim.small { (grouped(run)) " of " (grouped(own.len())) " run" }
            }
            (named(visitor, own, chosen))
        }
    }
}

/// The panel of one instance.
async fn of_one(visitor: &Visitor, id: &str) -> Result<Markup, Refused> {
    let path = format!("/node-instances/{}", encode(id));
    let own_lines = [("node_instance_id", id)];
    let (instance, lines) = tokio::join!(visitor.api.get(&path, &[]), log::section(visitor, &own_lines));
    let (instance, lines) = (instance?, lines?);
    let charts = charts::of_instance(visitor, &instance).await;
    let relationships = instance["relationships"].as_array().into_iter().flatten();
    let of_instance = |id: &str| format!("{}?instance={}", visitor.of("deployments", &visitor.id), encode(id));
    Ok(html! {
        aside.area.stack aria-labelledby="chosen" {
            div.title { h2.mono #chosen { (id) } (close(visitor)) }
            dl.pairs {
                dt { "State" } dd { (text(&instance, "state")) }
                dt { "Node" } dd { (text(&instance, "node_id")) }
                @for relationship in relationships {
                    dt { (text(relationship, "type").rsplit('.').next().unwrap_or_default().replace('_', " ")) }
                    dd { a href=(of_instance(text(relationship, "target_id"))) { (text(relationship, "target_id")) } }
                }
            }
            section { h3 { "Runtime properties" } (pairs(&instance["runtime_properties"], "It has none.")) }
            (charts)
            (lines)
        }
    })
}
