//! Task graphs: tasks, their dependencies and their subgraphs.

use std::collections::BTreeSet;

use conclave_types::{OperationId, OperationState};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::installed_values::InstalledValues;
use crate::lifecycle::LIFECYCLE;

/// Generator of task IDs.
pub trait IdSource {
    /// Returns a new ID.
    fn next(&mut self) -> OperationId;
}

/// The side of a relationship that an operation runs for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelationshipSide {
    /// Source instance.
    pub source: String,
    /// Target instance.
    pub target: String,
    /// Whether it is the target's operation.
    pub is_target: bool,
}

/// The location where an operation runs. It is decided when the task is created, and stored with the task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Placement {
    /// A manager.
    #[default]
    Central,
    /// The agent of the host with this node instance ID.
    Host(String),
}

impl Placement {
    /// Returns the placement for an executor. An operation of a hosted instance runs on its host, unless the plan
    /// assigns it to the manager.
    pub fn of(executor: &str, instance: &str, host: Option<&str>) -> Self {
        match (executor, host) {
            ("host_agent", host) => Self::Host(host.unwrap_or(instance).to_owned()),
            ("auto", Some(host)) => Self::Host(host.to_owned()),
            _ => Self::Central,
        }
    }
}

/// The policy for handling a task's failure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OnFailure {
    /// Retry while attempts remain, then fail the task.
    #[default]
    Retry,
    /// Do not retry. Emit an event that the failure is ignored, and run the dependent tasks.
    Ignore,
    /// Do not retry. Fail the task.
    Fail,
    /// Do not retry. Treat the failure as the task's result, and run the dependent tasks.
    Continue,
}

impl OnFailure {
    /// Returns whether the dependents of a failed task still run.
    pub(crate) fn is_ignored(self) -> bool {
        matches!(self, Self::Ignore | Self::Continue)
    }
}

/// The location where a check's result is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckResultLocation {
    /// The node instance ID.
    pub instance: String,
    /// The path in the instance's system properties.
    pub path: Vec<String>,
}

/// A call of an operation.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct OperationTask {
    /// `interface.operation`.
    pub operation: String,
    /// The node instance that the operation runs for. It is empty for a deployment-level operation.
    pub instance: String,
    /// The instance's node.
    pub node: String,
    /// Set for relationship operations.
    pub relationship: Option<RelationshipSide>,
    pub plugin: String,
    /// The plugin's function, such as `script_runner.tasks.run`.
    pub function: String,
    /// The executor from the plan: `central_deployment_agent`, `host_agent` or `auto`.
    pub executor: String,
    #[serde(default)]
    pub placement: Placement,
    /// The inputs as stored. They may contain functions.
    pub inputs: Value,
    /// Whether the inputs contain functions.
    pub has_functions: bool,
    /// The values that take the place of the current ones, because the operation removes what they have created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub installed_values: Option<Box<InstalledValues>>,
    /// Maximum number of retries. `None` uses the manager's default, and -1 means unlimited.
    pub max_retries: Option<i64>,
    /// Seconds between attempts. `None` uses the manager's default.
    pub retry_interval: Option<f64>,
    /// Timeout for one attempt, in seconds.
    pub timeout: Option<f64>,
    /// Whether an attempt that timed out may be retried.
    pub timeout_recoverable: bool,
    /// Whether a false, null or empty result means "not yet". The operation is then retried without limit.
    #[serde(default, skip_serializing_if = "is_false")]
    pub until_true: bool,
    /// For a check, the location where its result or error is stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "finding")]
    pub check_result: Option<CheckResultLocation>,
    /// The number of this attempt, starting at 0.
    pub retry_number: i64,
    /// The previous attempt.
    pub retried_task: Option<OperationId>,
    /// The earliest start time, in milliseconds since the Unix epoch.
    pub execute_after_ms: i64,
}

impl OperationTask {
    /// Returns whether this is a built-in operation that asks for a retry in order to wait for another deployment.
    pub fn waits_by_retrying(&self) -> bool {
        self.is_built_in()
    }
}

fn is_false(value: &bool) -> bool {
    !value
}

/// A complete lifecycle sequence for one instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Lifecycle {
    Install,
    Uninstall,
}

