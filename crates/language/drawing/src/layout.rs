//! Computes the position and size of every box.

use super::layers::{Layers, Slot, arrange};
use super::tree::{BoxId, Tree};

/// Gap between siblings. `PADDING` is the gap between a box and its children.
const GAP: f64 = 28.0;
const PADDING: f64 = 20.0;
/// Gap between layers, which leaves space for arrows to bend.
const LAYER_GAP: f64 = 56.0;
/// Width reserved for an arrow that passes through a layer.
const DUMMY_SLOT_WIDTH: f64 = 14.0;
/// Height of a box's header, which holds its name and type.
pub(crate) const HEADER: f64 = 46.0;
/// Height of a scaling group's header, which holds its name.
pub(crate) const GROUP_HEADER: f64 = 26.0;
const BOX_WIDTH_MIN: f64 = 150.0;
const BOX_WIDTH_MAX: f64 = 420.0;
/// Maximum width of a row of unconnected siblings, unless a single sibling is wider.
const ROW_WIDTH: f64 = 1_100.0;
const COLUMN_BOXES_MAX: usize = 6;

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Rect {
    pub(crate) x: f64,
    pub(crate) y: f64,
    pub(crate) width: f64,
    pub(crate) height: f64,
}

impl Rect {
    pub(crate) fn middle(&self) -> f64 {
        self.x + self.width / 2.0
    }

    pub(crate) fn bottom(&self) -> f64 {
        self.y + self.height
    }

    pub(crate) fn right(&self) -> f64 {
        self.x + self.width
    }
}

/// The positions of all boxes and the waypoints of all arrows.
#[derive(Debug, Default)]
pub(crate) struct Layout {
    pub(crate) boxes: Vec<Rect>,
    /// For each arrow, its waypoints between the outermost boxes that contain its two ends.
    pub(crate) points: Vec<Vec<(f64, f64)>>,
    /// Whether the outermost layers run from left to right instead of downwards.
    pub(crate) is_horizontal: bool,
}

/// The layout of a box's children, relative to its top-left corner. It is computed before the box itself is positioned.
#[derive(Debug, Default)]
struct InnerLayout {
    /// Top-left corner of each child.
    corners: Vec<(BoxId, f64, f64)>,
    /// Waypoints by arrow index.
    points: Vec<(usize, Vec<(f64, f64)>)>,
}

/// Estimates the width of a string in the diagram's font.
pub(crate) fn text_width(text: &str, size: f64) -> f64 {
    text.chars()
        .map(|character| if character.is_ascii() { 0.61 } else { 0.95 })
        .sum::<f64>()
        * size
}

/// The space that a box needs for its own content, excluding its children.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Label {
    /// Width of the widest line.
    pub(crate) width: f64,
    /// Additional height below the name and type.
    pub(crate) extra_height: f64,
}

impl Layout {
    pub(crate) fn new(tree: &Tree, labels: &[Label], is_horizontal: bool) -> Self {
        let mut arrows: Vec<Vec<(usize, BoxId, BoxId)>> = vec![Vec::new(); tree.children.len()];
        for (index, arrow) in tree.arrows.iter().enumerate() {
            if let Some((container, source, target)) = tree.siblings(*arrow) {
                arrows[container].push((index, source, target));
            }
        }
        let mut sizes = vec![(0.0, 0.0); tree.children.len()];
        let mut inner_layouts: Vec<InnerLayout> = Vec::new();
        inner_layouts.resize_with(tree.children.len(), InnerLayout::default);
        // Children are measured before their container.
        for id in tree.order.iter().rev().copied() {
            let label = labels.get(id).copied().unwrap_or_default();
            let width = label.width.clamp(BOX_WIDTH_MIN, BOX_WIDTH_MAX);
            let height = HEADER + label.extra_height;
            if tree.children[id].is_empty() && id != tree.root() {
                sizes[id] = (width, height);
                continue;
            }
            let header = match id {
                _ if id == tree.root() => 0.0,
                _ if tree.is_group(id) => GROUP_HEADER,
                _ => height,
            };
            let (inner, size) = match is_horizontal && id == tree.root() {
                true => place_horizontally(&tree.children[id], &arrows[id], &sizes),
                // In a single column, no sibling is in the way of an arrow that leaves sideways.
                false => place_children(&tree.children[id], &arrows[id], &sizes, header, is_horizontal),
            };
            inner_layouts[id] = inner;
            sizes[id] = (size.0.max(width), size.1.max(height));
        }
        Self {
            is_horizontal,
            ..Self::from_inner_layouts(tree, &sizes, inner_layouts)
        }
    }

