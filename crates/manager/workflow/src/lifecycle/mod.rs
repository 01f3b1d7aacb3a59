//! What is done for one node instance, and how instances wait for each other (docs/reference/executions.md#the-lifecycle).

mod again;
mod agent;
mod heal;
mod install;
mod rollback;
mod uninstall;
mod update;

use std::collections::HashMap;

use conclave_types::OperationId;

use crate::builtin::PlanError;
use crate::graph::{Graph, IdSource, Lifecycle, Milestone, OnFailure, OperationTask, Sequence, SubgraphTask, TaskKind};
use crate::order::Order;
use crate::topology::Topology;

pub(crate) use again::{again, clean_up, half_done};
pub(crate) use agent::AGENT;
pub(crate) use heal::heal;
pub(crate) use install::install;
pub(crate) use rollback::{HALF_WAY, rollback};
pub(crate) use uninstall::uninstall;
pub(crate) use update::update;

pub(crate) const LIFECYCLE: &str = "cloudify.interfaces.lifecycle";
const VALIDATION: &str = "cloudify.interfaces.validation";
const MONITORING: &str = "cloudify.interfaces.monitoring";
const RELATIONSHIP: &str = "cloudify.interfaces.relationship_lifecycle";

/// Tasks that run side by side.
type Element = Vec<TaskKind>;

/// Names what is done for an instance, in the original's words.
#[derive(Clone, Copy)]
pub(crate) struct Steps<'t> {
    topology: &'t Topology,
    instance: &'t str,
    state: &'t str,
}

impl<'t> Steps<'t> {
    pub(crate) fn new(topology: &'t Topology, instance: &'t str) -> Self {
        let state = topology.state_of(instance);
        Self {
            topology,
            instance,
            state,
        }
    }

    /// The same once the instance is gone.
    fn after_deletion(self) -> Self {
        Self {
            state: "deleted",
            ..self
        }
    }

    fn is(self, states: &[&str]) -> bool {
        states.contains(&self.state)
    }

    pub(crate) fn event(self, text: &str) -> TaskKind {
        self.milestone(Milestone::Event(text.into()))
    }

    pub(crate) fn state(self, state: &str) -> TaskKind {
        self.milestone(Milestone::State(state.into()))
    }

    fn milestone(self, milestone: Milestone) -> TaskKind {
        TaskKind::Milestones {
            instance: self.instance.into(),
            node: self.topology.node_of(self.instance).into(),
            milestones: vec![milestone],
        }
    }

    /// An operation between what is said before and after it; nothing at all when the operation does nothing.
    fn operation(self, interface: &str, name: &str, before: Element, after: Element) -> Vec<Element> {
        match self.topology.operation(self.instance, &format!("{interface}.{name}")) {
            Some(call) => vec![before, vec![task(call)], after],
            None => Vec::new(),
        }
    }

    /// Relationship operations: groups of consecutive relationships to one node, one group after the other.
    fn relationships(self, operation: &str, before: &str, after: &str) -> Vec<Element> {
        let name = format!("{RELATIONSHIP}.{operation}");
        let mut groups: Vec<(&str, Element)> = Vec::new();
        for related in self.topology.relationships(self.instance) {
            let calls = self.topology.relationship_operations(self.instance, &related, &name);
            let calls = calls.into_iter().map(task);
            match groups.last_mut() {
                Some((node, group)) if *node == related.target_node => group.extend(calls),
                _ => groups.push((related.target_node, calls.collect())),
            }
        }
        groups.retain(|(_, calls)| !calls.is_empty());
        if groups.is_empty() {
            return Vec::new();
        }
        if operation == "unlink" {
            groups.reverse();
        }
        let mut elements = vec![vec![self.event(before)]];
        elements.extend(groups.into_iter().map(|(_, calls)| calls));
        elements.push(vec![self.event(after)]);
        elements
    }

    /// What is said in place of a step that does nothing.
    fn or_say(self, step: Vec<Element>, nothing: &str) -> Vec<Element> {
        if step.is_empty() {
            vec![vec![self.event(nothing)]]
        } else {
            step
        }
    }
}

fn task(call: OperationTask) -> TaskKind {
    TaskKind::Operation(Box::new(call))
}

