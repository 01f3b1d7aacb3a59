//! Builds the lifecycle tasks of node instances and the dependencies between instances
//! (docs/applications/workflows.md#the-lifecycle).

mod agent;
mod heal;
mod install;
mod retry;
mod rollback;
mod uninstall;
mod update;

use std::collections::HashMap;

use conclave_types::OperationId;

use crate::builtin::PlanError;
use crate::graph::{Graph, IdSource, Lifecycle, Milestone, OnFailure, OperationTask, Sequence, SubgraphTask, TaskKind};
use crate::order::InstanceOrder;
use crate::topology::Topology;

pub(crate) use agent::AGENT;
pub(crate) use heal::heal;
pub(crate) use install::install;
pub(crate) use retry::retry_lifecycle;
pub(crate) use rollback::{INCOMPLETE_STATES, rollback};
pub(crate) use uninstall::uninstall;
pub(crate) use update::update;

pub(crate) const LIFECYCLE: &str = "cloudify.interfaces.lifecycle";
pub(crate) const VALIDATION: &str = "cloudify.interfaces.validation";
pub(crate) const MONITORING: &str = "cloudify.interfaces.monitoring";
pub(crate) const RELATIONSHIP: &str = "cloudify.interfaces.relationship_lifecycle";

/// Tasks that run concurrently.
type Stage = Vec<TaskKind>;

/// Builder for the tasks of one instance. Its events use Cloudify's wording.
#[derive(Clone, Copy)]
pub(crate) struct StepBuilder<'t> {
    topology: &'t Topology,
    instance: &'t str,
    state: &'t str,
}

impl<'t> StepBuilder<'t> {
    pub(crate) fn instance(self) -> &'t str {
        self.instance
    }

    pub(crate) fn new(topology: &'t Topology, instance: &'t str) -> Self {
        let state = topology.state_of(instance);
        Self {
            topology,
            instance,
            state,
        }
    }

    /// Returns a builder that treats the instance as deleted.
    fn after_deletion(self) -> Self {
        Self {
            state: "deleted",
            ..self
        }
    }

    fn is(self, states: &[&str]) -> bool {
        states.contains(&self.state)
    }

    fn is_created(self) -> bool {
        self.state != "deleted" && self.topology.is_created(self.instance)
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

    /// Returns the stages for an operation with the tasks before and after it, or no stages if the operation has no
    /// implementation.
    fn operation(self, interface: &str, name: &str, before: Stage, after: Stage) -> Vec<Stage> {
        match self.topology.operation(self.instance, &format!("{interface}.{name}")) {
            Some(call) => vec![before, vec![task(call)], after],
            None => Vec::new(),
        }
    }

    /// Returns the stages for a relationship operation. Consecutive relationships to the same node form one stage.
    fn relationships(self, operation: &str, before: &str, after: &str) -> Vec<Stage> {
        let name = format!("{RELATIONSHIP}.{operation}");
        let mut groups: Vec<(&str, Stage)> = Vec::new();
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
        let mut stages = vec![vec![self.event(before)]];
        stages.extend(groups.into_iter().map(|(_, calls)| calls));
        stages.push(vec![self.event(after)]);
        stages
    }

    /// Returns `step`, or a single event with the text `fallback` if `step` is empty.
    fn or_event(self, step: Vec<Stage>, fallback: &str) -> Vec<Stage> {
        if step.is_empty() {
            vec![vec![self.event(fallback)]]
        } else {
            step
        }
    }
}

fn task(call: OperationTask) -> TaskKind {
    TaskKind::Operation(Box::new(call))
}

/// The action on the selected instances. It determines their order, and what other instances do with their
/// relationships to them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum InstanceAction {
    /// The instances are installed after the targets of their relationships. Other instances then establish their
    /// relationships to them.
    Install,
    /// The instances are removed after the sources of relationships to them. Other instances unlink from them first.
    Remove,
    /// The instances are kept, and are processed after the targets of their relationships.
    Keep,
}

