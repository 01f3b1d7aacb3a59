//! Keeps built-in workflows from uninstalling protected instances
//! (docs/applications/organizing.md#deletion-protection).

use conclave_model::DeploymentId;
use conclave_store::Protections;
use conclave_workflow::Engine;

use crate::run::{Run, StopReason, now_ms};

impl Run {
    /// Returns the protections of a deployment in this tenant. A dry run removes nothing, so it has none.
    pub(crate) async fn protections(&self, deployment: &DeploymentId) -> Result<Protections, StopReason> {
        if self.claim.is_dry_run {
            return Ok(Protections::default());
        }
        self.retry(|| self.store().protections(&self.claim.tenant, deployment))
            .await
    }

    /// Fails the graph if any of its remaining tasks would remove a protected instance. This precedes each step, so it
    /// also covers executions that were queued, resumed or already running when the protection was set.
    pub(crate) async fn enforce_protection(&self, engine: &mut Engine) -> Result<(), StopReason> {
        let protections = self.protections(&self.claim.deployment).await?;
        if protections.is_empty() {
            return Ok(());
        }
        if protections.covers_all_instances() {
            engine.disable_lifecycle_retries();
        }
        if let Err(refusal) = protections.check_uninstall(engine.pending_removals()) {
            engine.abort(refusal.to_string(), now_ms());
        }
        Ok(())
    }
}
