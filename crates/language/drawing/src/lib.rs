//! Topology diagrams: renders a plan as SVG, or returns the coordinates for callers that do their own rendering.
//!
//! Contained nodes are nested inside their container, and scaling groups are dashed boxes around their members. Other
//! relationships are arrows that point from the source down to the target. The crate does no I/O. The running time is
//! linear in the size of the plan, except for sorting neighbours. No function recurses, so the nesting depth is
//! unlimited.

mod diagram;
mod layers;
mod layout;
mod route;
mod svg;
mod tree;

use conclave_blueprint::Plan;

pub use diagram::{Arrow, BoxKind, Diagram, PlacedBox, lay_out};

/// Renders a plan's topology as an SVG document.
pub fn svg(plan: &Plan) -> String {
    let tree = tree::Tree::new(plan);
    let layout = layout::Layout::new(&tree, &svg::labels(plan), false);
    svg::write(plan, &tree, &layout)
}

#[cfg(test)]
mod tests;