/// Tasks for one instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubgraphTask {
    /// Display name, such as `install_vm_a1b2c3`.
    pub name: String,
    /// The node instance that its tasks work on.
    pub instance: String,
    /// Set if the subgraph is a complete lifecycle, which can be retried as a unit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lifecycle: Option<Lifecycle>,
    /// The number of this run of the lifecycle, starting at 0.
    #[serde(default)]
    pub retry_number: i64,
    /// The previous run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retried_task: Option<OperationId>,
    /// A task in another subgraph that must wait for this subgraph, which a resume added in version 0.6 or
    /// earlier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub precedes: Option<OperationId>,
}

/// A state change or event that is recorded for a node instance between two operations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Milestone {
    /// The instance's new state.
    State(String),
    /// An event with this text.
    Event(String),
}

/// The kind of a task, with its parameters.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "task")]
pub enum TaskKind {
    /// Runs an operation.
    Operation(Box<OperationTask>),
    /// Contains other tasks, which can start once it starts. It finishes with the last of them.
    Subgraph(SubgraphTask),
    /// Records a node instance's progress.
    Milestones {
        instance: String,
        /// The instance's node.
        node: String,
        /// The milestones in order. They share one task because each task is a row that is written twice.
        milestones: Vec<Milestone>,
    },
}

impl Milestone {
    fn is_event(&self) -> bool {
        matches!(self, Self::Event(_))
    }
}

impl TaskKind {
    /// Returns Cloudify's name for this kind, which is stored and shown in the API.
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Operation(_) => "RemoteWorkflowTask",
            Self::Subgraph(_) => "SubgraphTask",
            Self::Milestones { milestones, .. } if milestones.iter().any(Milestone::is_event) => "SendNodeEventTask",
            Self::Milestones { .. } => "SetNodeInstanceStateTask",
        }
    }

    /// Returns the task's display name.
    pub fn name(&self) -> String {
        match self {
            Self::Operation(call) => call.function.clone(),
            Self::Subgraph(subgraph) => subgraph.name.clone(),
            Self::Milestones { milestones, .. } => {
                let last = milestones.iter().rfind(|milestone| milestone.is_event());
                match last.or(milestones.last()) {
                    Some(Milestone::Event(text)) => text.clone(),
                    Some(Milestone::State(state)) => format!("set state {state}"),
                    None => String::new(),
                }
            }
        }
    }
}

/// A task in a graph.
#[derive(Debug, Clone, PartialEq)]
pub struct Task {
    pub id: OperationId,
    pub kind: TaskKind,
    /// The tasks that must first succeed or have their failure ignored.
    pub dependencies: Vec<OperationId>,
    /// The subgraph that contains this task.
    pub parent: Option<OperationId>,
    /// The failure policy. A subgraph fails with the failure of its first failed task.
    pub on_failure: OnFailure,
    pub state: OperationState,
    /// The failure reason, if the task has failed and the database has a reason.
    pub failure: Option<String>,
    /// Whether the task has timed out or could not run. For a subgraph, whether that holds for one of its tasks.
    pub has_unknown_outcome: bool,
}

impl Task {
    /// Returns the instance that this task deletes, or whose child deployment it removes.
    pub(crate) fn removed_instance(&self) -> Option<&str> {
        match &self.kind {
            TaskKind::Operation(call) => {
                let name = call.operation.strip_prefix(LIFECYCLE);
                let is_removal = matches!(name, Some(".delete" | ".postdelete")) || call.removes_child();
                is_removal.then_some(&call.instance)
            }
            TaskKind::Milestones {
                instance, milestones, ..
            } => {
                let is_removal = |milestone: &Milestone| matches!(milestone, Milestone::State(to) if to == "deleted");
                milestones.iter().any(is_removal).then_some(instance)
            }
            TaskKind::Subgraph(_) => None,
        }
    }
}

/// The tasks of one phase of a workflow. Each task comes after its subgraph, and the dependencies have no cycle.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Graph {
    pub tasks: Vec<Task>,
}

