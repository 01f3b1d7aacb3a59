//! Loads and stores the task graphs of a run, converting between the engine's types and the database's.

use conclave_operations::CLOUDIFY_TIMEOUT_MESSAGE;
use conclave_runtime::compute;
use conclave_store::{
    InstanceChange, InstanceCheckResult, JsonText, Masked, NewGraph, Progress, StoreError, StoredOperation, Transition,
};
use conclave_types::{ALLOW_REINSTALL_LABEL, ExecutionStatus, Feature, GraphId, OperationState, UPDATE_BATCH_LABEL};
use conclave_workflow::{Graph, Phase, Program, Step, Task, TaskKind, Topology, UpdateBatch};
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::events::task_event;
use crate::mask::DeploymentMask;
use crate::run::{RandomIds, Run, StopReason};

/// A larger graph is stored in batches, before its first step.
const MAX_DEFERRED_TASKS: usize = 500;

impl Run {
    /// Loads the deployment's current nodes and instances.
    pub(crate) async fn topology(&self) -> Result<Topology, StopReason> {
        let [nodes, instances] = self.retry(|| self.store().topology_get(&self.claim)).await?;
        let decode = move || -> Result<Topology, serde_json::Error> {
            Ok(Topology::new(decode_rows(nodes)?, decode_rows(instances)?))
        };
        compute(decode).await?.map_err(unreadable_deployment)
    }

    /// Loads the topology together with the nodes that the deployment's label lets a workflow reinstall.
    pub(crate) async fn topology_for_consent(&self) -> Result<Topology, StopReason> {
        let mut topology = self.topology().await?;
        let values = || self.store().label_values(&self.claim, ALLOW_REINSTALL_LABEL);
        topology.disposable = self.retry(values).await?;
        topology.deployment = self.claim.deployment.to_string();
        topology.tenant = self.claim.tenant.to_string();
        Ok(topology)
    }

    /// Loads the topology together with what an update needs to divide the instances into batches.
    async fn topology_for_update(&self) -> Result<Topology, StopReason> {
        let (store, claim) = (self.store(), &self.claim);
        let mut topology = self.topology_for_consent().await?;
        topology.batch_label = match self.retry(|| store.supports(Feature::UpdateBatches)).await? {
            true => self.retry(|| store.label_values(claim, UPDATE_BATCH_LABEL)).await?,
            false => [UpdateBatch::ALL_AT_ONCE.to_owned()].into(),
        };
        Ok(topology)
    }

    /// Returns the stored graph with its failure reason, if it has failed. Plans a new graph if there is none. A
    /// small one is stored with its first step.
    pub(crate) async fn graph(
        &mut self,
        program: &Program,
        name: &str,
        completed: &[Phase],
    ) -> Result<(GraphId, Graph, Option<String>), StopReason> {
        let unchanged_topology = self.unchanged_topology.take();
        let is_resumed = self.claim.owner_epoch > 1 || self.claim.resume;
        let may_be_stored = is_resumed || self.claim.status != ExecutionStatus::Pending;
        if may_be_stored && let Some(stored) = self.retry(|| self.store().graph_get(self.claim.id, name)).await? {
            let tasks = stored.operations.into_iter().map(load).collect::<Result<_, _>>()?;
            return Ok((stored.id, Graph { tasks }, stored.failure));
        }
        let mut topology = match unchanged_topology {
            Some(topology) => *topology,
            None if program.is_update() => Box::pin(self.topology_for_update()).await?,
            None if program.plans_with_consent() => self.topology_for_consent().await?,
            None => self.topology().await?,
        };
        if program.is_heal() && completed.is_empty() {
            topology.is_uninstalled = self.retry(|| self.store().is_uninstalled(&self.claim)).await?;
        }
        if program.is_heal() && !completed.is_empty() {
            topology.has_dependents = self.retry(|| self.store().has_dependents(&self.claim)).await?;
        }
        let rolls_back = program.rolls_back_on_plan_error(completed);
        let is_update = program.is_update();
        let program = program.clone();
        let completed = completed.to_vec();
        // Planning time grows with the deployment's size, so planning must not block an async worker thread.
        let plan = move || (program.graph(&completed, &topology, &mut RandomIds), Box::new(topology));
        let (planned, topology) = compute(plan).await?;
        let (graph, failure) = match planned {
            Ok(graph) => (graph, None),
            Err(error) if rolls_back => (Graph::default(), Some(error.to_string())),
            Err(error) => return Err(StopReason::Fatal(error.to_string())),
        };
        if is_update && graph.tasks.is_empty() {
            self.unchanged_topology = Some(topology);
        }
        if self.claim.is_dry_run {
            Box::pin(self.log_removals_in_other_deployments(&graph)).await?;
        }
        let id = GraphId(Uuid::now_v7());
        let mask = self.mask.current();
        let store = |task: &Task| store(task, &mask);
        if failure.is_none() && graph.tasks.len() <= MAX_DEFERRED_TASKS {
            let tasks = graph.tasks.iter().map(store).collect::<Result<_, _>>()?;
            let name = name.to_owned();
            self.deferred.graph = Some(NewGraph { id, name, tasks });
            return Ok((id, graph, None));
        }
        self.commit_deferred().await?;
        let claim = &self.claim;
        self.retry(|| {
            self.store()
                .graph_create(claim, id, name, graph.tasks.iter().map(store), failure.as_deref())
        })
        .await?;
        Ok((id, graph, failure))
    }

