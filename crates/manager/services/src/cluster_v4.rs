//! The Cloudify 4.x cluster commands (docs/reference/cfy.md#cfy-4x), which manage the members and the active node.
//!
//! In 4.x, managers were installed first and then formed into a cluster through the API. In Conclave, a node belongs to
//! a cluster before its manager starts. Requests to bootstrap or join a cluster are therefore rejected, with a message
//! that names the command to use.

use conclave_model::{
    ClusterNode, ClusterState, ConsulState, InviteNode, JoinAddress, JsonObject, List, UpdateCluster, non_empty,
};
use serde_json::Value;

use crate::{Error, Invitation, NodeView, Result, Session};

impl Session {
    pub fn cluster_state(&self, since: Option<&str>) -> ClusterState {
        ClusterState {
            initialized: true,
            consul: ConsulState {
                leader: self.cluster.leader_address(),
            },
            // An error that makes a node unfit for its cluster stops its manager, so a running member never has one.
            error: None,
            logs: Some(self.cluster.log(non_empty(since))),
        }
    }

    pub async fn cluster_bootstrap(&self, _: InviteNode) -> Result<ClusterState> {
        Err(Error::conflict(
            "This manager is already a member of a cluster. Use `conclave cluster init` to create a cluster, or \
             `conclave cluster join --token TOKEN --peer HOST:PORT` to join one, before the node's manager starts",
        ))
    }

    pub async fn cluster_update(&self, request: UpdateCluster) -> Result<()> {
        if let Some(unknown) = first_setting(&request.other) {
            return Err(Error::illegal_action(format!(
                "The cluster setting {unknown:?} is not supported. Only `master`, which switches the active node, can \
                 be set here; other settings are in each node's configuration file"
            )));
        }
        let Some(name) = request.master else { return Ok(()) };
        let node = self.find_node(&name).await?;
        if !node.online {
            return Err(Error::illegal_action(format!(
                "{name} is offline and cannot be the active node: {}",
                node.failures.join("; ")
            )));
        }
        Ok(self.cluster.make_active(&name, self.username().as_str()).await?)
    }

    pub async fn cluster_nodes(&self) -> Result<List<ClusterNode>> {
        Ok(List::complete(
            self.cluster.nodes().await.into_iter().map(cluster_node).collect(),
        ))
    }

    /// Returns a node with the 4.x options. They have no effect here, but clients read all of them.
    pub async fn cluster_node_get(&self, name: String) -> Result<ClusterNode> {
        let options = ["check_ttl_multiplier", "check_fail_fast", "consul_raft_multiplier"];
        let options = Some(options.map(|name| (name.into(), Value::Null)).into_iter().collect());
        Ok(ClusterNode {
            options,
            ..cluster_node(self.find_node(&name).await?)
        })
    }

    pub async fn cluster_node_update(&self, name: String, options: JsonObject) -> Result<ClusterNode> {
        let node = self.cluster_node_get(name).await?;
        match first_setting(&options) {
            Some(option) => Err(Error::illegal_action(format!(
                "The node option {option:?} is not supported. A node reads its settings from its configuration file at \
                 startup; `conclave cluster status` shows its state"
            ))),
            None => Ok(node),
        }
    }

    pub async fn cluster_node_invite(
        &self,
        name: String,
        InviteNode { host_ip, node_name }: InviteNode,
    ) -> Result<ClusterNode> {
        if node_name != name {
            return Err(Error::bad_request(format!(
                "node_name: {node_name:?} does not match {name:?} in the path"
            )));
        }
        if !conclave_net::is_host(&host_ip) {
            return Err(Error::bad_request(format!(
                "host_ip: {host_ip:?} is neither an IP address nor a host name"
            )));
        }
        let members = self.cluster.nodes().await;
        if let Some(existing) = members.iter().find(|node| node.name == name || node.address == host_ip) {
            return Err(Error::conflict(format!(
                "{} at {} is in the cluster already; choose another name and address, or remove that node first",
                existing.name, existing.address
            )));
        }
        let Invitation { token, peer } = self.cluster.invite(self.username().as_str()).await?;
        Ok(ClusterNode {
            id: node_name,
            name,
            host_ip,
            credentials: Some(token),
            required: Some(JoinAddress { peer }),
            ..ClusterNode::default()
        })
    }

    pub async fn cluster_node_remove(&self, name: String) -> Result<ClusterNode> {
        Ok(cluster_node(self.remove_node(&name).await?))
    }
}

fn cluster_node(node: NodeView) -> ClusterNode {
    ClusterNode {
        id: node.name.clone(),
        name: node.name,
        host_ip: node.address.clone(),
        public_ip: Some(node.address),
        master: node.is_leader,
        online: node.online,
        initialized: true,
        checks: node.checks,
        ..ClusterNode::default()
    }
}

fn first_setting(settings: &JsonObject) -> Option<&String> {
    settings
        .iter()
        .find_map(|(name, value)| (!value.is_null()).then_some(name))
}
