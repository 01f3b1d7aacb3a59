//! Topology diagrams: one box per node, with its instances inside.

use std::collections::BTreeMap;
use std::sync::Arc;

use conclave_blueprint::plan::{Node, Relationship};
use conclave_blueprint::{Plan, Text};
use conclave_drawing::{BoxKind, Diagram, PlacedBox, lay_out};
use conclave_model::stored::{self, ScalingProperties};
use maud::{Markup, html};
use serde_json::{Value, json};

use crate::api::encode;
use crate::formatting::{format_number, truncate};
use crate::status_icons::StatusIcon;

/// Maximum number of instances that a box shows as individual cells. Larger nodes show a bar of counts.
const MAX_CELLS: usize = 60;
/// A small diagram is enlarged by up to this factor to fill the page.
const MAX_SCALE: f64 = 1.4;
const CELLS_PER_ROW: usize = 10;
/// Distance from one cell to the next, which is the minimum size of a link for touch screens.
const CELL_SPACING: f64 = 24.0;
/// Padding between a box's edge and its content.
const INSET: f64 = 12.0;
/// Distance from a box's top edge to its first row of cells.
const CELLS_TOP: f64 = 42.0;

/// Instances and their status icons, by node ID.
pub(super) type InstancesByNode<'i> = BTreeMap<&'i str, Vec<Cell<'i>>>;

/// An instance in a diagram. Its ID is empty if only the number of such instances is known.
#[derive(Clone, Copy)]
pub(super) struct Cell<'i> {
    pub(super) icon: StatusIcon,
    pub(super) id: &'i str,
    pub(super) state: &'i str,
}

/// The fields of a node, or of one of its relationships, that a diagram needs.
#[derive(Default, serde::Deserialize)]
#[serde(default)]
pub(super) struct NodeOutline {
    #[serde(alias = "target_id")]
    pub(super) id: String,
    #[serde(rename = "type")]
    pub(super) type_name: String,
    type_hierarchy: Vec<String>,
    relationships: Vec<NodeOutline>,
}

/// The runtime state that a deployment's diagram shows.
pub(super) struct LiveState<'i> {
    pub(super) instances: &'i InstancesByNode<'i>,
    /// URL of the deployment page.
    pub(super) page: &'i str,
    /// ID of the selected node or instance.
    pub(super) selected: &'i str,
}

/// Returns the type hierarchy, from the root type to the most derived type.
fn hierarchy(item: &NodeOutline) -> Arc<Vec<Text>> {
    Arc::new(
        item.type_hierarchy
            .iter()
            .map(|name| Text::from(name.as_str()))
            .collect(),
    )
}

/// Builds a minimal plan for drawing from the API's list of a deployment's nodes.
pub(super) fn plan_from_nodes(nodes: &[NodeOutline], scaling_groups: &Value) -> Plan {
    let relationship = |item: &NodeOutline| Relationship {
        type_name: item.type_name.as_str().into(),
        target_id: item.id.as_str().into(),
        type_hierarchy: hierarchy(item),
        ..Relationship::default()
    };
    let node = |item: &NodeOutline| Node {
        name: item.id.as_str().into(),
        id: item.id.as_str().into(),
        type_name: item.type_name.as_str().into(),
        type_hierarchy: hierarchy(item),
        relationships: item.relationships.iter().map(relationship).collect(),
        ..Node::default()
    };
    let groups = conclave_blueprint::Value::from(scaling_groups);
    Plan {
        nodes: nodes.iter().map(node).collect(),
        scaling_groups: groups.as_map().cloned().unwrap_or_default(),
        ..Plan::default()
    }
}

pub(super) fn render_topology(plan: &Plan, live: Option<&LiveState<'_>>) -> Markup {
    let number = |node: &Node| live.map_or(0, |live| live.instances.get(&*node.name).map_or(0, Vec::len));
    let content_size = |node: &Node| match number(node) {
        0 => (0.0, 0.0),
        number if number > MAX_CELLS => (0.0, CELL_SPACING + 4.0),
        number => {
            let columns = number.min(CELLS_PER_ROW);
            let rows = number.div_ceil(CELLS_PER_ROW);
            (
                // The name of a node with several instances shares its line with their count.
                (columns as f64 * CELL_SPACING + 2.0 * INSET).max(if number > 1 {
                    110.0 + node.name.len() as f64 * 7.5
                } else {
                    0.0
                }),
                rows as f64 * CELL_SPACING - 4.0,
            )
        }
    };
    let Diagram {
        width,
        height,
        boxes,
        arrows,
    } = lay_out(plan, content_size);
    let name = |at: usize| plan.nodes.get(at).map_or("", |node| &node.name);
    html! {
        @let zoom_buttons = [("0.8", "−", "Zoom out"), ("1.25", "+", "Zoom in"), ("0", "Fit", "Fit")];
        div.legend.zoom { @for (factor, caption, name) in zoom_buttons {
            button.quiet type="button" data-zoom=(factor) aria-label=(name) { (caption) }
        } }
        figure.picture.topology tabindex="0" aria-label="Topology" {
            svg.plan width=((width * MAX_SCALE).ceil()) height=((height * MAX_SCALE).ceil())
                viewBox={"0 0 " (width.ceil()) " " (height.ceil())} role="group" aria-label="Topology"
            {
                marker #tip viewBox="0 0 8 8" refX="7" refY="4" markerWidth="8" markerHeight="8" orient="auto" {
                    path.tip d="M0 0l8 4-8 4z" {}
                }
                @for placed in &boxes {
                    @match placed.kind {
                        BoxKind::Node(at) => {
                            @if let Some(node) = plan.nodes.get(at) { (node_box(node, placed, live)) }
                        },
                        BoxKind::Group(at) => {
                            rect.group x=(placed.x) y=(placed.y) width=(placed.width) height=(placed.height) rx="8" {}
                            text.t x=(placed.x + INSET) y=(placed.y + 18.0) {
                                (plan.scaling_groups.keys().nth(at).map_or("", |name| name)) " (scaling group)"
                            }
                        },
                    }
                }
                @for arrow in &arrows {
                    path.link.dep[arrow.family != "connected"] d=(arrow.path) marker-end="url(#tip)" {
                        title { (name(arrow.source)) " depends on " (name(arrow.target)) }
                    }
                }
            }
        }
    }
}

