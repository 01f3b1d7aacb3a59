//! The diagram as data: the coordinates of its boxes and arrows.

use conclave_blueprint::Plan;
use conclave_blueprint::plan::Node;

use super::layout::Layout;
use super::tree::Tree;
use super::{route, svg};

/// The plan element that a box represents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BoxKind {
    /// The node template at this index in the plan.
    Node(usize),
    /// The scaling group at this index in the plan.
    Group(usize),
}

/// A positioned box. The top 20 units are reserved for its name, and the next 15 for its type.
#[derive(Debug, Clone, PartialEq)]
pub struct PlacedBox {
    pub kind: BoxKind,
    /// Number of nodes that contain this box.
    pub depth: usize,
    /// Left edge.
    pub x: f64,
    /// Top edge.
    pub y: f64,
    pub width: f64,
    pub height: f64,
}

/// An arrow from a relationship's source to its target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Arrow {
    /// Index of the source node template.
    pub source: usize,
    /// Index of the target node template.
    pub target: usize,
    /// `connected`, `depends` or `other`.
    pub family: &'static str,
    /// The `d` attribute of an SVG path.
    pub path: String,
}

/// A topology with computed coordinates.
#[derive(Debug, Clone, PartialEq)]
pub struct Diagram {
    pub width: f64,
    pub height: f64,
    /// Boxes in drawing order: containers come before their children.
    pub boxes: Vec<PlacedBox>,
    /// Arrows, which are drawn on top of the boxes.
    pub arrows: Vec<Arrow>,
}

/// Lays out a plan. `content_size` returns the width and height of the content that a node shows below its name and
/// type.
pub fn lay_out(plan: &Plan, content_size: impl Fn(&Node) -> (f64, f64)) -> Diagram {
    let tree = Tree::new(plan);
    let mut labels = svg::labels(plan);
    for (label, node) in labels.iter_mut().zip(&plan.nodes) {
        let (width, height) = content_size(node);
        label.width = label.width.max(width);
        label.extra_height = height;
    }
    // The direction that needs less shrinking to fit a landscape screen is used.
    let overflow = |layout: &Layout| (layout.boxes[tree.root()].width / 1.9).max(layout.boxes[tree.root()].height);
    let [vertical, horizontal] = [false, true].map(|is_horizontal| Layout::new(&tree, &labels, is_horizontal));
    let layout = if overflow(&horizontal) < overflow(&vertical) {
        horizontal
    } else {
        vertical
    };
    let mut depths = vec![0; tree.parents.len()];
    for id in &tree.order {
        if let Some(parent) = tree.parents[*id] {
            depths[*id] = depths[parent] + usize::from(parent < tree.nodes);
        }
    }
    let bounds = layout.boxes[tree.root()];
    let placed = |id: usize| {
        let rect = layout.boxes[id];
        PlacedBox {
            kind: if tree.is_group(id) {
                BoxKind::Group(id - tree.nodes)
            } else {
                BoxKind::Node(id)
            },
            depth: depths[id],
            x: rect.x,
            y: rect.y,
            width: rect.width,
            height: rect.height,
        }
    };
    let arrows = tree.arrows.iter().zip(route::paths(&tree, &layout));
    let arrow = |(arrow, path): (&super::tree::Arrow, String)| {
        let relationship = plan.nodes.get(arrow.source)?.relationships.get(arrow.position)?;
        Some(Arrow {
            source: arrow.source,
            target: arrow.target,
            family: svg::family(relationship),
            path,
        })
    };
    Diagram {
        width: bounds.width,
        height: bounds.height,
        boxes: tree
            .order
            .iter()
            .copied()
            .filter(|id| *id != tree.root())
            .map(placed)
            .collect(),
        arrows: arrows.filter_map(arrow).collect(),
    }
}
