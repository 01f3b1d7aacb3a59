//! Logs what a dry run would delete in other deployments. The operations that would do it are only listed.

use conclave_store::{Disconnection, NodeInstances, StoreError, TenantUser};
use conclave_workflow::Graph;

use crate::run::{Run, StopReason};

impl Run {
    pub(crate) async fn log_removals_in_other_deployments(&mut self, graph: &Graph) -> Result<(), StopReason> {
        let released = graph.released_compositions();
        if released.is_empty() {
            return Ok(());
        }
        let removed = self.retry(|| self.removed_with(&released)).await?;
        if removed.is_empty() {
            return Ok(());
        }
        let describe = |node: &NodeInstances| format!("\n- {}: {}", node.deployment, node.instances.join(", "));
        let list: String = removed.iter().map(describe).collect();
        let text = format!("The workflow would also uninstall these instances of other deployments (dry run):{list}");
        self.commit_deferred().await?;
        let events = [self.workflow_event("workflow_stage", text)];
        self.retry(|| self.store().events_insert(&events)).await?;
        Ok(())
    }

    /// Returns the instances of the children and of the on-demand deployments that go with these instances.
    async fn removed_with(&self, instances: &[String]) -> Result<Vec<NodeInstances>, StoreError> {
        let store = self.store();
        let deployment = &self.claim.deployment;
        let reader = TenantUser {
            tenant: self.claim.tenant.clone(),
            user: self.claim.creator.clone(),
        };
        let mut removed = store.instances_below(&reader, deployment, instances).await?;
        let mut disconnections = Vec::from_iter(removed.iter().map(Disconnection::from));
        disconnections.push(Disconnection {
            deployment: deployment.to_string(),
            instances: instances.to_vec(),
            kept: Vec::new(),
        });
        removed.extend(store.instances_uninstalled_on_demand(&reader, disconnections).await?);
        Ok(removed)
    }
}