    fn from_inner_layouts(tree: &Tree, sizes: &[(f64, f64)], inner_layouts: Vec<InnerLayout>) -> Self {
        let mut layout = Self {
            boxes: sizes
                .iter()
                .map(|(width, height)| Rect {
                    width: *width,
                    height: *height,
                    ..Rect::default()
                })
                .collect(),
            points: vec![Vec::new(); tree.arrows.len()],
            is_horizontal: false,
        };
        for id in &tree.order {
            let Rect { x, y, .. } = layout.boxes[*id];
            for (child, left, top) in &inner_layouts[*id].corners {
                layout.boxes[*child].x = x + left;
                layout.boxes[*child].y = y + top;
            }
            for (arrow, points) in &inner_layouts[*id].points {
                layout.points[*arrow] = points.iter().map(|(left, top)| (x + left, y + top)).collect();
            }
        }
        layout
    }
}

/// Like [`place_children`], with the axes swapped.
fn place_horizontally(
    children: &[BoxId],
    arrows: &[(usize, BoxId, BoxId)],
    sizes: &[(f64, f64)],
) -> (InnerLayout, (f64, f64)) {
    let swapped: Vec<_> = sizes.iter().map(|(width, height)| (*height, *width)).collect();
    let (mut inner, (height, width)) = place_children(children, arrows, &swapped, 0.0, false);
    let corners = inner.corners.iter_mut().map(|(_, x, y)| (x, y));
    let points = inner
        .points
        .iter_mut()
        .flat_map(|(_, points)| points)
        .map(|(x, y)| (x, y));
    corners.chain(points).for_each(|(x, y)| std::mem::swap(x, y));
    (inner, (width, height))
}

/// Positions siblings below a header: connected ones in layers, the others in rows. Returns their positions and the
/// total size.
fn place_children(
    children: &[BoxId],
    arrows: &[(usize, BoxId, BoxId)],
    sizes: &[(f64, f64)],
    header: f64,
    prefers_column: bool,
) -> (InnerLayout, (f64, f64)) {
    let position = |id: BoxId| children.binary_search(&id).unwrap_or_default();
    // Children are sorted by ID. Several arrows between the same pair count once for the arrangement.
    let pairs: Vec<(usize, usize)> = arrows
        .iter()
        .map(|(_, source, target)| (position(*source), position(*target)))
        .collect();
    let layers = arrange(children.len(), &pairs);
    let mut inner = InnerLayout::default();
    let layered = place_layers(children, arrows, sizes, header, &layers, &mut inner);
    let mut placed = vec![false; children.len()];
    for (source, target) in pairs {
        placed[source] = true;
        placed[target] = true;
    }
    let unconnected: Vec<BoxId> = children
        .iter()
        .zip(placed)
        .filter(|(_, placed)| !placed)
        .map(|(id, _)| *id)
        .collect();
    let rows = place_rows(
        &unconnected,
        sizes,
        layered.1,
        layered.0,
        prefers_column && unconnected.len() <= COLUMN_BOXES_MAX,
        &mut inner,
    );
    let width = layered.0.max(rows.0);
    let height = rows.1.max(layered.1);
    (inner, (width + 2.0 * PADDING, height + PADDING))
}