/// The name of a stage's lifecycle operation, if it has one, and the stage's task IDs.
type AddedStage = (Option<String>, Vec<OperationId>);

/// The planned subgraph of one instance.
pub(crate) struct SubgraphPlan {
    name: String,
    /// Set if the subgraph is a complete lifecycle.
    lifecycle: Option<Lifecycle>,
    /// The stages, in execution order.
    stages: Vec<Stage>,
}

impl SubgraphPlan {
    /// Plans a subgraph without tasks, through which an instance's dependents wait for its dependencies.
    pub(crate) fn empty(instance: &str) -> Self {
        Self {
            name: instance.to_owned(),
            lifecycle: None,
            stages: Vec::new(),
        }
    }

    /// Adds the subgraph to a graph. Returns its ID and the tasks of each stage.
    fn add(
        self,
        instance: &str,
        after: Vec<OperationId>,
        on_failure: OnFailure,
        graph: &mut Graph,
        ids: &mut dyn IdSource,
    ) -> (OperationId, Vec<AddedStage>) {
        let task = SubgraphTask {
            name: self.name,
            instance: instance.to_owned(),
            lifecycle: self.lifecycle,
            ..SubgraphTask::default()
        };
        let subgraph = graph.subgraph(ids, task, after);
        let mut sequence = Sequence::new(graph, ids, subgraph, on_failure);
        let added = with_merged_milestones(self.stages)
            .into_iter()
            .map(|stage| (lifecycle_operation(&stage), sequence.add(stage)));
        (subgraph, added.collect())
    }
}

/// Merges all milestones between two operations into one task.
fn with_merged_milestones(stages: Vec<Stage>) -> Vec<Stage> {
    let mut with_merged_milestones: Vec<Stage> = Vec::with_capacity(stages.len());
    for stage in stages {
        let mut concurrent = Vec::new();
        for task in stage {
            match (with_merged_milestones.last_mut().map(Vec::as_mut_slice), task) {
                (Some([TaskKind::Milestones { milestones, .. }]), TaskKind::Milestones { milestones: more, .. }) => {
                    milestones.extend(more);
                }
                (_, task @ TaskKind::Milestones { .. }) => with_merged_milestones.push(vec![task]),
                (_, task) => concurrent.push(task),
            }
        }
        if !concurrent.is_empty() {
            with_merged_milestones.push(concurrent);
        }
    }
    with_merged_milestones
}

