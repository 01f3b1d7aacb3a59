//! Divides the instances that an update changes into batches
//! (docs/applications/deployment-updates.md#a-few-instances-at-a-time).
//!
//! Instances that must change together form a unit. A batch takes the units whose dependencies are in the same batch or
//! an earlier one, until it has reached the limit of their node or scaling group.

use std::collections::{BTreeSet, HashMap, HashSet};

use crate::batch_size::BatchLimit;
use crate::builtin::is_impaired;
use crate::graph::{Graph, IdSource, SubgraphTask, TaskKind};
use crate::lifecycle::RELATIONSHIP;
use crate::order::InstanceOrder;
use crate::topology::Topology;

/// A set of interchangeable instances, of which a batch takes only a few.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Pool<'t> {
    Node(&'t str),
    ScalingGroup(&'t str),
}

#[derive(Default)]
struct Unit<'t> {
    /// The instances that change. A unit without any only passes dependencies on.
    selected: Vec<&'t str>,
    pools: BTreeSet<Pool<'t>>,
    is_impaired: bool,
    dependents: BTreeSet<usize>,
    /// The number of its dependencies that no batch has taken.
    blockers: usize,
    is_taken: bool,
}

/// An iterator over the batches.
pub(crate) struct BatchSchedule<'t> {
    units: Vec<Unit<'t>>,
    limits: HashMap<Pool<'t>, usize>,
    /// The units that may start, by [`Self::priority`].
    ready: BTreeSet<(bool, usize)>,
}

impl<'t> BatchSchedule<'t> {
    /// `reinstalled` is the part of `selected` that is reinstalled.
    pub(crate) fn new(
        topology: &'t Topology,
        limit: &BatchLimit,
        selected: &BTreeSet<&'t str>,
        reinstalled: &BTreeSet<&'t str>,
    ) -> Self {
        let mut builder = UnitBuilder::new(topology, selected, reinstalled);
        let (mut units, unit_of) = builder.build();
        // One member of a scaling group can depend on another through a node outside the group. Only separate batches
        // for these members keep the dependency order then.
        let blocked = blocked_by_cycles(&units);
        if !blocked.is_empty() {
            builder.groups.retain(|id, _| !blocked.contains(&unit_of[id]));
            units = builder.build().0;
        }
        let sizes = builder.pool_sizes.iter();
        let mut schedule = Self {
            units,
            limits: sizes.map(|(pool, total)| (*pool, limit.size(*total))).collect(),
            ready: BTreeSet::new(),
        };
        let unblocked = (0..schedule.units.len()).filter(|unit| schedule.units[*unit].blockers == 0);
        schedule.ready = unblocked.map(|unit| schedule.priority(unit)).collect();
        schedule
    }

    /// Impaired instances go first, so that a batch takes no working instance out of service while they wait.
    fn priority(&self, unit: usize) -> (bool, usize) {
        (!self.units[unit].is_impaired, unit)
    }

    /// Marks a unit as taken, which may make its dependents ready, and returns its instances.
    fn take_unit(&mut self, unit: usize) -> Vec<&'t str> {
        self.units[unit].is_taken = true;
        for dependent in std::mem::take(&mut self.units[unit].dependents) {
            let waiting = &mut self.units[dependent];
            waiting.blockers -= 1;
            if waiting.blockers == 0 && !waiting.is_taken {
                self.ready.insert(self.priority(dependent));
            }
        }
        std::mem::take(&mut self.units[unit].selected)
    }
}

impl<'t> Iterator for BatchSchedule<'t> {
    type Item = Vec<&'t str>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut batch = Vec::new();
        let mut taken = HashMap::<Pool<'t>, usize>::new();
        let mut deferred = BTreeSet::new();
        loop {
            let unit = match self.ready.pop_first() {
                Some((_, unit)) => Some(unit),
                // Any remaining units wait for each other, because contents cannot be reinstalled without their
                // container. The first in dependency order breaks the cycle.
                None if deferred.is_empty() => self.units.iter().position(|unit| !unit.is_taken),
                None => None,
            };
            let Some(unit) = unit else { break };
            let pools = &self.units[unit].pools;
            let is_full = |pool: &Pool<'t>| taken.get(pool).unwrap_or(&0) >= self.limits.get(pool).unwrap_or(&1);
            if pools.iter().any(is_full) {
                deferred.insert(self.priority(unit));
                continue;
            }
            for pool in pools {
                *taken.entry(*pool).or_default() += 1;
            }
            batch.extend(self.take_unit(unit));
        }
        self.ready = deferred;
        (!batch.is_empty()).then_some(batch)
    }
}

