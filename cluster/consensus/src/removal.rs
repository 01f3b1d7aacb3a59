//! Taking a node out. Voters and cohort change by a majority of those before, so one has to be left.

use conclave_catalog::{Command, NodeId, NodeRecord};

use crate::{AdminClient, ConsensusError, Inspection};

impl Inspection {
    fn can_spare(&self, node: NodeId) -> bool {
        let Some(voters) = &self.voters else { return false };
        let cohort = self.database.rule.iter().flat_map(|rule| &rule.cohort).copied();
        let stays = |id: &&NodeId| **id != node && self.nodes.iter().any(|other| other.id == **id && other.alive);
        let bears_it = |group: &[NodeId]| {
            group.len() == 1 || !group.contains(&node) || group.iter().filter(stays).count() > group.len() / 2
        };
        bears_it(voters) && bears_it(&cohort.collect::<Vec<_>>())
    }
}

impl AdminClient {
    /// Takes a node out, once the cluster has got over the last one.
    ///
    /// # Errors
    /// [`ConsensusError::Setup`] when no majority would be left; a refusal for the primary's node and the last one.
    pub async fn remove(&self, node: &NodeRecord) -> Result<(), ConsensusError> {
        match self
            .wait(|seen| seen.is_primary(node.id) || seen.can_spare(node.id))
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
