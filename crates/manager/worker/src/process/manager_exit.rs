//! Reports that this node's manager was killed, so that the other managers wait neither for it nor for the leases of
//! operations that it has not started.

use std::time::{Duration, Instant};

use conclave_agent_protocol::ManagerExitReport;
use conclave_types::Credential;
use parking_lot::Mutex;

use super::Worker;
use crate::{ManagerError, ManagerRequest};

const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// The report is repeated, because the manager's last commit may still be in progress, and the other managers miss
/// notifications just after a failover.
const REPORTS: u32 = 6;
/// After this time, a report would save little, because the leases are about to expire.
const REPORT_TIMEOUT: Duration = Duration::from_secs(7);

/// Rejects new tasks after the manager's exit. Their requests may still be in the socket's buffer.
#[derive(Default)]
pub(super) struct TaskGate(Mutex<GateState>);

#[derive(Default)]
struct GateState {
    is_closed: bool,
    /// The tokens of the operations that have passed the gate, until their results are delivered.
    operations: Vec<String>,
    workflows: usize,
}

/// Keeps a task's lease from being returned.
pub(super) struct AdmittedTask<'a> {
    gate: &'a TaskGate,
    token: Option<Credential>,
}

impl TaskGate {
    /// Admits the operation with this token, or the code of a workflow for `None`.
    pub(super) fn admit(&self, token: Option<Credential>) -> Option<AdmittedTask<'_>> {
        let mut state = self.0.lock();
        if state.is_closed {
            return None;
        }
        match &token {
            Some(token) => state.operations.push(token.expose().to_owned()),
            None => state.workflows += 1,
        }
        Some(AdmittedTask { gate: self, token })
    }

    /// Closes the gate. Returns the operations' tokens, and whether the code of any workflow is running.
    fn close(&self) -> (Vec<String>, bool) {
        let mut state = self.0.lock();
        state.is_closed = true;
        (state.operations.clone(), state.workflows > 0)
    }
}

impl Drop for AdmittedTask<'_> {
    fn drop(&mut self) {
        let mut state = self.gate.0.lock();
        match &self.token {
            Some(token) => state.operations.retain(|other| other != token.expose()),
            None => state.workflows -= 1,
        }
    }
}

impl Worker {
    pub(super) async fn report_manager_exit(&self, incarnation: &str) {
        let started = Instant::now();
        let mut reports = 0;
        while let Some(remaining) = REPORT_TIMEOUT.checked_sub(started.elapsed()) {
            let (tokens, has_workflows) = self.gate.close();
            let report = ManagerExitReport {
                node: self.node.clone(),
                incarnation: incarnation.to_owned(),
                tokens,
                has_workflows,
            };
            match tokio::time::timeout(remaining, self.send_report(&report)).await {
                Ok(Ok(())) => reports += 1,
                Ok(Err(error @ ManagerError::Rejected { .. })) => {
                    return tracing::info!(%error, "failed to report the manager's exit; its leases will expire");
                }
                Ok(Err(error)) => tracing::debug!(%error, "failed to report the manager's exit; retrying"),
                Err(_elapsed) => return,
            }
            if reports >= REPORTS && !has_workflows {
                return;
            }
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }

    async fn send_report(&self, report: &ManagerExitReport) -> Result<(), ManagerError> {
        let request = ManagerRequest::post("/worker/manager-exit", report)?;
        self.managers.send(&request, Duration::ZERO).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_is_either_in_the_exit_report_or_never_starts() {
        let gate = TaskGate::default();
        drop(gate.admit(Some("delivered".into())));
        let _running = gate.admit(Some("running".into())).unwrap();
        let workflow = gate.admit(None).unwrap();
        assert_eq!(gate.close(), (vec!["running".to_owned()], true));
        assert!(gate.admit(Some("late".into())).is_none());
        assert!(gate.admit(None).is_none());
        drop(workflow);
        assert_eq!(gate.close(), (vec!["running".to_owned()], false));
    }
}