    pub(crate) fn progress(&self, step: &Step) -> Result<Masked<Progress>, StopReason> {
        let mask = self.mask.current();
        // A built-in workflow never reads a stored result again.
        let mask_result = |mut result| {
            mask.apply_to_json(&mut result);
            result
        };
        Ok(mask.progress(Progress {
            transitions: step
                .changes
                .iter()
                .map(|change| Transition {
                    operation: change.task,
                    state: change.state,
                    result: change.result.clone().map(mask_result),
                    error: change.error.clone(),
                })
                .collect(),
            retries: step
                .retries
                .iter()
                .map(|task| store(task, &mask))
                .collect::<Result<_, _>>()?,
            instances: step
                .instances
                .iter()
                .map(|change| InstanceChange {
                    id: change.instance.clone(),
                    state: change.state.clone(),
                })
                .collect(),
            check_results: step
                .check_results
                .iter()
                .map(|check| InstanceCheckResult {
                    instance: check.location.instance.clone(),
                    path: check.location.path.clone(),
                    value: check.value.clone(),
                })
                .collect(),
            events: {
                let manager = &self.executor.inner.options.manager_name;
                step.events
                    .iter()
                    .map(|engine_event| task_event(&self.claim, manager, engine_event))
                    .collect()
            },
        }))
    }
}

fn decode_rows<T: DeserializeOwned>(rows: Vec<JsonText>) -> Result<Vec<T>, serde_json::Error> {
    rows.into_iter()
        .map(|JsonText(text)| serde_json::from_str(&text))
        .collect()
}

/// Returns the reason to fail an execution whose deployment has a row that cannot be decoded.
pub(crate) fn unreadable_deployment(error: serde_json::Error) -> StopReason {
    StopReason::Fatal(format!("its deployment cannot be read: {error}"))
}

fn store(task: &Task, mask: &DeploymentMask) -> Result<StoredOperation, StoreError> {
    // The name of a milestone is the text of its event, which can quote the workflow's parameters.
    let name = match task.kind {
        TaskKind::Milestones { .. } => mask.text(task.kind.name()).to_string(),
        _ => task.kind.name(),
    };
    Ok(StoredOperation {
        id: task.id,
        name,
        type_name: task.kind.type_name().to_owned(),
        state: task.state,
        dependencies: task.dependencies.clone(),
        parameters: task
            .to_stored()
            .map_err(|error| StoreError::Internal(error.to_string()))?,
        failure: None,
        is_outcome_unknown: None,
    })
}

fn load(stored: StoredOperation) -> Result<Task, StopReason> {
    let id = stored.id;
    let message = stored.failure.as_deref().unwrap_or_default();
    let is_outcome_unknown = stored
        .is_outcome_unknown
        .unwrap_or_else(|| message.contains(CLOUDIFY_TIMEOUT_MESSAGE));
    let mut task = Task::from_stored(id, stored.state, stored.dependencies, stored.parameters, stored.failure)
        .map_err(|error| StopReason::Fatal(format!("task {id} of the stored graph cannot be read: {error}")))?;
    task.has_unknown_outcome = is_outcome_unknown && task.state == OperationState::Failed;
    Ok(task)
}
