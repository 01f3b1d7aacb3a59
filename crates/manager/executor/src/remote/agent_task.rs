//! Follows one attempt on an agent: observes the task and the agent, and carries out the decisions of `attempts`.

use std::time::{Duration, Instant};

use conclave_agent_manager::{AgentRoute, unreachable_reason};
use conclave_agent_protocol::STOP_OPERATION;
use conclave_attempts::{AgentObservation, AgentStep, AgentTask, TaskState, agent_step};
use conclave_auth::{new_execution_token, secret_hash};
use conclave_operations::{ErrorKind, OperationError, Outcome};
use conclave_runtime::Backoff;
use conclave_store::{AgentRow, RemoteTask, StoreError};
use conclave_workflow::Placement;
use serde_json::{Value, json};

use super::{POLL_INTERVAL, outcome, wait_for_change};
use crate::data::DataError;
use crate::operation::Attempt;

/// A slower read suggests a database outage, during which no heartbeat could be stored.
const MAX_READ_TIME: Duration = Duration::from_secs(3);

/// The times that the owner measures with its own clock.
struct AgentWatch {
    started_at: Instant,
    connected_at: Instant,
    stopping_since: Option<Instant>,
    offer: Option<(AgentRoute, Instant)>,
}

impl AgentWatch {
    fn observe<'a>(
        &mut self,
        agent: &'a AgentRow,
        route: Option<&AgentRoute>,
        awaited: Option<&RemoteTask>,
        manager_uptime: Duration,
    ) -> AgentObservation<'a> {
        let now = Instant::now();
        if route.is_some() {
            self.connected_at = now;
        }
        let is_stopping = agent.is_alive && awaited.is_some_and(|task| !task.should_run);
        self.stopping_since = is_stopping.then_some(self.stopping_since.unwrap_or(now));
        let offer = self.offer.as_ref().filter(|(used, _)| Some(used) == route);
        // The agent may have had no manager to report to.
        let is_excused = manager_uptime < agent.timeout;
        AgentObservation {
            incarnation: agent.incarnation.as_deref(),
            timeout: agent.timeout,
            is_alive: agent.is_alive || is_excused || agent.since_last_seen.is_none(),
            has_api: agent.has_api || is_excused,
            observed_for: now - self.started_at,
            stopping_for: now - self.stopping_since.unwrap_or(now),
            disconnected_for: route.is_none().then(|| now - self.connected_at),
            offer_age: offer.map(|(_, sent_at)| now - *sent_at),
        }
    }
}

fn task_view<'a>(task: &'a RemoteTask, reply: Option<&Outcome>) -> AgentTask<'a> {
    AgentTask {
        taken_by: task.taken_by.as_deref(),
        state: match reply {
            None => TaskState::Open,
            Some(Outcome::Cancelled) => TaskState::Interrupted,
            Some(_) => TaskState::Finished,
        },
        should_run: task.should_run,
        is_unknown: task.is_unknown,
        is_adopted: task.is_adopted,
        is_superseded: task.is_superseded,
    }
}

fn recoverable(reason: String) -> Outcome {
    Outcome::Failed(OperationError::recoverable(reason))
}

/// Makes a failure final if its retries would keep a policy from healing the dead host.
fn limit_retries(outcome: Outcome, blocks_heal: bool) -> Outcome {
    match outcome {
        Outcome::Failed(error) if blocks_heal && error.kind == ErrorKind::Recoverable => {
            let explanation = "The operation is not retried, because a policy is waiting to heal its host";
            let reason = format!("{explanation}. Last error: {}", error.message);
            Outcome::Failed(OperationError::non_recoverable(reason))
        }
        other => other,
    }
}

impl Attempt {
    /// Ends the retries of a failed attempt to install or control an agent, if they would delay the heal of its host.
    pub(crate) async fn limit_agent_step_retries(&self, failure: Outcome) -> Outcome {
        let store = self.executor.store();
        match store
            .heal_is_blocked(self.claim.deployment_row_id, &self.task.instance)
            .await
        {
            Ok(blocks_heal) => limit_retries(failure, blocks_heal),
            Err(error) => {
                tracing::warn!(%error, "failed to look for a waiting heal; the operation keeps its retries");
                failure
            }
        }
    }

