//! A deployment's topology tab, with a side panel for the selected node or instance.

use maud::{Markup, html};
use serde_json::Value;

use super::blueprint::MAX_DRAWN_NODES;
use super::deployment::render_pairs;
use super::topology::{InstancesByNode, LiveState, plan_from_nodes, render_topology};
use super::{charts, log};
use crate::api::{ApiError, encode, items, text, total};
use crate::formatting::{capitalize, format_number, pluralize};
use crate::status_icons::{StatusIcon, deployment_status, instance_icon};
use crate::visitor::Visitor;

/// Maximum number of instances that are listed per node. Beyond this limit, only failed or selected instances are
/// listed.
const MAX_LISTED_INSTANCES: usize = 60;
const MAX_LOADED_INSTANCES: &str = "10000";
const LEGEND: [(StatusIcon, &str); 5] = [
    (StatusIcon::Active, "started"),
    (StatusIcon::Failed, "failed"),
    (StatusIcon::InProgress, "starting"),
    (StatusIcon::Stopping, "stopping"),
    (StatusIcon::NotCreated, "not created"),
];

pub(super) async fn view(visitor: &Visitor, deployment: &Value) -> Result<Markup, ApiError> {
    let entry = ("deployment_id", visitor.id.as_str());
    let nodes = [
        entry,
        ("_size", "1000"),
        ("_include", "id,type,type_hierarchy,relationships"),
    ];
    let by_state = [entry, ("_target_field", "node_id"), ("_sub_field", "state")];
    let (nodes, counts) = tokio::join!(
        visitor.api.get("/nodes", &nodes),
        visitor.api.get("/summary/node_instances", &by_state)
    );
    let (nodes, counts, node, instance) = (nodes?, counts?, visitor.param("node"), visitor.param("instance"));
    // For a node with many instances, the diagram needs only the counts by state.
    let is_summarized = |entry: &&Value| {
        instance_count(entry) > MAX_LISTED_INSTANCES
            && text(entry, "node_id") != node
            && total(&nodes) <= MAX_DRAWN_NODES
    };
    let (many, few): (Vec<_>, Vec<_>) = items(&counts).iter().partition(is_summarized);
    let mut query = vec![entry, ("_size", MAX_LOADED_INSTANCES), ("_include", "id,node_id,state")];
    query.extend(
        few.iter()
            .filter(|_| !many.is_empty())
            .map(|entry| ("node_id", text(entry, "node_id"))),
    );
    let instances = if few.is_empty() {
        Value::Null
    } else {
        visitor.api.get("/node-instances", &query).await?
    };
    let by_node = group_by_node(
        items(&instances),
        &many,
        deployment_status(deployment).0 == StatusIcon::InProgress,
    );
    let node_instances = |node: &Value| by_node.get(text(node, "id")).map_or(&[][..], Vec::as_slice);
    let panel = match (items(&nodes).iter().find(|known| text(known, "id") == node), instance) {
        (_, id) if !id.is_empty() => Some(render_instance_panel(visitor, id).await?),
        (Some(node), _) => Some(html! {
            aside.area aria-labelledby="chosen" {
                div.title { h2 #chosen { (text(node, "id")) } (render_close_link(visitor)) }
                p.dim { (text(node, "type")) }
                (instance_list(visitor, node_instances(node), ""))
            }
        }),
        _ => None,
    };
    let page_url = visitor.resource_url("deployments", &visitor.id);
    let live = LiveState {
        instances: &by_node,
        page: &page_url,
        selected: if instance.is_empty() { node } else { instance },
    };
    let number = |expected: StatusIcon| by_node.values().flatten().filter(|(icon, _)| *icon == expected).count();
    Ok(html! {
        div.split[panel.is_some()] {
            section aria-labelledby="parts" {
                div.title {
                    h2 #parts { (capitalize(&pluralize(items(&counts).iter().map(instance_count).sum(), "instance"))) ", " (pluralize(total(&nodes), "node")) }
                    span.legend {
                        @for (icon, caption) in LEGEND {
                            @let number = number(icon);
                            @if number > 0 { span { (icon.decorative()) (format_number(number)) " " (caption) } }
                        }
                    }
                }
                @if items(&nodes).len() <= MAX_DRAWN_NODES {
                    (render_topology(&plan_from_nodes(items(&nodes), &deployment["scaling_groups"]), Some(&live)))
                } @else {
                    div.stack { @for node in items(&nodes) { (render_node(visitor, node, node_instances(node), instance)) } }
                }
            }
            @if let Some(panel) = panel { (panel) }
        }
    })
}

fn instance_count(item: &Value) -> usize {
    item["node_instances"].as_u64().unwrap_or_default() as usize
}

/// Groups instances by node, with their status icons. Each `summary` entry is expanded to as many entries as it counts.
fn group_by_node<'i>(instances: &'i [Value], summary: &[&'i Value], is_busy: bool) -> InstancesByNode<'i> {
    let states = summary.iter().flat_map(|entry| {
        entry["by state"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|state| (*entry, state, instance_count(state)))
    });
    let mut by_node = InstancesByNode::new();
    for (entry, instance, times) in instances.iter().map(|instance| (instance, instance, 1)).chain(states) {
        by_node
            .entry(text(entry, "node_id"))
            .or_default()
            .extend(std::iter::repeat_n(
                (instance_icon(text(instance, "state"), is_busy), instance),
                times,
            ));
    }
    by_node
}

fn render_close_link(visitor: &Visitor) -> Markup {
    html! { a.plain.close href=(visitor.resource_url("deployments", &visitor.id)) aria-label="Close panel" { "Close" } }
}

/// Renders a list of instances with their IDs and states.
fn instance_list(visitor: &Visitor, node_instances: &[(StatusIcon, &Value)], selected: &str) -> Markup {
    let is_listed = |(at, (icon, instance)): &(usize, &(StatusIcon, &Value))| {
        *at < MAX_LISTED_INSTANCES || *icon == StatusIcon::Failed || text(instance, "id") == selected
    };
    let instance_list: Vec<_> = node_instances
        .iter()
        .enumerate()
        .filter(is_listed)
        .map(|(_, instance)| instance)
        .collect();
    html! {
        ul.many {
            @for (icon, instance) in &instance_list {
                @let id = text(instance, "id");
                li { a href={(visitor.resource_url("deployments", &visitor.id)) "?instance=" (encode(id))} aria-current=[(id == selected).then_some("true")] {
                    (icon.with_aria_label(text(instance, "state"))) (id)
                } }
            }
        }
        @if node_instances.len() > instance_list.len() { p.dim.small { (format_number(node_instances.len() - instance_list.len())) " more not shown (none failed)." } }
    }
}

/// Renders a node and its instances, for topologies that are too large to draw.
fn render_node(visitor: &Visitor, node: &Value, node_instances: &[(StatusIcon, &Value)], selected: &str) -> Markup {
    let started = node_instances
        .iter()
        .filter(|(icon, _)| *icon == StatusIcon::Active)
        .count();
    html! {
        section {
            div.title {
                div.row { h3 { (text(node, "id")) } span.dim.small { (text(node, "type")) } }
                span.dim.small { (format_number(started)) " of " (format_number(node_instances.len())) " started" }
            }
            (instance_list(visitor, node_instances, selected))
        }
    }
}

/// Renders the side panel for one instance.
async fn render_instance_panel(visitor: &Visitor, id: &str) -> Result<Markup, ApiError> {
    let path = format!("/node-instances/{}", encode(id));
    let log_filters = [("node_instance_id", id)];
    let (instance, lines) = tokio::join!(visitor.api.get(&path, &[]), log::section(visitor, &log_filters));
    let (instance, lines) = (instance?, lines?);
    let charts = charts::render_for_instance(visitor, &instance).await;
    let relationships = instance["relationships"].as_array().into_iter().flatten();
    let instance_url = |id: &str| {
        format!(
            "{}?instance={}",
            visitor.resource_url("deployments", &visitor.id),
            encode(id)
        )
    };
    Ok(html! {
        aside.area.stack aria-labelledby="chosen" {
            div.title { h2.mono #chosen { (id) } (render_close_link(visitor)) }
            dl.pairs {
                dt { "State" } dd { (text(&instance, "state")) }
                dt { "Node" } dd { (text(&instance, "node_id")) }
                @for relationship in relationships {
                    dt { (text(relationship, "type").rsplit('.').next().unwrap_or_default().replace('_', " ")) }
                    dd { a href=(instance_url(text(relationship, "target_id"))) { (text(relationship, "target_id")) } }
                }
            }
            section { h3 { "Runtime properties" } (render_pairs(&instance["runtime_properties"], "No runtime properties.")) }
            (charts)
            (lines)
        }
    })
}
