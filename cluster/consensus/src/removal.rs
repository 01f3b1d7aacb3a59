//! Removes a node from the cluster. Changing the Raft voters or the PostgreSQL quorum members requires a majority of
//! the old set, so such a majority must remain.

use conclave_cluster_state::{Command, NodeId, NodeRecord};

use crate::{AdminClient, ConsensusError, Inspection};

impl Inspection {
    fn can_remove(&self, node: NodeId) -> bool {
        let Some(voters) = &self.voters else { return false };
        let quorum_members = self
            .database
            .replication_config
            .iter()
            .flat_map(|config| &config.quorum_members)
            .copied();
        let stays = |id: &&NodeId| **id != node && self.nodes.iter().any(|other| other.id == **id && other.alive);
        let keeps_majority = |group: &[NodeId]| {
            group.len() == 1 || !group.contains(&node) || group.iter().filter(stays).count() > group.len() / 2
        };
        keeps_majority(voters) && keeps_majority(&quorum_members.collect::<Vec<_>>())
    }
}

impl AdminClient {
    /// Removes a node, after waiting until the cluster can tolerate its loss, for example after a previous removal.
    ///
    /// # Errors
    /// [`ConsensusError::Setup`] if no majority would remain. The state machine rejects the removal of the primary's
    /// node and of the last node.
    #[tracing::instrument(name = "remove_node", skip_all, fields(node = %node.id, node_name = node.name.as_str()))]
    pub async fn remove(&self, node: &NodeRecord) -> Result<(), ConsensusError> {
        match self
            .poll_until(|inspection| inspection.is_primary(node.id) || inspection.can_remove(node.id))
            .await
        {
            Ok(_) => self.propose(Command::RemoveNode(node.id)).await.map(drop),
            Err(ConsensusError::NotMoved(_)) => Err(ConsensusError::Setup(format!(
                "removing {} would leave no majority: start the nodes that are down, or remove them first",
                node.name
            ))),
            Err(error) => Err(error),
        }
    }
}