/// What becomes of the chosen instances. It decides how they wait for each other, and what others do about their relationships to them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    /// They come: after all that they have relationships to. Others establish theirs.
    Come,
    /// They go: after all that have relationships to them. Others unlink theirs first.
    Go,
    /// They stay: after all that they have relationships to.
    Stay,
}

/// The tasks of an element, and the lifecycle operation that it is, if it is one.
type Added = (Option<String>, Vec<OperationId>);

/// What is done for an instance.
pub(crate) struct Part {
    /// Its subgraph's name.
    name: String,
    /// The lifecycle that it is, if it is a whole one.
    lifecycle: Option<Lifecycle>,
    /// One after the other.
    elements: Vec<Element>,
}

impl Part {
    /// Adds it to a graph, and answers the tasks of each element.
    fn add(
        self,
        instance: &str,
        after: Vec<OperationId>,
        on_failure: OnFailure,
        graph: &mut Graph,
        ids: &mut dyn IdSource,
    ) -> (OperationId, Vec<Added>) {
        let task = SubgraphTask {
            name: self.name,
            instance: instance.to_owned(),
            lifecycle: self.lifecycle,
            ..SubgraphTask::default()
        };
        let subgraph = graph.subgraph(ids, task, after);
        let mut sequence = Sequence::new(graph, ids, subgraph, on_failure);
        let added = joined(self.elements)
            .into_iter()
            .map(|element| (lifecycle_operation(&element), sequence.add(element)));
        (subgraph, added.collect())
    }
}

/// The same with one task for all milestones between two operations.
fn joined(elements: Vec<Element>) -> Vec<Element> {
    let mut joined: Vec<Element> = Vec::with_capacity(elements.len());
    for element in elements {
        let mut side_by_side = Vec::new();
        for task in element {
            match (joined.last_mut().map(Vec::as_mut_slice), task) {
                (Some([TaskKind::Milestones { milestones, .. }]), TaskKind::Milestones { milestones: more, .. }) => {
                    milestones.extend(more);
                }
                (_, task @ TaskKind::Milestones { .. }) => joined.push(vec![task]),
                (_, task) => side_by_side.push(task),
            }
        }
        if !side_by_side.is_empty() {
            joined.push(side_by_side);
        }
    }
    joined
}

