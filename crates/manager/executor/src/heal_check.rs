//! Checks that a host is still dead before a policy's workflow uninstalls it (docs/applications/policies.md).

use std::time::Duration;

use conclave_policies::healing::Verdict;
use conclave_store::HealCheck;
use conclave_types::ExecutionStatus;
use conclave_workflow::Engine;

use crate::run::{Run, StopReason};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The next round may have read its facts already, so only the round after it is certain to be new.
const ROUNDS_TO_WAIT: i64 = 2;

impl Run {
    /// Waits for a new decision if the graph removes the host for which a policy has started this execution. The
    /// execution is cancelled unless that host is still dead.
    pub(crate) async fn confirm_host_is_dead(&mut self, engine: &Engine) -> Result<(), StopReason> {
        let mut first_round = None;
        while let Some(check) = self.retry(|| self.store().heal_check(&self.claim)).await? {
            if !engine.pending_removals().contains(check.host.as_str()) {
                return Ok(());
            }
            let is_new = check.round >= *first_round.get_or_insert(check.round) + ROUNDS_TO_WAIT;
            // The next round turns either of these into a cancellation.
            let is_outdated = check.is_paused || (check.has_agent_returned && !check.record.needs_install);
            match check.record.verdict {
                Verdict::Proceed if is_new && !is_outdated => return self.cancel_if_stranded(&check).await,
                Verdict::Cancel if is_new => return self.cancel_heal(&check.record.reason).await,
                _ => {}
            }
            tokio::select! {
                () = self.stop.requested() => return Err(StopReason::Stopping),
                () = self.executor.drained() => return Err(StopReason::Stopping),
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
            self.check_cancellation(false).await?;
        }
        match first_round {
            Some(_) => self.cancel_heal("the policy was removed").await,
            None => Ok(()),
        }
    }

    /// The silence of an agent that the cluster itself has cut off is no evidence that its host is dead.
    async fn cancel_if_stranded(&self, check: &HealCheck) -> Result<(), StopReason> {
        if check.record.is_released || check.record.needs_install {
            return Ok(());
        }
        let tenant = &self.claim.tenant;
        let agent = self.retry(|| self.store().agent_get(tenant, &check.host)).await?;
        let agent_manager = &self.executor.inner.options.agent_manager;
        if agent.is_some_and(|agent| agent_manager.is_stranded(&agent)) {
            let reason = "the host's agent has only retired addresses or CAs of the managers. Run `cfy agents \
                install`, or run heal yourself if the host is dead";
            return self.cancel_heal(reason).await;
        }
        Ok(())
    }

    async fn cancel_heal(&self, reason: &str) -> Result<(), StopReason> {
        let text = format!("The policy cancelled its workflow before the uninstall, because {reason}");
        let events = [self.workflow_event("workflow_stage", text)];
        self.retry(|| self.store().events_insert(&events)).await?;
        Err(StopReason::Cancelled(ExecutionStatus::Cancelling))
    }
}
