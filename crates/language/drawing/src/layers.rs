//! Layered layout of sibling boxes: assigns layers so that arrows point down, and orders each layer to reduce
//! crossings.

use rustc_hash::FxHashMap as HashMap;

/// Number of sweeps over the layers during crossing reduction.
const SWEEPS: usize = 6;
/// Maximum number of dummy slots for arrows that span several layers. Above this limit, no dummy slots are created,
/// because the arrows would be unreadable anyway.
const MAX_DUMMY_SLOTS: usize = 20_000;

/// An entry in a layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Slot {
    /// A sibling, identified by its index.
    Item(usize),
    /// A dummy slot that reserves space for the arrow with this index to pass through the layer.
    Dummy(usize),
}

/// Siblings arranged in layers.
#[derive(Debug, Default)]
pub(crate) struct Layers {
    pub(crate) rows: Vec<Vec<Slot>>,
    /// For each arrow, the layer and position of its dummy slots, ordered from source to target.
    pub(crate) dummy_slots: Vec<Vec<(usize, usize)>>,
}

/// Arranges `count` siblings with arrows between them; siblings without arrows are left out.
pub(crate) fn arrange(count: usize, arrows: &[(usize, usize)]) -> Layers {
    let levels = levels(count, arrows);
    let mut connected = vec![false; count];
    for (source, target) in arrows {
        connected[*source] = true;
        connected[*target] = true;
    }
    let height = levels
        .iter()
        .zip(&connected)
        .filter(|(_, connected)| **connected)
        .map(|(level, _)| level + 1)
        .max();
    let mut rows: Vec<Vec<Slot>> = vec![Vec::new(); height.unwrap_or(0)];
    for item in (0..count).filter(|item| connected[*item]) {
        rows[levels[item]].push(Slot::Item(item));
    }
    // Each link connects two slots in adjacent layers, including dummy slots.
    let mut links: Vec<(Slot, Slot)> = Vec::new();
    let length = |(source, target): &(usize, usize)| levels[*source].abs_diff(levels[*target]).saturating_sub(1);
    let within_limit = arrows.iter().map(length).sum::<usize>() <= MAX_DUMMY_SLOTS;
    for (index, (source, target)) in arrows.iter().enumerate() {
        if !within_limit && levels[*source].abs_diff(levels[*target]) > 1 {
            continue;
        }
        let (top, bottom) = if levels[*source] <= levels[*target] {
            (*source, *target)
        } else {
            (*target, *source)
        };
        let mut above = Slot::Item(top);
        let between = levels[bottom].saturating_sub(levels[top] + 1);
        for row in rows.iter_mut().skip(levels[top] + 1).take(between) {
            row.push(Slot::Dummy(index));
            links.push((above, Slot::Dummy(index)));
            above = Slot::Dummy(index);
        }
        links.push((above, Slot::Item(bottom)));
    }
    reduce_crossings(&mut rows, &levels, &links);
    let mut dummy_slots = vec![Vec::new(); arrows.len()];
    for (level, row) in rows.iter().enumerate() {
        for (position, slot) in row.iter().enumerate() {
            if let Slot::Dummy(arrow) = slot {
                dummy_slots[*arrow].push((level, position));
            }
        }
    }
    for (index, (source, target)) in arrows.iter().enumerate() {
        if levels[*source] > levels[*target] {
            dummy_slots[index].reverse();
        }
    }
    Layers { rows, dummy_slots }
}

/// Returns each sibling's layer: the length of the longest path to it, ignoring arrows that close a cycle.
fn levels(count: usize, arrows: &[(usize, usize)]) -> Vec<usize> {
    let mut outgoing: Vec<Vec<usize>> = vec![Vec::new(); count];
    for (source, target) in arrows.iter().filter(|(source, target)| source != target) {
        outgoing[*source].push(*target);
    }
    // This is a depth-first search. An arrow to an item that is still on the stack closes a cycle.
    let mut state = vec![0_u8; count];
    let mut finished: Vec<usize> = Vec::with_capacity(count);
    let mut forward: Vec<Vec<usize>> = vec![Vec::new(); count];
    for start in 0..count {
        if state[start] != 0 {
            continue;
        }
        state[start] = 1;
        let mut stack = vec![(start, 0)];
        while let Some((item, next)) = stack.last_mut() {
            let item = *item;
            match outgoing[item].get(*next).copied() {
                Some(target) => {
                    *next += 1;
                    if state[target] != 1 {
                        forward[item].push(target);
                    }
                    if state[target] == 0 {
                        state[target] = 1;
                        stack.push((target, 0));
                    }
                }
                None => {
                    state[item] = 2;
                    finished.push(item);
                    stack.pop();
                }
            }
        }
    }
    let mut levels = vec![0_usize; count];
    for item in finished.iter().rev() {
        for target in &forward[*item] {
            levels[*target] = levels[*target].max(levels[*item] + 1);
        }
    }
    // An item without incoming arrows moves down to the layer just above its nearest target.
    for item in &finished {
        let nearest = forward[*item].iter().map(|target| levels[*target]).min();
        let is_source = levels[*item] == 0;
        if let (true, Some(nearest)) = (is_source, nearest) {
            levels[*item] = nearest.saturating_sub(1);
        }
    }
    levels
}