impl Graph {
    /// Returns the instances that the graph acts on, which are those that have events. Any other instances only update
    /// their relationships to these.
    pub fn instances(&self) -> BTreeSet<String> {
        let events = self.tasks.iter().filter_map(|task| match &task.kind {
            TaskKind::Milestones {
                instance, milestones, ..
            } if milestones.iter().any(Milestone::is_event) => Some(instance.clone()),
            _ => None,
        });
        events.collect()
    }

    pub fn removes_instances(&self) -> bool {
        self.tasks.iter().any(|task| task.removed_instance().is_some())
    }

    /// Returns the instances whose `create` operation the graph runs, or whose install it is already undoing in a
    /// lifecycle retry. The latter need not have that operation.
    pub(crate) fn created_instances(&self) -> impl Iterator<Item = &str> {
        let is_retried_install = |task: &&Task| match &task.kind {
            TaskKind::Subgraph(subgraph) => subgraph.lifecycle == Some(Lifecycle::Install) && subgraph.retry_number > 0,
            _ => false,
        };
        let retries = BTreeSet::from_iter(self.tasks.iter().filter(is_retried_install).map(|task| task.id));
        self.tasks.iter().filter_map(move |task| match &task.kind {
            TaskKind::Operation(call) if call.operation.strip_prefix(LIFECYCLE) == Some(".create") => {
                Some(call.instance.as_str())
            }
            _ if task.parent.is_some_and(|parent| retries.contains(&parent)) => task.removed_instance(),
            _ => None,
        })
    }

    /// Makes the graph ignore the failure of these instances' subgraphs. The remaining tasks of a failed subgraph do
    /// not run.
    pub(crate) fn ignoring_subgraph_failures(mut self, is_ignored: impl Fn(&str) -> bool) -> Self {
        for task in &mut self.tasks {
            if matches!(&task.kind, TaskKind::Subgraph(subgraph) if is_ignored(&subgraph.instance)) {
                task.on_failure = OnFailure::Ignore;
            }
        }
        self
    }

    /// Adds a subgraph that starts after the given tasks.
    pub(crate) fn subgraph(
        &mut self,
        ids: &mut dyn IdSource,
        subgraph: SubgraphTask,
        after: Vec<OperationId>,
    ) -> OperationId {
        let id = ids.next();
        self.tasks.push(Task {
            id,
            kind: TaskKind::Subgraph(subgraph),
            dependencies: after,
            parent: None,
            on_failure: OnFailure::default(),
            state: OperationState::Pending,
            failure: None,
            has_unknown_outcome: false,
        });
        id
    }
}

/// Builds the tasks of a subgraph as consecutive stages. Each task depends on all tasks of the previous stage.
pub(crate) struct Sequence<'g> {
    graph: &'g mut Graph,
    ids: &'g mut dyn IdSource,
    parent: OperationId,
    on_failure: OnFailure,
    last: Vec<OperationId>,
}

impl<'g> Sequence<'g> {
    /// Creates a sequence in the subgraph `parent`. `on_failure` applies to its operations.
    pub(crate) fn new(
        graph: &'g mut Graph,
        ids: &'g mut dyn IdSource,
        parent: OperationId,
        on_failure: OnFailure,
    ) -> Self {
        Self {
            graph,
            ids,
            parent,
            on_failure,
            last: Vec::new(),
        }
    }

    /// Continues a subgraph that already has these tasks.
    pub(crate) fn after(self, last: Vec<OperationId>) -> Self {
        Self { last, ..self }
    }

    /// Adds a stage of tasks that run concurrently, and returns their IDs.
    pub(crate) fn add(&mut self, kinds: Vec<TaskKind>) -> Vec<OperationId> {
        let before = self.last.clone();
        let mut stage = Vec::with_capacity(kinds.len());
        for kind in kinds {
            let id = self.ids.next();
            stage.push(id);
            let on_failure = match kind {
                TaskKind::Operation(_) => self.on_failure,
                _ => OnFailure::default(),
            };
            self.graph.tasks.push(Task {
                id,
                kind,
                dependencies: before.clone(),
                parent: Some(self.parent),
                on_failure,
                state: OperationState::Pending,
                failure: None,
                has_unknown_outcome: false,
            });
        }
        self.last.clone_from(&stage);
        stage
    }
}
