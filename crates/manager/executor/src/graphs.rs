//! The graphs of a run, between the engine and the record.

use conclave_runtime::compute;
use conclave_store::{Finding, InstanceChange, JsonText, Progress, StoreError, StoredOperation, Transition};
use conclave_types::GraphId;
use conclave_workflow::{Graph, Phase, Program, Step, Task, Topology};
use uuid::Uuid;

use crate::events::event;
use crate::run::{RandomIds, Run, Stop};

impl Run {
    /// The deployment as it is now.
    pub(crate) async fn topology(&self) -> Result<Topology, Stop> {
        let [nodes, instances] = self.patiently(|| self.store().topology_get(&self.claim)).await?;
        let read = |texts: Vec<JsonText>| {
            let values = texts.into_iter().map(|JsonText(text)| serde_json::from_str(&text));
            let values: Result<Vec<_>, _> = values.collect();
            values.map_err(|error| Stop::Impossible(format!("its deployment cannot be read: {error}")))
        };
        compute(move || Ok(Topology::new(read(nodes)?, read(instances)?))).await?
    }

    /// The stored graph, with why it has failed if it has; or a new one.
    pub(crate) async fn graph(
        &self,
        program: &Program,
        name: &str,
        past: &[Phase],
    ) -> Result<(GraphId, Graph, Option<String>), Stop> {
        if let Some(stored) = self.patiently(|| self.store().graph_get(self.claim.id, name)).await? {
            let tasks = stored.operations.into_iter().map(load).collect::<Result<_, _>>()?;
            return Ok((stored.id, Graph { tasks }, stored.failure));
        }
        let claim = &self.claim;
        let topology = self.topology().await?;
        let turns_back = program.turns_back(past);
        let (program, past) = (program.clone(), past.to_vec());
        // The larger the deployment, the longer it takes: not on a thread that others wait for.
        let (graph, failure) = match compute(move || program.graph(&past, &topology, &mut RandomIds)).await? {
            Ok(graph) => (graph, None),
            Err(error) if turns_back => (Graph::default(), Some(error.to_string())),
            Err(error) => return Err(Stop::Impossible(error.to_string())),
        };
        let id = GraphId(Uuid::now_v7());
        self.patiently(|| {
            self.store()
                .graph_create(claim, id, name, graph.tasks.iter().map(store), failure.as_deref())
        })
        .await?;
        Ok((id, graph, failure))
    }

    pub(crate) async fn record(&self, graph: GraphId, step: &Step) -> Result<(), Stop> {
        let progress = self.progress(step)?;
        self.patiently(|| self.store().progress_commit(&self.claim, graph, &progress))
            .await
    }

    pub(crate) fn progress(&self, step: &Step) -> Result<Progress, Stop> {
        Ok(Progress {
            transitions: step
                .changes
                .iter()
                .map(|change| Transition {
                    operation: change.task,
                    state: change.state,
                    result: change.result.clone(),
                    error: change.error.clone(),
                })
                .collect(),
            retries: step.retries.iter().map(store).collect::<Result<_, _>>()?,
            instances: step
                .instances
                .iter()
                .map(|change| InstanceChange {
                    id: change.instance.clone(),
                    state: change.state.clone(),
                })
                .collect(),
            findings: step
                .found
                .iter()
                .map(|found| Finding {
                    instance: found.place.instance.clone(),
                    path: found.place.path.clone(),
                    value: found.value.clone(),
                })
                .collect(),
            events: {
                let manager = &self.executor.inner.options.me;
                step.notes
                    .iter()
                    .map(|note| event(&self.claim, manager, note))
                    .collect()
            },
        })
    }
}

fn store(task: &Task) -> Result<StoredOperation, StoreError> {
    Ok(StoredOperation {
        id: task.id,
        name: task.kind.name(),
        type_name: task.kind.type_name().to_owned(),
        state: task.state,
        dependencies: task.dependencies.clone(),
        parameters: task
            .to_stored()
            .map_err(|error| StoreError::Internal(error.to_string()))?,
        failure: None,
    })
}

fn load(stored: StoredOperation) -> Result<Task, Stop> {
    let id = stored.id;
    Task::from_stored(id, stored.state, stored.dependencies, stored.parameters, stored.failure)
        .map_err(|error| Stop::Impossible(format!("task {id} of the stored graph cannot be read: {error}")))
}
