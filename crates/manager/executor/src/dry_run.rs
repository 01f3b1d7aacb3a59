//! Logs the changes of a dry run that its list of operations does not show, instead of making them.

use std::collections::BTreeSet;

use conclave_store::{Disconnection, NodeInstances, StoreError, TenantUser};
use conclave_workflow::{Effect, Graph, Phase, Program};

use crate::modification::marked_instances;
use crate::run::{Run, StopReason};

impl Run {
    /// Takes the place of an effect. The instances of a scale-out are not stored, so it lists no operations for them.
    pub(crate) async fn describe_effect(&mut self, program: &Program, effect: Effect) -> Result<Phase, StopReason> {
        let mut phase = Phase::succeeded(format!("{effect:?}"));
        match effect {
            Effect::UninstallChildren => {
                let claim = &self.claim;
                let descendants = self
                    .retry(|| self.store().deployment_descendants(&claim.tenant, &claim.deployment))
                    .await?;
                // Some of them may be private, so the event names none.
                let count = descendants.len();
                self.log_dry_run(format!(
                    "The workflow would also uninstall {count} descendant deployments (dry run)"
                ))
                .await?;
            }
            Effect::StartModification => {
                let planned = self.new_modification(program).await?;
                phase.instances = marked_instances(&planned.node_instances, &["removed_and_related"]);
                let nodes = BTreeSet::from_iter(planned.added.iter().map(|instance| instance.node_id.as_str()));
                if !nodes.is_empty() {
                    let count = planned.added.len();
                    let nodes = Vec::from_iter(nodes).join(", ");
                    self.log_dry_run(format!(
                        "The workflow would install {count} new instances of {nodes} (dry run)"
                    ))
                    .await?;
                }
            }
            _ => {}
        }
        Ok(phase)
    }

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
        self.log_dry_run(text).await
    }

    async fn log_dry_run(&mut self, text: String) -> Result<(), StopReason> {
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