/// Positions the layered siblings. Returns the width of the layers and their bottom edge.
fn place_layers(
    children: &[BoxId],
    arrows: &[(usize, BoxId, BoxId)],
    sizes: &[(f64, f64)],
    header: f64,
    layers: &Layers,
    inner: &mut InnerLayout,
) -> (f64, f64) {
    let width_of = |slot: &Slot| match slot {
        Slot::Item(item) => sizes[children[*item]].0,
        Slot::Dummy(_) => DUMMY_SLOT_WIDTH,
    };
    let widths: Vec<f64> = layers
        .rows
        .iter()
        .map(|row| row.iter().map(width_of).sum::<f64>() + GAP * row.len().saturating_sub(1) as f64)
        .collect();
    let width = widths.iter().copied().fold(0.0, f64::max);
    let mut top = header + PADDING;
    let mut points: Vec<Vec<(f64, f64)>> = vec![Vec::new(); arrows.len()];
    for (row, row_width) in layers.rows.iter().zip(&widths) {
        let height = row
            .iter()
            .map(|slot| match slot {
                Slot::Item(item) => sizes[children[*item]].1,
                Slot::Dummy(_) => 0.0,
            })
            .fold(0.0, f64::max);
        // A short row is spread out slightly, so that connected boxes line up vertically more often.
        let spread = ((width - row_width) / (row.len() + 1) as f64).min(GAP * 3.0);
        let total = row_width + spread * row.len().saturating_sub(1) as f64;
        let mut left = PADDING + (width - total) / 2.0;
        for slot in row {
            match slot {
                Slot::Item(item) => {
                    let id = children[*item];
                    inner.corners.push((id, left, top + (height - sizes[id].1) / 2.0));
                }
                Slot::Dummy(arrow) => {
                    let middle = left + DUMMY_SLOT_WIDTH / 2.0;
                    points[*arrow].extend([(middle, top), (middle, top + height)]);
                }
            }
            left += width_of(slot) + GAP + spread;
        }
        top += height + LAYER_GAP;
    }
    for ((index, _, _), mut points) in arrows.iter().zip(points) {
        // An arrow that points up crosses the layers from bottom to top.
        let upwards = layers.dummy_slots.get(inner.points.len()).is_some_and(|slots| {
            slots
                .first()
                .zip(slots.last())
                .is_some_and(|(first, last)| first.0 > last.0)
        });
        if upwards {
            points.reverse();
        }
        inner.points.push((*index, points));
    }
    let bottom = if layers.rows.is_empty() {
        header + PADDING
    } else {
        top - LAYER_GAP
    };
    (width, bottom)
}

/// Positions siblings in rows, starting at `top`. Returns the width of the rows and their bottom edge.
fn place_rows(
    unconnected: &[BoxId],
    sizes: &[(f64, f64)],
    top: f64,
    width: f64,
    is_column: bool,
    inner: &mut InnerLayout,
) -> (f64, f64) {
    if unconnected.is_empty() {
        return (0.0, top);
    }
    let total: f64 = unconnected
        .iter()
        .map(|id| (sizes[*id].0 + GAP) * (sizes[*id].1 + GAP))
        .sum();
    // The block is about half as high as it is wide, and at least as wide as the layers above and the widest sibling.
    let widest = unconnected.iter().map(|id| sizes[*id].0).fold(0.0, f64::max);
    let target_width = (total * 1.8).sqrt().clamp(widest, ROW_WIDTH.max(widest)).max(width);
    let mut top = if width > 0.0 { top + LAYER_GAP } else { top };
    let mut left = PADDING;
    let mut height = 0.0_f64;
    let mut used = 0.0_f64;
    for id in unconnected {
        let (own_width, own_height) = sizes[*id];
        if left > PADDING && (is_column || left + own_width > PADDING + target_width) {
            top += height + GAP;
            (left, height) = (PADDING, 0.0);
        }
        inner.corners.push((*id, left, top));
        used = used.max(left + own_width - PADDING);
        left += own_width + GAP;
        height = height.max(own_height);
    }
    (used, top + height)
}
