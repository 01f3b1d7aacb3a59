//! Commits an engine step together with its log lines and leases (docs/development/architecture.md#executions).

use std::time::Instant;

use conclave_agent_manager::AgentLifecycleStep;
use conclave_auth::{new_execution_token, secret_hash};
use conclave_store::{
    ExecutionEnd, Masked, NewGraph, NewLease, Progress, StepCommit, StoreError, TaskLease, TaskOffer, Transient,
    retry_on_unavailable,
};
use conclave_types::{EventRecord, ExecutionStatus, GraphId, OperationId};
use conclave_workflow::{Engine, Placement, Step};
use serde_json::json;

use crate::central::{Slot, StepLease};
use crate::operation::Receipt;
use crate::run::{FINAL_COMMIT_TIMEOUT, Run, StopReason};

/// The writes that wait for the commit of the next step.
#[derive(Default)]
pub(crate) struct DeferredWrites {
    /// The first event of an execution that is not marked as started yet.
    pub(crate) start: Option<Masked<EventRecord>>,
    pub(crate) graph: Option<NewGraph>,
}

impl Run {
    /// Commits a step, and then starts its operations.
    pub(crate) async fn run_step(&mut self, graph: GraphId, engine: &Engine, step: &Step) -> Result<(), StopReason> {
        let progress = self.progress(step)?;
        let (slots, new_leases) = self.reserve_slots(engine, &step.started);
        let requested_at = Instant::now();
        let granted = self.commit_step(graph, &progress, &new_leases, None).await?;
        if self.stop.is_requested() {
            self.abandon_leases(&new_leases).await;
            return Err(StopReason::Stopping);
        }
        if !granted.is_empty() {
            self.holds_directories = granted.contains(&TaskLease::WithDirectories);
        }
        let mut reserved = new_leases.iter().zip(slots.into_iter().zip(granted)).peekable();
        for id in &step.started {
            let own = reserved.next_if(|(lease, _)| lease.task.id == *id);
            let lease = own.map(|(_, (slot, granted))| StepLease {
                slot,
                granted,
                requested_at,
            });
            self.dispatch(engine, *id, lease);
        }
        Ok(())
    }

    /// Commits the last step of a workflow that has succeeded, together with the execution's end.
    pub(crate) async fn run_last_step(&mut self, graph: GraphId, step: &Step) -> Result<(), StopReason> {
        let progress = self.progress(step)?;
        let end = self.prepare_end(ExecutionStatus::Terminated, None).await?;
        self.commit_step(graph, &progress, &[], Some(&end)).await?;
        self.final_status = Some(end.status);
        tracing::info!(execution = %self.claim.id, status = %end.status, "execution ended");
        Ok(())
    }

    /// Stores the deferred writes, because the next action is not a step.
    pub(crate) async fn commit_deferred(&mut self) -> Result<(), StopReason> {
        let deferred = std::mem::take(&mut self.deferred);
        let store = self.store();
        if let Some(event) = &deferred.start {
            let events = std::slice::from_ref(event);
            self.retry(|| store.execution_begin(&self.claim, events)).await?;
        }
        if let Some(graph) = &deferred.graph {
            let create = || {
                let tasks: Vec<_> = graph.tasks.iter().cloned().map(Ok).collect();
                store.graph_create(&self.claim, graph.id, &graph.name, tasks, None)
            };
            self.retry(create).await?;
        }
        Ok(())
    }