/// Builds a graph with a subgraph for each selected instance.
pub(crate) fn build_lifecycle_graph(
    topology: &Topology,
    selected: &[&str],
    action: InstanceAction,
    on_failure: OnFailure,
    ids: &mut dyn IdSource,
    plan_subgraph: impl Fn(StepBuilder<'_>) -> SubgraphPlan,
) -> Result<Graph, PlanError> {
    let mut graph = Graph::default();
    let mut built = BuiltTasks::default();
    let order = if action == InstanceAction::Remove {
        InstanceOrder::SourcesFirst
    } else {
        InstanceOrder::TargetsFirst
    };
    let unselected_sources = if action == InstanceAction::Keep {
        Vec::new()
    } else {
        unselected_sources(topology, selected)
    };
    if action == InstanceAction::Remove {
        built.links = links(
            topology,
            &unselected_sources,
            "unlink",
            OnFailure::Ignore,
            &mut graph,
            ids,
            &built,
        );
    }
    for (id, awaited) in order.sort(topology, selected)? {
        let after = match action {
            InstanceAction::Install | InstanceAction::Keep => built.target_dependencies(topology, id),
            InstanceAction::Remove => built.source_dependencies(id, &awaited),
        };
        let (subgraph, stages) =
            plan_subgraph(StepBuilder::new(topology, id)).add(id, after, on_failure, &mut graph, ids);
        built.subgraphs.insert(id.to_owned(), subgraph);
        let mut before = None;
        for (next, added) in stages {
            if let Some(operation) = std::mem::replace(&mut before, next) {
                built.after_operation.insert((id.to_owned(), operation), added);
            }
        }
    }
    if action == InstanceAction::Install {
        links(
            topology,
            &unselected_sources,
            "establish",
            on_failure,
            &mut graph,
            ids,
            &built,
        );
    }
    Ok(graph)
}

/// The tasks built so far, which later subgraphs can depend on.
#[derive(Default)]
struct BuiltTasks {
    subgraphs: HashMap<String, OperationId>,
    /// The tasks that follow a lifecycle operation, by instance and operation.
    after_operation: HashMap<(String, String), Vec<OperationId>>,
    /// For each removed instance, the subgraphs in which kept instances unlink from it.
    links: HashMap<String, Vec<OperationId>>,
}

impl BuiltTasks {
    /// Returns the tasks of an instance's targets that it must wait for. Targets that are not selected have no tasks.
    fn target_dependencies(&self, topology: &Topology, id: &str) -> Vec<OperationId> {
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

    fn source_dependencies(&self, id: &str, sources: &[&str]) -> Vec<OperationId> {
        let subgraphs = sources.iter().filter_map(|source| self.subgraphs.get(*source));
        let links = self.links.get(id).into_iter().flatten();
        subgraphs.chain(links).copied().collect()
    }
}

fn lifecycle_operation(stage: &Stage) -> Option<String> {
    let [TaskKind::Operation(call)] = stage.as_slice() else {
        return None;
    };
    let name = call.operation.strip_prefix(LIFECYCLE)?.strip_prefix('.')?;
    Some(name.to_owned())
}

/// Returns the unselected instances that have relationships to selected ones, each with those targets.
fn unselected_sources<'t>(topology: &'t Topology, selected: &[&str]) -> Vec<(&'t str, Vec<&'t str>)> {
    let selected: std::collections::HashSet<&str> = selected.iter().copied().collect();
    if selected.len() == topology.instance_ids().count() {
        return Vec::new();
    }
    let rest = topology.instance_ids().filter(|id| !selected.contains(id));
    rest.filter_map(|id| {
        let targets = topology.relationships(id).into_iter().map(|related| related.target);
        let targets: Vec<&str> = targets.filter(|target| selected.contains(target)).collect();
        (!targets.is_empty()).then_some((id, targets))
    })
    .collect()
}

/// Builds a graph that runs a relationship operation for all relationships of every instance.
pub(crate) fn build_relationship_graph(
    topology: &Topology,
    operation: &str,
    on_failure: OnFailure,
    ids: &mut dyn IdSource,
) -> Graph {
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
        &BuiltTasks::default(),
    );
    graph
}

/// Adds subgraphs that run a relationship operation from unchanged instances to the instances that change. Returns the
/// subgraphs by target.
fn links(
    topology: &Topology,
    sources: &[(&str, Vec<&str>)],
    operation: &str,
    on_failure: OnFailure,
    graph: &mut Graph,
    ids: &mut dyn IdSource,
    built: &BuiltTasks,
) -> HashMap<String, Vec<OperationId>> {
    let name = format!("{RELATIONSHIP}.{operation}");
    let mut links: HashMap<String, Vec<OperationId>> = HashMap::new();
    for (source, targets) in sources {
        let mut related = topology.relationships(source);
        related.retain(|related| targets.contains(&related.target));
        if operation == "establish" {
            let will_exist = |id: &str| topology.is_created(id) || built.subgraphs.contains_key(id);
            related.retain(|related| will_exist(source) && will_exist(related.target));
        }
        let calls: Vec<Stage> = related
            .iter()
            .map(|related| {
                topology
                    .relationship_operations(source, related, &name)
                    .into_iter()
                    .map(task)
                    .collect()
            })
            .filter(|calls: &Stage| !calls.is_empty())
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
        for stage in calls {
            sequence.add(stage);
        }
        for target in targets {
            links.entry((*target).to_owned()).or_default().push(subgraph);
        }
    }
    links
}
