//! Sorts node instances by their dependencies.

use std::collections::{HashMap, HashSet, VecDeque};

use crate::builtin::PlanError;
use crate::topology::Topology;

/// The dependency order between instances.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InstanceOrder {
    /// Instances do not wait for each other.
    Parallel,
    /// Each instance waits for the targets of its relationships.
    TargetsFirst,
    /// Each instance waits for the instances that have relationships to it.
    SourcesFirst,
}

impl InstanceOrder {
    /// Sorts the instances topologically, and returns each with the instances that it waits for.
    pub(crate) fn sort<'t>(
        self,
        topology: &'t Topology,
        selected: &[&'t str],
    ) -> Result<Vec<(&'t str, Vec<&'t str>)>, PlanError> {
        match self {
            Self::Parallel => Ok(selected.iter().map(|id| (*id, Vec::new())).collect()),
            Self::TargetsFirst => targets_first(topology, selected),
            Self::SourcesFirst => {
                let order = targets_first(topology, selected)?;
                let mut sources: HashMap<&str, Vec<&str>> = HashMap::new();
                for (id, targets) in &order {
                    targets
                        .iter()
                        .for_each(|target| sources.entry(target).or_default().push(id));
                }
                let reversed = order.into_iter().rev();
                Ok(reversed
                    .map(|(id, _)| (id, sources.remove(id).unwrap_or_default()))
                    .collect())
            }
        }
    }
}

/// Sorts the instances with targets before sources, and returns each with its targets among `selected`.
fn targets_first<'t>(topology: &'t Topology, selected: &[&'t str]) -> Result<Vec<(&'t str, Vec<&'t str>)>, PlanError> {
    let set: HashSet<&str> = selected.iter().copied().collect();
    let mut targets: HashMap<&str, Vec<&str>> = HashMap::new();
    let mut sources: HashMap<&str, Vec<&str>> = HashMap::new();
    let mut pending_targets: HashMap<&str, usize> = HashMap::new();
    for id in selected {
        let mut related: Vec<&str> = topology
            .relationships(id)
            .into_iter()
            .map(|related| related.target)
            .collect();
        related.retain(|target| set.contains(target));
        let mut seen = HashSet::new();
        related.retain(|target| seen.insert(*target));
        for target in &related {
            sources.entry(target).or_default().push(id);
        }
        pending_targets.insert(id, related.len());
        targets.insert(id, related);
    }
    let mut ready: VecDeque<&str> = selected.iter().copied().filter(|id| pending_targets[id] == 0).collect();
    let mut order = Vec::with_capacity(selected.len());
    while let Some(id) = ready.pop_front() {
        for source in sources.remove(id).unwrap_or_default() {
            if let Some(pending_targets) = pending_targets.get_mut(source) {
                *pending_targets -= 1;
                if *pending_targets == 0 {
                    ready.push_back(source);
                }
            }
        }
        order.push((id, targets.remove(id).unwrap_or_default()));
    }
    if order.len() < selected.len() {
        let unsorted: Vec<&str> = selected.iter().copied().filter(|id| targets.contains_key(id)).collect();
        return Err(PlanError::Cycle(unsorted.join(", ")));
    }
    Ok(order)
}