    pub(super) async fn follow_agent_task(&self, initial_agent: &AgentRow) -> Result<Outcome, DataError> {
        let inner = &self.executor.inner;
        let store = self.executor.store();
        let name = &initial_agent.name;
        let mut changes = inner.remote_task_changes.subscribe();
        self.adopt_unknown_task(name).await?;
        let mut watch = AgentWatch {
            started_at: Instant::now(),
            connected_at: Instant::now(),
            stopping_since: None,
            offer: None,
        };
        let mut has_logged_wait = false;
        let mut poll_backoff = Backoff::new(Duration::from_millis(100), POLL_INTERVAL);
        loop {
            // The task must be read before the agent, so that the incarnation that accepted the task is never newer
            // than the agent's.
            let read_at = Instant::now();
            let task = self.remote_task().await?;
            let reply = task.as_ref().and_then(outcome);
            let current_agent = store.agent_find(&initial_agent.queue).await?;
            if read_at.elapsed() > MAX_READ_TIME {
                watch.started_at = Instant::now();
            }
            if current_agent.is_none() && reply.is_none() {
                let reason = format!("Agent {name} was replaced or deleted");
                match self.give_up(task.as_ref(), reason).await? {
                    Some(outcome) => return Ok(outcome),
                    None => continue,
                }
            }
            let agent = current_agent.as_ref().unwrap_or(initial_agent);
            let claimed = task.as_ref().filter(|task| task.taken_by.is_some());
            let blocker = match claimed {
                Some(_) => None,
                None => self.blocking_task(agent).await?,
            };
            if blocker.is_some() && !std::mem::replace(&mut has_logged_wait, true) {
                self.log_warning(&format!("Waiting until agent {name} has ended an earlier operation"))
                    .await;
            }
            let route = match reply {
                Some(_) => None,
                None => inner.options.agent_manager.route(&agent.queue).await,
            };
            let awaited = claimed.or(blocker.as_ref());
            let mut observed = watch.observe(agent, route.as_ref(), awaited, inner.started.elapsed());
            let deployment = self.claim.deployment_row_id;
            let blocks_heal = !agent.has_contact && store.heal_is_blocked(deployment, &agent.host).await?;
            if blocks_heal {
                // The policy has already watched the host for a whole timeout.
                observed.observed_for = observed.observed_for.max(agent.timeout);
            }
            let view = task.as_ref().map(|task| task_view(task, reply.as_ref()));
            match (agent_step(view, blocker.is_some(), observed), route) {
                (AgentStep::Offer(ttl), Some(route)) => {
                    let token = new_execution_token();
                    let message = self.message(agent, &token).await?.to_string();
                    if self.offer(&agent.queue, &token, false).await?
                        && route.send(&secret_hash(&token), message.into(), ttl).await
                    {
                        watch.offer = Some((route, Instant::now()));
                    }
                }
                (AgentStep::Wait | AgentStep::Offer(_), _) => {}
                (AgentStep::RecordResult, _) => {
                    let stopped = || recoverable(format!("Agent {name} was stopped while the operation ran"));
                    let result = reply.filter(|reply| *reply != Outcome::Cancelled);
                    return Ok(limit_retries(result.unwrap_or_else(stopped), blocks_heal));
                }
                (step, _) => {
                    let is_about_awaited = step == AgentStep::CloseCancelled;
                    let subject = if is_about_awaited { awaited } else { task.as_ref() };
                    if let Some(outcome) = self.end_task(step, subject, agent).await? {
                        return Ok(limit_retries(outcome, blocks_heal));
                    }
                    watch.stopping_since = None;
                    continue;
                }
            }
            let delay = match watch.offer {
                Some(_) => POLL_INTERVAL,
                None => poll_backoff.next_delay(),
            };
            wait_for_change(awaited.map_or(self.id, |task| task.offer.id), &mut changes, delay).await;
        }
    }