/// A subgraph for each chosen instance.
pub(crate) fn each(
    topology: &Topology,
    chosen: &[&str],
    change: Change,
    on_failure: OnFailure,
    ids: &mut dyn IdSource,
    part: impl Fn(Steps<'_>) -> Part,
) -> Result<Graph, PlanError> {
    let mut graph = Graph::default();
    let mut built = Built::default();
    let order = if change == Change::Go {
        Order::SourcesFirst
    } else {
        Order::TargetsFirst
    };
    let others = if change == Change::Stay {
        Vec::new()
    } else {
        others(topology, chosen)
    };
    if change == Change::Go {
        built.links = links(topology, &others, "unlink", OnFailure::Ignore, &mut graph, ids, &built);
    }
    for (id, awaited) in order.arrange(topology, chosen)? {
        let after = match change {
            Change::Come | Change::Stay => built.ends_of_targets(topology, id),
            Change::Go => built.ends_of_sources(id, &awaited),
        };
        let (subgraph, elements) = part(Steps::new(topology, id)).add(id, after, on_failure, &mut graph, ids);
        built.subgraphs.insert(id.to_owned(), subgraph);
        let mut before = None;
        for (next, added) in elements {
            if let Some(operation) = std::mem::replace(&mut before, next) {
                built.after_operation.insert((id.to_owned(), operation), added);
            }
        }
    }
    if change == Change::Come {
        links(topology, &others, "establish", on_failure, &mut graph, ids, &built);
    }
    Ok(graph)
}

/// What there is already, for whoever has to wait for it.
#[derive(Default)]
struct Built {
    subgraphs: HashMap<String, OperationId>,
    /// What follows a lifecycle operation of an instance.
    after_operation: HashMap<(String, String), Vec<OperationId>>,
    /// What instances that stay do about their relationships to one that goes.
    links: HashMap<String, Vec<OperationId>>,
}

impl Built {
    /// Targets that are not chosen are not built, and not waited for.
    fn ends_of_targets(&self, topology: &Topology, id: &str) -> Vec<OperationId> {
        let mut after = Vec::new();
        for related in topology.relationships(id) {
            let key = |operation: &str| (related.target.to_owned(), operation.to_owned());
            let awaited = related
                .awaited_operation()
                .and_then(|name| self.after_operation.get(&key(name)));
            match awaited {
                Some(tasks) => after.extend(tasks.iter().copied()),
                None => after.extend(self.subgraphs.get(related.target).copied()),
            }
        }
        after.sort_unstable();
        after.dedup();
        after
    }

    fn ends_of_sources(&self, id: &str, sources: &[&str]) -> Vec<OperationId> {
        let subgraphs = sources.iter().filter_map(|source| self.subgraphs.get(*source));
        let links = self.links.get(id).into_iter().flatten();
        subgraphs.chain(links).copied().collect()
    }
}

fn lifecycle_operation(element: &Element) -> Option<String> {
    let [TaskKind::Operation(call)] = element.as_slice() else {
        return None;
    };
    let name = call.operation.strip_prefix(LIFECYCLE)?.strip_prefix('.')?;
    Some(name.to_owned())
}

/// Instances that are not chosen, with the chosen ones that they have relationships to.
fn others<'t>(topology: &'t Topology, chosen: &[&str]) -> Vec<(&'t str, Vec<&'t str>)> {
    let chosen: std::collections::HashSet<&str> = chosen.iter().copied().collect();
    if chosen.len() == topology.instance_ids().count() {
        return Vec::new();
    }
    let rest = topology.instance_ids().filter(|id| !chosen.contains(id));
    rest.filter_map(|id| {
        let targets = topology.relationships(id).into_iter().map(|related| related.target);
        let targets: Vec<&str> = targets.filter(|target| chosen.contains(target)).collect();
        (!targets.is_empty()).then_some((id, targets))
    })
    .collect()
}

/// The relationship operation of every instance for all of its relationships.
pub(crate) fn relate(topology: &Topology, operation: &str, on_failure: OnFailure, ids: &mut dyn IdSource) -> Graph {
    let targets = |id| topology.relationships(id).into_iter().map(|related| related.target);
    let sources: Vec<(&str, Vec<&str>)> = topology.instance_ids().map(|id| (id, targets(id).collect())).collect();
    let mut graph = Graph::default();
    links(
        topology,
        &sources,
        operation,
        on_failure,
        &mut graph,
        ids,
        &Built::default(),
    );
    graph
}

/// The relationship operation of instances that stay as they are, for relationships to instances that change.
fn links(
    topology: &Topology,
    sources: &[(&str, Vec<&str>)],
    operation: &str,
    on_failure: OnFailure,
    graph: &mut Graph,
    ids: &mut dyn IdSource,
    built: &Built,
) -> HashMap<String, Vec<OperationId>> {
    let name = format!("{RELATIONSHIP}.{operation}");
    let mut links: HashMap<String, Vec<OperationId>> = HashMap::new();
    for (source, targets) in sources {
        let mut related = topology.relationships(source);
        related.retain(|related| targets.contains(&related.target));
        let calls: Vec<Element> = related
            .iter()
            .map(|related| {
                topology
                    .relationship_operations(source, related, &name)
                    .into_iter()
                    .map(task)
                    .collect()
            })
            .filter(|calls: &Element| !calls.is_empty())
            .collect();
        if calls.is_empty() {
            continue;
        }
        let after = targets
            .iter()
            .filter_map(|target| built.subgraphs.get(*target).copied())
            .collect();
        let task = SubgraphTask {
            name: format!("{operation}_{source}"),
            instance: (*source).to_owned(),
            ..SubgraphTask::default()
        };
        let subgraph = graph.subgraph(ids, task, after);
        let mut sequence = Sequence::new(graph, ids, subgraph, on_failure);
        for element in calls {
            sequence.add(element);
        }
        for target in targets {
            links.entry((*target).to_owned()).or_default().push(subgraph);
        }
    }
    links
}