/// The slots that each slot is linked to in an adjacent layer. A key consists of the slot's kind, index and layer.
type Neighbours = HashMap<(u8, usize, usize), Vec<(u8, usize, usize)>>;

/// Sorts each layer by the mean position of its neighbours (barycenter heuristic), sweeping down and up alternately.
fn reduce_crossings(rows: &mut [Vec<Slot>], levels: &[usize], links: &[(Slot, Slot)]) {
    let key = |slot: Slot, level: usize| match slot {
        Slot::Item(item) => (0, item, levels[item]),
        Slot::Dummy(arrow) => (1, arrow, level),
    };
    // An arrow has one dummy slot in each layer that it crosses, so the key includes the layer.
    let mut above = Neighbours::default();
    let mut below = Neighbours::default();
    let mut depth: HashMap<usize, usize> = HashMap::default();
    for (top, bottom) in links {
        let level = match top {
            Slot::Item(item) => levels[*item],
            Slot::Dummy(arrow) => depth[arrow],
        };
        if let Slot::Dummy(arrow) = bottom {
            depth.insert(*arrow, level + 1);
        }
        let top = key(*top, level);
        let bottom = key(*bottom, level + 1);
        below.entry(top).or_default().push(bottom);
        above.entry(bottom).or_default().push(top);
    }
    for sweep in 0..SWEEPS {
        let downwards = sweep % 2 == 0;
        let order: Vec<usize> = if downwards {
            (1..rows.len()).collect()
        } else {
            (0..rows.len().saturating_sub(1)).rev().collect()
        };
        for level in order {
            let other = if downwards { level - 1 } else { level + 1 };
            let neighbours = if downwards { &above } else { &below };
            let width = rows[other].len().max(1) as f64;
            let positions: HashMap<_, f64> = rows[other]
                .iter()
                .enumerate()
                .map(|(position, slot)| (key(*slot, other), (position as f64 + 0.5) / width))
                .collect();
            let row_width = rows[level].len().max(1) as f64;
            let mut weighted: Vec<(f64, Slot)> = rows[level]
                .iter()
                .enumerate()
                .map(|(position, slot)| {
                    let near: Vec<f64> = neighbours
                        .get(&key(*slot, level))
                        .into_iter()
                        .flatten()
                        .filter_map(|neighbour| positions.get(neighbour).copied())
                        .collect();
                    // A slot without neighbours in the other layer keeps its position.
                    let mean = match near.len() {
                        0 => (position as f64 + 0.5) / row_width,
                        count => near.iter().sum::<f64>() / count as f64,
                    };
                    (mean, *slot)
                })
                .collect();
            weighted.sort_by(|left, right| left.0.total_cmp(&right.0));
            rows[level] = weighted.into_iter().map(|(_, slot)| slot).collect();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arrows_point_down_and_long_arrows_get_dummy_slots() {
        let layers = arrange(4, &[(0, 1), (1, 2), (0, 2)]);
        assert_eq!(layers.rows.len(), 3);
        assert_eq!(layers.rows[0], [Slot::Item(0)]);
        assert_eq!(layers.rows[2], [Slot::Item(2)]);
        assert_eq!(layers.dummy_slots[2].len(), 1);
        assert!(layers.rows[1].contains(&Slot::Item(1)) && layers.rows[1].contains(&Slot::Dummy(2)));
    }

    #[test]
    fn cyclic_graph_is_layered() {
        let layers = arrange(3, &[(0, 1), (1, 2), (2, 0)]);
        assert_eq!(layers.rows.len(), 3);
    }

    #[test]
    fn crossings_are_removed() {
        let layers = arrange(4, &[(0, 3), (1, 2)]);
        let position = |item: usize| {
            layers
                .rows
                .iter()
                .find_map(|row| row.iter().position(|slot| *slot == Slot::Item(item)))
        };
        assert_eq!(position(0) < position(1), position(3) < position(2));
    }
}