/// Returns the units that are part of a dependency cycle, or that depend on one.
fn blocked_by_cycles(units: &[Unit<'_>]) -> HashSet<usize> {
    let mut blockers = Vec::from_iter(units.iter().map(|unit| unit.blockers));
    let mut unblocked = Vec::from_iter((0..units.len()).filter(|unit| blockers[*unit] == 0));
    while let Some(unit) = unblocked.pop() {
        for &dependent in &units[unit].dependents {
            blockers[dependent] -= 1;
            if blockers[dependent] == 0 {
                unblocked.push(dependent);
            }
        }
    }
    (0..units.len()).filter(|unit| blockers[*unit] > 0).collect()
}

struct UnitBuilder<'t, 's> {
    topology: &'t Topology,
    selected: &'s BTreeSet<&'t str>,
    reinstalled: &'s BTreeSet<&'t str>,
    /// The selected instances and those through which they depend on each other, with targets before sources.
    instances: Vec<&'t str>,
    /// The name and the instance ID of the scaling group with which each instance changes.
    groups: HashMap<&'t str, (&'t str, &'t str)>,
    pool_sizes: HashMap<Pool<'t>, usize>,
}

impl<'t, 's> UnitBuilder<'t, 's> {
    fn new(topology: &'t Topology, selected: &'s BTreeSet<&'t str>, reinstalled: &'s BTreeSet<&'t str>) -> Self {
        let pool_sizes = pool_sizes(topology);
        let dependencies = topology.dependencies(selected.iter().copied());
        let dependents = topology.dependents(selected.iter().copied());
        let is_included = |id: &&str| selected.contains(id) || dependencies.contains(id) && dependents.contains(id);
        let mut instances = Vec::from_iter(topology.instance_ids().filter(is_included));
        // The old and the new relationships together can form a cycle. The plan's order serves then.
        if let Ok(sorted) = InstanceOrder::TargetsFirst.sort(topology, &instances) {
            instances = sorted.into_iter().map(|(id, _)| id).collect();
        }
        let group_of = |id: &&'t str| Some((*id, outermost_scaled_group(topology, &pool_sizes, id)?));
        let groups = instances.iter().filter_map(group_of).collect();
        Self {
            topology,
            selected,
            reinstalled,
            instances,
            groups,
            pool_sizes,
        }
    }

    /// Returns the units, and the index of each instance's unit.
    fn build(&self) -> (Vec<Unit<'t>>, HashMap<&'t str, usize>) {
        let mut sets = self.instances_that_change_together();
        let mut units = Vec::<Unit<'t>>::new();
        let mut unit_of = HashMap::new();
        for &id in &self.instances {
            let index = *unit_of.entry(sets.representative(id)).or_insert_with(|| {
                units.push(Unit::default());
                units.len() - 1
            });
            unit_of.insert(id, index);
            if self.selected.contains(id) {
                let unit = &mut units[index];
                unit.selected.push(id);
                unit.pools.insert(self.pool_of(id));
                unit.is_impaired |= is_impaired(self.topology, id);
            }
        }
        for id in &self.instances {
            let source = unit_of[id];
            for related in self.topology.relationships(id) {
                if let Some(&target) = unit_of.get(related.target)
                    && target != source
                    && units[target].dependents.insert(source)
                {
                    units[source].blockers += 1;
                }
            }
        }
        (units, unit_of)
    }

    fn pool_of(&self, id: &str) -> Pool<'t> {
        match self.groups.get(id) {
            Some((name, _)) => Pool::ScalingGroup(name),
            None => Pool::Node(self.topology.node_of(id)),
        }
    }

    fn instances_that_change_together(&self) -> DisjointSets<'t> {
        let mut sets = DisjointSets::default();
        let mut first_members = HashMap::new();
        for &id in &self.instances {
            if let Some(group) = self.groups.get(id) {
                sets.join(id, first_members.entry(group).or_insert(id));
            }
            if self.reinstalled.contains(id) {
                for target in self.inseparable_targets(id) {
                    sets.join(id, target);
                }
            }
        }
        sets
    }

    /// Returns the reinstalled targets that must not be deleted before this instance is. One is its container. The
    /// others have no second instance, and no `unlink` operation can detach this instance from them.
    fn inseparable_targets(&self, id: &str) -> Vec<&'t str> {
        let topology = self.topology;
        let unlink = format!("{RELATIONSHIP}.unlink");
        let mut targets = Vec::from_iter(topology.container_of(id));
        for related in topology.relationships(id) {
            let is_only_instance = self.pool_sizes.get(&Pool::Node(related.target_node)) == Some(&1);
            if is_only_instance && topology.relationship_operations(id, &related, &unlink).is_empty() {
                targets.push(related.target);
            }
        }
        targets.retain(|target| self.reinstalled.contains(target));
        targets
    }
}

