//! Waits after a step until the executions have ended or are held, so that a replay has the same interleaving. The
//! invariants hold in every interleaving, so the estimates here affect only how reliably a failure repeats.

use std::time::{Duration, Instant};

use crate::client::{Execution, Schedule};
use crate::ledger::Call;
use crate::run::Run;
use crate::scenario::Deployment;
use crate::stand_in::short_id;
use crate::violation::{Checked, Invariant};

const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// The time without any event after which the other operations of a held execution count as finished.
const QUIET_WHILE_HELD: Duration = Duration::from_millis(700);
/// The same for an execution that may be waiting for a held one of a component or shared deployment.
const QUIET_WHILE_WAITING: Duration = Duration::from_secs(2);
const STUCK_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns how long nothing must happen before an unfinished execution counts as blocked, if it can be.
fn required_quiet(execution: &Execution, held: &[Call]) -> Option<Duration> {
    if held.is_empty() {
        return None;
    }
    if held.iter().any(|call| call.execution == execution.id) || execution.is_queued() {
        return Some(QUIET_WHILE_HELD);
    }
    let is_of_other_consumer =
        |call: &Call| Deployment::find(&call.deployment).is_some_and(|of| of != Deployment::Shared);
    match held.iter().all(is_of_other_consumer) {
        true => Some(QUIET_WHILE_WAITING * 3),
        false => Some(QUIET_WHILE_WAITING),
    }
}

impl Run<'_> {
    /// Returns the executions once none can make progress. With `awaits_schedules`, none is still to become due.
    pub async fn settle(&self, awaits_schedules: bool) -> Checked<Vec<Execution>> {
        let mut last_event = Instant::now();
        let mut seen_events = 0;
        loop {
            // Polling costs the manager more CPU time than the operations do.
            tokio::time::sleep(POLL_INTERVAL.max(last_event.elapsed() / 8)).await;
            let has_future_occurrence = awaits_schedules && self.has_future_occurrence().await?;
            let executions = self.observe_executions().await?;
            let (held, events) = {
                let mut operations = self.operations.lock();
                (operations.held_calls(), operations.trace.len())
            };
            if events != seen_events {
                seen_events = events;
                last_event = Instant::now();
            }
            let is_at_rest = |execution: &&Execution| match execution.is_scheduled() {
                true => !awaits_schedules,
                false if execution.has_ended() => held.iter().all(|call| call.execution != execution.id),
                false => required_quiet(execution, &held).is_some_and(|quiet| last_event.elapsed() >= quiet),
            };
            let busy = executions.iter().find(|execution| !is_at_rest(execution));
            if busy.is_none() && !has_future_occurrence {
                return Ok(executions);
            }
            if last_event.elapsed() > STUCK_TIMEOUT {
                let subject = busy.map_or("a schedule".to_owned(), describe);
                return Invariant::Stuck.violated(format!("{subject}, and makes no progress"));
            }
        }
    }

    async fn has_future_occurrence(&self) -> Checked<bool> {
        if self.history.borrow().schedules.is_empty() {
            return Ok(false);
        }
        let schedules = self.observer().list::<Schedule>().await?;
        let mut requested = schedules.iter().filter(|schedule| !schedule.is_declared());
        Ok(requested.any(|schedule| schedule.next_occurrence.is_some()))
    }

    /// Lists and records the executions. Fails if they or the operations so far have violated an invariant.
    pub async fn observe_executions(&self) -> Checked<Vec<Execution>> {
        let mut executions = self.observer().list::<Execution>().await?;
        executions.retain(|execution| execution.deployment_id.is_some());
        for execution in &executions {
            let is_new = self.history.borrow_mut().observe(execution);
            if is_new && execution.workflow_id != "create_deployment_environment" {
                self.trace(format!("  {}", describe(execution)));
            }
        }
        if let Some(violation) = self.operations.lock().violation.clone() {
            return Err(violation);
        }
        let running = Vec::from_iter(executions.iter().filter(|execution| execution.status == "started"));
        for (position, first) in running.iter().enumerate() {
            let mut later = running[position + 1..].iter();
            if let Some(second) = later.find(|second| second.deployment_id == first.deployment_id) {
                let detail = format!("{} while {}", describe(second), describe(first));
                return Invariant::ConcurrentExecutions.violated(detail);
            }
        }
        Ok(executions)
    }
}

pub fn describe(execution: &Execution) -> String {
    let Execution {
        workflow_id, status, ..
    } = execution;
    let mut text = format!(
        "{} {}: {workflow_id} is {status}",
        short_id(&execution.id),
        execution.deployment()
    );
    if let Some(error) = execution.error.as_ref().filter(|error| !error.is_empty()) {
        text += &format!(": {}", error.replace('\n', " | "));
    }
    text
}
