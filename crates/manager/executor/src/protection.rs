//! Keeps built-in workflows from removing instances without consent, under deletion protection, or while other
//! deployments depend on them (docs/applications/workflows.md#what-deletes-my-resources).

use conclave_model::DeploymentId;
use conclave_runtime::compute;
use conclave_store::{Protections, StoreError};
use conclave_workflow::{Consent, Engine, Graph, Phase, Program};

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

    /// Returns the instances that a graph, or one of its lifecycle retries, may remove.
    pub(crate) async fn consent(
        &self,
        program: &Program,
        completed: &[Phase],
        graph: &Graph,
    ) -> Result<Consent, StopReason> {
        let may_remove = graph.removes_instances() || self.settings().lifecycle_retries != 0;
        if !may_remove || program.asks_for_removal(completed) {
            return Ok(Consent::default());
        }
        let topology = self.topology_for_consent().await?;
        let program = program.clone();
        let completed = completed.to_vec();
        let consent = compute(move || program.consent(&completed, &topology)).await?;
        Ok(consent.with_creations_of(graph))
    }

    /// Fails the graph if it would take a node away from the deployments that depend on this one. Removing some of a
    /// node's instances leaves it available to them.
    pub(crate) async fn protect_dependents(&self, program: &Program, engine: &mut Engine) -> Result<(), StopReason> {
        if self.claim.is_dry_run || engine.pending_removals().is_empty() {
            return Ok(());
        }
        let find = || async {
            match self.store().dependents_check(&self.claim, program.is_recursive()).await {
                Err(StoreError::InUse(refusal)) => Ok(Some(refusal)),
                checked => checked.map(|()| None),
            }
        };
        if let Some(refusal) = self.retry(find).await?
            && self.topology().await?.would_lose_a_node(&engine.pending_removals())
        {
            let advise = || self.executor.with_forcing_command(&self.claim, program, &refusal);
            engine.abort(Box::pin(self.retry(advise)).await?, now_ms());
        }
        Ok(())
    }

    /// Fails the graph if any of its remaining tasks would remove an instance that lacks consent or is protected. This
    /// precedes each step, so it also covers executions that were queued, resumed or already running when the
    /// protection was set.
    pub(crate) async fn check_removals(&self, consent: &Consent, engine: &mut Engine) -> Result<(), StopReason> {
        let protections = self.protections(&self.claim.deployment).await?;
        if protections.covers_all_instances() {
            engine.disable_lifecycle_retries();
        }
        if protections.is_empty() && consent.covers_everything() {
            return Ok(());
        }
        let removals = engine.pending_removals();
        let unprotected = protections.check_uninstall(removals.iter().copied());
        let unprotected = unprotected.map_err(|refusal| refusal.to_string());
        if let Err(refusal) = unprotected.and_then(|()| consent.check(removals)) {
            engine.abort(refusal, now_ms());
        }
        Ok(())
    }
}