fn default_instances(node: &Node) -> Option<i64> {
    let properties: ScalingProperties = stored::read(&json!(node.scalable()));
    properties.default_instances
}

fn node_box(node: &Node, placed: &PlacedBox, live: Option<&LiveState<'_>>) -> Markup {
    let x = placed.x;
    let y = placed.y;
    let instances = live.map_or(&[][..], |live| {
        live.instances.get(&*node.name).map_or(&[], Vec::as_slice)
    });
    let started = instances.iter().filter(|cell| cell.icon == StatusIcon::Active).count();
    let count_text = match (live, instances.len()) {
        (None, _) => match default_instances(node) {
            Some(1) | None => String::new(),
            Some(number) => format!("× {number}"),
        },
        (_, 1) => String::new(),
        (_, all) if started == all => format!("{} started", format_number(all)),
        (_, all) => format!("{}/{} started", format_number(started), format_number(all)),
    };
    // A character is about 6.5 units wide.
    let max_chars = |taken: usize| (((placed.width - 2.0 * INSET) / 6.5) as usize).saturating_sub(taken);
    let label = html! {
        rect class=(if placed.depth.is_multiple_of(2) { "host" } else { "node" }) x=(x) y=(y) width=(placed.width)
            height=(placed.height) rx="6" {}
        text.b x=(x + INSET) y=(y + 19.0) { (truncate(&node.name, max_chars(count_text.len()))) }
        text.t x=(x + INSET) y=(y + 34.0) {
            (truncate(node.type_name.rsplit('.').next().unwrap_or_default(), max_chars(0)))
        }
        text.t x=(x + placed.width - INSET) y=(y + 19.0) text-anchor="end" { (count_text) }
    };
    html! {
        @match live {
            Some(live) => {
                a href={(live.page) "?node=" (encode(&node.name))}
                    aria-current=[(live.selected == &*node.name).then_some("true")]
                {
                    (label)
                }
                @if instances.len() > MAX_CELLS { (bar(instances, placed)) } @else { (cells(instances, placed, live)) }
            },
            None => g { (label) },
        }
    }
}

/// Renders one icon per instance, which links to its side panel. The keyboard reaches healthy ones through their node.
fn cells(instances: &[Cell<'_>], placed: &PlacedBox, live: &LiveState<'_>) -> Markup {
    html! {
        g.cells {
            @for (at, Cell { icon, id, state }) in instances.iter().enumerate() {
                @let x = placed.x + INSET + (at % CELLS_PER_ROW) as f64 * CELL_SPACING;
                @let y = placed.y + CELLS_TOP + (at / CELLS_PER_ROW) as f64 * CELL_SPACING;
                a href={(live.page) "?instance=" (encode(id))}
                    tabindex=[(*icon > StatusIcon::Warning).then_some("-1")]
                {
                    title { (id) ", " (state) }
                    rect.hit x=(x - 6.0) y=(y - 6.0) width="24" height="24" rx="4" {}
                    use class=(icon.name()) href={"#" (icon.name())} x=(x) y=(y) width="12" height="12" {}
                    @if live.selected == *id { rect.ring x=(x - 2.5) y=(y - 2.5) width="17" height="17" rx="4.5" {} }
                }
            }
        }
    }
}

/// Renders a stacked bar of instance counts by state.
fn bar(instances: &[Cell<'_>], placed: &PlacedBox) -> Markup {
    let width = placed.width - 2.0 * INSET;
    let mut from = placed.x + INSET;
    let mut parts = Vec::new();
    for (expected, class) in [
        (StatusIcon::Failed, "bad"),
        (StatusIcon::Retrying, "late"),
        (StatusIcon::Warning, "late"),
        (StatusIcon::InProgress, "busy"),
        (StatusIcon::Stopping, "off"),
        (StatusIcon::NotCreated, "blank"),
        (StatusIcon::Active, "good"),
    ] {
        let number = instances.iter().filter(|cell| cell.icon == expected).count();
        // Each state has a minimum width, so that a single failure stays visible.
        let part = (width * number as f64 / instances.len() as f64).max(if number > 0 { 3.0 } else { 0.0 });
        parts.push((class, from, part, number));
        from += part;
    }
    html! {
        @for (class, from, part, number) in parts {
            @if number > 0 {
                rect class=(class) x=(format!("{from:.1}")) y=(placed.y + CELLS_TOP + 2.0) width=(format!("{part:.1}"))
                    height="8"
                {
                    title { (format_number(number)) }
                }
            }
        }
    }
}