/// Counts the installed instances of each node and scaling group.
fn pool_sizes(topology: &Topology) -> HashMap<Pool<'_>, usize> {
    let mut sizes = HashMap::new();
    let mut group_instances = HashSet::new();
    for id in topology.instance_ids().filter(|id| topology.is_installed(id)) {
        *sizes.entry(Pool::Node(topology.node_of(id))).or_default() += 1;
        group_instances.extend(topology.groups_of(id));
    }
    for (name, _) in group_instances {
        *sizes.entry(Pool::ScalingGroup(name)).or_default() += 1;
    }
    sizes
}

/// Returns the name and the instance ID of the outermost scaling group around an instance that has several instances.
fn outermost_scaled_group<'t>(
    topology: &'t Topology,
    pool_sizes: &HashMap<Pool<'t>, usize>,
    id: &'t str,
) -> Option<(&'t str, &'t str)> {
    let size_of = |name: &'t str| pool_sizes.get(&Pool::ScalingGroup(name)).copied().unwrap_or_default();
    let with_containers = std::iter::successors(Some(id), |inner| topology.container_of(inner));
    let groups = with_containers.flat_map(|member| topology.groups_of(member));
    let scaled = groups.filter(|(name, _)| size_of(name) > 1);
    // An inner group has at least as many instances as the group around it.
    scaled.min_by_key(|(name, _)| (size_of(name), *name))
}

/// A union-find structure over instance IDs.
#[derive(Default)]
struct DisjointSets<'t> {
    parents: HashMap<&'t str, &'t str>,
}

impl<'t> DisjointSets<'t> {
    fn representative(&mut self, id: &'t str) -> &'t str {
        let mut root = id;
        while let Some(parent) = self.parents.get(root) {
            root = parent;
        }
        if root != id {
            self.parents.insert(id, root);
        }
        root
    }

    fn join(&mut self, one: &'t str, other: &'t str) {
        let (one, other) = (self.representative(one), self.representative(other));
        if one != other {
            self.parents.insert(one, other);
        }
    }
}

impl Graph {
    /// Lets the subgraphs that `is_batched` accepts run in batches. Each batch waits for one empty subgraph, which
    /// waits for the previous batch, so the number of dependencies grows only linearly.
    pub(crate) fn in_batches(
        mut self,
        topology: &Topology,
        limit: &BatchLimit,
        ids: &mut dyn IdSource,
        is_batched: impl Fn(&SubgraphTask) -> bool,
    ) -> Self {
        let mut positions = HashMap::new();
        for (position, task) in self.tasks.iter().enumerate() {
            if let TaskKind::Subgraph(subgraph) = &task.kind
                && is_batched(subgraph)
            {
                positions.insert(subgraph.instance.clone(), position);
            }
        }
        if positions.len() < 2 {
            return self;
        }
        let selected = BTreeSet::from_iter(topology.instance_ids().filter(|id| positions.contains_key(*id)));
        let mut previous = Vec::new();
        for (finished, batch) in BatchSchedule::new(topology, limit, &selected, &BTreeSet::new()).enumerate() {
            let mut barrier = None;
            if !previous.is_empty() {
                let task = SubgraphTask {
                    name: format!("end_of_batch_{finished}"),
                    ..SubgraphTask::default()
                };
                barrier = Some(self.subgraph(ids, task, std::mem::take(&mut previous)));
            }
            for id in batch {
                let subgraph = &mut self.tasks[positions[id]];
                subgraph.dependencies.extend(barrier);
                previous.push(subgraph.id);
            }
        }
        self
    }
}
