//! Routes arrows between boxes.

use std::fmt::Write;

use super::layout::{Layout, Rect};
use super::tree::Tree;

/// Maximum spacing between arrow endpoints on one side of a box.
const SPACING_MAX: f64 = 16.0;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Side {
    Top,
    Bottom,
    Left,
    Right,
}

#[derive(Debug, Clone, Copy)]
struct Endpoint {
    side: Side,
    /// Coordinate, along this side, of the arrow's next point. Endpoints are sorted by it.
    towards: f64,
    at: (f64, f64),
}

/// Returns the `d` attribute of the SVG path for each arrow.
pub(crate) fn paths(tree: &Tree, layout: &Layout) -> Vec<String> {
    let mut ends: Vec<[Endpoint; 2]> = tree
        .arrows
        .iter()
        .zip(&layout.points)
        .map(|(arrow, points)| {
            let source = layout.boxes[arrow.source];
            let target = layout.boxes[arrow.target];
            if layout.is_horizontal
                && tree
                    .siblings(*arrow)
                    .is_some_and(|(container, ..)| container == tree.root())
            {
                let sideways = |own: &Rect, other: &Rect, next: Option<&(f64, f64)>| Endpoint {
                    side: if other.x >= own.right() {
                        Side::Right
                    } else {
                        Side::Left
                    },
                    towards: next.map_or(middle_of(other), |point| point.1),
                    at: (0.0, 0.0),
                };
                return [
                    sideways(&source, &target, points.first()),
                    sideways(&target, &source, points.last()),
                ];
            }
            let first = points.first().copied().unwrap_or((target.middle(), middle_of(&target)));
            let last = points.last().copied().unwrap_or((source.middle(), middle_of(&source)));
            [end(&source, &target, first), end(&target, &source, last)]
        })
        .collect();
    spread_endpoints(tree, layout, &mut ends);
    ends.iter()
        .zip(&layout.points)
        .map(|(ends, points)| path(ends, points))
        .collect()
}

fn middle_of(rect: &Rect) -> f64 {
    rect.y + rect.height / 2.0
}

/// Chooses the side of `own` that faces the other box: the top or bottom if the boxes do not overlap vertically.
fn end(own: &Rect, other: &Rect, towards: (f64, f64)) -> Endpoint {
    let side = if other.y >= own.bottom() || (own.y <= other.y && other.bottom() <= own.bottom()) {
        // The other box is below this one or inside it. In the second case, the arrow runs inwards from the bottom
        // edge.
        Side::Bottom
    } else if other.bottom() <= own.y || (other.y <= own.y && own.bottom() <= other.bottom()) {
        Side::Top
    } else if other.x >= own.right() {
        Side::Right
    } else {
        Side::Left
    };
    let along = if matches!(side, Side::Top | Side::Bottom) {
        towards.0
    } else {
        towards.1
    };
    Endpoint {
        side,
        towards: along,
        at: (0.0, 0.0),
    }
}

/// Gives each endpoint a distinct position on its side, ordered by the direction of the arrows.
fn spread_endpoints(tree: &Tree, layout: &Layout, ends: &mut [[Endpoint; 2]]) {
    let mut by_side: Vec<(usize, Side, f64, usize, usize)> = Vec::with_capacity(ends.len() * 2);
    for (index, (arrow, pair)) in tree.arrows.iter().zip(ends.iter()).enumerate() {
        for (which, id) in [arrow.source, arrow.target].into_iter().enumerate() {
            by_side.push((id, pair[which].side, pair[which].towards, index, which));
        }
    }
    by_side.sort_by(|left, right| {
        (left.0, left.1)
            .cmp(&(right.0, right.1))
            .then(left.2.total_cmp(&right.2))
    });
    for group in by_side.chunk_by(|left, right| (left.0, left.1) == (right.0, right.1)) {
        let Some((id, side, ..)) = group.first().copied() else {
            continue;
        };
        let rect = layout.boxes[id];
        let (start, length) = match side {
            Side::Top | Side::Bottom => (rect.x, rect.width),
            Side::Left | Side::Right => (rect.y, rect.height),
        };
        let spacing = (length * 0.8 / group.len() as f64).min(SPACING_MAX);
        let first = start + length / 2.0 - spacing * (group.len() - 1) as f64 / 2.0;
        for (position, (.., index, which)) in group.iter().enumerate() {
            let along = first + spacing * position as f64;
            ends[*index][*which].at = match side {
                Side::Top => (along, rect.y),
                Side::Bottom => (along, rect.bottom()),
                Side::Left => (rect.x, along),
                Side::Right => (rect.right(), along),
            };
        }
    }
}

/// Returns the point at `distance` from an endpoint, in the direction that its side faces.
fn control_point(end: &Endpoint, distance: f64) -> (f64, f64) {
    let (x, y) = end.at;
    match end.side {
        Side::Top => (x, y - distance),
        Side::Bottom => (x, y + distance),
        Side::Left => (x - distance, y),
        Side::Right => (x + distance, y),
    }
}

/// Builds a Bézier curve between the two endpoints, through the given waypoints.
fn path(ends: &[Endpoint; 2], points: &[(f64, f64)]) -> String {
    let mut d = String::new();
    let start = ends[0].at;
    let finish = ends[1].at;
    let _ = write!(d, "M{:.1} {:.1}", start.0, start.1);
    let mut current = start;
    let control_distance = |from: (f64, f64), to: (f64, f64)| {
        ((to.1 - from.1).abs().max((to.0 - from.0).abs() * 0.35) * 0.5).clamp(12.0, 90.0)
    };
    let mut next_control: Option<(f64, f64)> = None;
    let stops = points
        .iter()
        .copied()
        .map(|point| (point, None))
        .chain([(finish, Some(&ends[1]))]);
    for (stop, end) in stops {
        let distance = control_distance(current, stop);
        // A waypoint is passed in the direction in which the arrow leaves its source.
        let (across, down) = match ends[0].side {
            Side::Left | Side::Right => (distance.copysign(stop.0 - current.0), 0.0),
            Side::Top | Side::Bottom => (0.0, distance.copysign(stop.1 - current.1)),
        };
        let first = next_control.unwrap_or_else(|| control_point(&ends[0], distance));
        let second = match end {
            Some(end) => control_point(end, distance),
            None => (stop.0 - across, stop.1 - down),
        };
        let _ = write!(
            d,
            "C{:.1} {:.1} {:.1} {:.1} {:.1} {:.1}",
            first.0, first.1, second.0, second.1, stop.0, stop.1
        );
        current = stop;
        next_control = Some((stop.0 + across, stop.1 + down));
    }
    d
}
