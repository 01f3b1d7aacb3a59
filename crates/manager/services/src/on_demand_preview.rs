//! Adds to a preview the instances of the on-demand shared deployments that lose their last consumer.

use conclave_executor::Preview;
use conclave_model::{AffectedInstances, InstanceAction};
use conclave_store::{Disconnection, NodeInstances};

use crate::{Result, Session};

/// The uninstalls that can end the use of a shared deployment.
#[derive(Default)]
pub(crate) struct Disconnections {
    pub(crate) certain: Vec<Disconnection>,
    pub(crate) possible: Vec<Disconnection>,
}

/// Returns the disconnections of the groups that are removed. A reinstall keeps its shared deployment.
pub(crate) fn of_removals(root: &str, groups: &[AffectedInstances]) -> Vec<Disconnection> {
    let removed = groups.iter().filter(|group| group.action == InstanceAction::Remove);
    let disconnection = |group: &AffectedInstances| Disconnection {
        deployment: group.deployment_id.as_deref().unwrap_or(root).to_owned(),
        instances: group.instance_ids.clone(),
        kept: Vec::new(),
    };
    removed.map(disconnection).collect()
}

/// Returns the disconnections of a deployment's own instances in its update. A removed node hands its deployment over
/// to a new node that names it, and a reinstalled node releases its deployment only if it now names another.
pub(crate) fn of_update(deployment: &str, preview: &Preview, skips_uninstall: bool) -> Vec<Disconnection> {
    let named_by = |group: &AffectedInstances| preview.shared_deployments.get(&group.node_id).cloned();
    let added = preview
        .affected
        .iter()
        .filter(|group| group.action == InstanceAction::Add);
    let handed_over = Vec::from_iter(added.filter_map(named_by));
    let mut disconnections = Vec::new();
    for group in &preview.affected {
        let mut kept = handed_over.clone();
        match (&group.action, named_by(group)) {
            (InstanceAction::Remove, _) if !skips_uninstall => {}
            (InstanceAction::Reinstall, Some(named)) => kept.push(named),
            _ => continue,
        }
        disconnections.push(Disconnection {
            deployment: deployment.to_owned(),
            instances: group.instance_ids.clone(),
            kept,
        });
    }
    disconnections
}

fn removal(node: NodeInstances, reason: &str) -> AffectedInstances {
    AffectedInstances {
        action: InstanceAction::Remove,
        deployment_id: Some(node.deployment.into()),
        node_id: node.node,
        instance_ids: node.instances,
        reason: reason.to_owned(),
    }
}

impl Session {
    pub(crate) async fn add_on_demand_removals(
        &self,
        Disconnections { certain, possible }: Disconnections,
        affected: &mut Vec<AffectedInstances>,
        possibly_affected: &mut Vec<AffectedInstances>,
    ) -> Result<()> {
        let reader = self.reader()?;
        let removed = self
            .store
            .instances_uninstalled_on_demand(&reader, certain.clone())
            .await?;
        if !possible.is_empty() {
            let all = [certain, possible].concat();
            let mut further = self.store.instances_uninstalled_on_demand(&reader, all).await?;
            further.retain(|node| removed.iter().all(|known| known.deployment != node.deployment));
            let condition = "If an on-demand shared deployment loses its last consumer.";
            possibly_affected.extend(further.into_iter().map(|node| removal(node, condition)));
        }
        let reason = "An on-demand shared deployment is uninstalled with its last consumer.";
        affected.extend(removed.into_iter().map(|node| removal(node, reason)));
        Ok(())
    }
}