    /// Takes the free slots of this node for the operations that can start in its worker immediately. The other
    /// operations create their own leases later.
    fn reserve_slots(&self, engine: &Engine, started: &[OperationId]) -> (Vec<Slot>, Vec<NewLease>) {
        let inner = &self.executor.inner;
        let mut slots = Vec::new();
        let mut leases = Vec::new();
        for id in started {
            let Some(task) = engine.operation(*id) else { continue };
            let is_agent_step = AgentLifecycleStep::from_function(&task.function).is_some();
            let may_run_elsewhere = inner.options.spread_operations || engine.is_interrupted(*id);
            if !matches!(task.placement, Placement::Central) || is_agent_step || may_run_elsewhere {
                continue;
            }
            let Some(permit) = inner.admission.try_acquire(&self.claim.tenant, self.claim.id) else {
                break;
            };
            let token = new_execution_token();
            leases.push(NewLease {
                task: TaskOffer {
                    id: *id,
                    worker: inner.options.manager_name.clone(),
                    task: json!(task),
                    is_resumed: false,
                    token_hash: secret_hash(&token),
                },
                incarnation: inner.options.worker.incarnation(),
            });
            slots.push(Slot {
                permit,
                token: token.into(),
            });
        }
        (slots, leases)
    }

    /// Deletes the leases of operations that will not start, so that the next owner does not wait for their expiry.
    async fn abandon_leases(&self, leases: &[NewLease]) {
        let abandoning = async {
            for lease in leases {
                self.store().lease_abandon(&lease.task.token_hash).await?;
            }
            Ok::<_, StoreError>(())
        };
        let abandoned = tokio::time::timeout(FINAL_COMMIT_TIMEOUT, abandoning).await;
        if !matches!(abandoned, Ok(Ok(()))) {
            tracing::info!("failed to release the leases of operations that have not started; they will expire");
        }
    }

    /// Commits a step with the deferred writes, and confirms the results that it records. A stopping manager still
    /// waits briefly for the commit, because the commit may create leases.
    pub(crate) async fn commit_step(
        &mut self,
        graph: GraphId,
        progress: &Masked<Progress>,
        new_leases: &[NewLease],
        end: Option<&ExecutionEnd>,
    ) -> Result<Vec<TaskLease>, StopReason> {
        let ended_leases: Vec<String> = self
            .receipts
            .iter()
            .filter_map(|receipt| receipt.lease.clone())
            .collect();
        let needs_directories = !self.holds_directories && !new_leases.is_empty() && ended_leases.is_empty();
        let node = self.executor.inner.options.manager_name.as_str();
        let step = StepCommit {
            start: self.deferred.start.as_ref(),
            new_graph: self.deferred.graph.as_ref(),
            ended_leases: &ended_leases,
            new_leases,
            new_holder: needs_directories.then_some(node),
            end,
            ..StepCommit::new(graph, progress)
        };
        let run = &*self;
        let deadline = async {
            run.stop.requested().await;
            tokio::time::sleep(FINAL_COMMIT_TIMEOUT).await;
        };
        let granted = tokio::select! {
            committed = retry_on_unavailable(|| Box::pin(run.commit_with_lines(step))) => committed?,
            () = deadline => return Err(StopReason::Stopping),
        };
        self.deferred = DeferredWrites::default();
        self.receipts.drain(..).for_each(Receipt::confirm);
        Ok(granted)
    }

    /// Stores the execution's queued log lines with the step or before it. A client that pages through the events then
    /// never misses a line inserted before what it has already read.
    async fn commit_with_lines(&self, step: StepCommit<'_>) -> Result<Vec<TaskLease>, StoreError> {
        let logs = &self.executor.inner.options.logs;
        if let Some(reserved) = logs.reserve(self.claim.id).await? {
            let lines = reserved.lines();
            let committed = self
                .store()
                .step_commit(&self.claim, StepCommit { lines, ..step })
                .await;
            match committed {
                Ok(granted) => {
                    reserved.confirm();
                    return Ok(granted);
                }
                Err(error) if error.is_transient() || matches!(error, StoreError::Fenced(_)) => return Err(error),
                // A line that the database rejects must not fail the execution.
                Err(error) => tracing::debug!(%error, "failed to store a step with its log lines; retrying separately"),
            }
        }
        logs.flush().await;
        self.store().step_commit(&self.claim, step).await
    }
}