    async fn log_warning(&self, text: &str) {
        let line = self.services().line(Some("warning"), text);
        self.executor.inner.options.logs.send(line).await;
    }

    async fn adopt_unknown_task(&self, agent: &str) -> Result<(), StoreError> {
        let has_earlier_attempt = self.task.retry_number > 0 || self.claim.resume || self.is_resumed;
        let store = self.executor.store();
        if has_earlier_attempt && store.remote_task_adopt(&self.claim, self.id, &json!(self.task)).await? {
            self.log_warning(&format!("Adopted the previous attempt on agent {agent}"))
                .await;
        }
        Ok(())
    }

    /// Returns a task of the same node instance that may still be running although no attempt follows it.
    async fn blocking_task(&self, agent: &AgentRow) -> Result<Option<RemoteTask>, StoreError> {
        let store = self.executor.store();
        let claimed = store.remote_tasks_claimed(&agent.queue, &self.task.instance).await?;
        let is_blocking = |task: &RemoteTask| task_view(task, None).blocks_others(agent.incarnation.as_deref());
        Ok(claimed.into_iter().find(is_blocking))
    }

    /// Stops waiting for a task. Returns the attempt's outcome, or `None` if the caller must read the task again.
    async fn end_task(
        &self,
        step: AgentStep,
        task: Option<&RemoteTask>,
        agent: &AgentRow,
    ) -> Result<Option<Outcome>, StoreError> {
        let store = self.executor.store();
        let name = &agent.name;
        let advice = match self.claim.workflow.as_str() {
            "uninstall" => ". If the host is permanently lost, run uninstall with the parameter ignore_failure=true",
            _ => "",
        };
        let reason = match (step, task) {
            (AgentStep::Withdraw, Some(task)) => {
                store.remote_task_withdraw(&self.claim, task).await?;
                return Ok(None);
            }
            (AgentStep::CloseCancelled, Some(task)) => {
                let reply = json!(Outcome::Cancelled).to_string();
                store.remote_task_give_up(&self.claim, task, &reply).await?;
                return Ok(None);
            }
            (AgentStep::Unknown, Some(task)) if self.task.function != STOP_OPERATION => {
                let is_open = store.remote_task_mark_unknown(&self.claim, task).await?;
                let reason = format!(
                    "Agent {name} stopped responding while the operation ran, so its outcome is unknown. A retry or \
                     a resume adopts this attempt{advice}"
                );
                return Ok(is_open.then(|| recoverable(reason)));
            }
            (AgentStep::Restarted, _) => format!("Agent {name} or its host restarted while the operation ran"),
            (AgentStep::Absent, _) => {
                format!(
                    "Timed out waiting for agent: {name} ({}){advice}",
                    unreachable_reason(agent)
                )
            }
            _ => format!("Agent {name} stopped responding while the operation ran{advice}"),
        };
        self.give_up(task, reason).await
    }

    /// Replies in the agent's place, unless the agent replies first. Returns the outcome only if there is no task.
    async fn give_up(&self, task: Option<&RemoteTask>, reason: String) -> Result<Option<Outcome>, StoreError> {
        let outcome = match self.task.function.as_str() {
            // The operation's purpose was to stop the agent, so losing the agent counts as success.
            STOP_OPERATION => Outcome::Succeeded(Value::Null),
            // The silence of an agent is evidence about its host, but not about what runs there.
            _ if self.task.placement == Placement::Host(self.task.instance.clone()) => {
                Outcome::Failed(OperationError::recoverable(reason).conclusive())
            }
            _ => recoverable(reason),
        };
        let Some(task) = task else {
            return Ok(Some(outcome));
        };
        let reply = json!(outcome).to_string();
        let store = self.executor.store();
        store.remote_task_give_up(&self.claim, task, &reply).await?;
        Ok(None)
    }
}
