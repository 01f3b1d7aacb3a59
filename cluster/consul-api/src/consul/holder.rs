//! Finds the node that has a service or a check (docs/reference/consul.md#services-and-checks).
//!
//! A client that uses a load balancer or the virtual IP reaches another node after a failover.

use conclave_cluster_state::consul::CatalogNode;

use super::Api;
use super::error::ApiError;
use super::request::ApiRequest;

impl Api {
    pub(super) async fn holder_of_service(&self, request: &ApiRequest, id: &str) -> Result<String, ApiError> {
        self.holder(request, |node| request.caller.has_instance(node, id)).await
    }

    pub(super) async fn holder_of_check(&self, request: &ApiRequest, id: &str) -> Result<String, ApiError> {
        // A node's own check, such as that of its maintenance mode, says nothing about another node.
        let has_check = |node: &CatalogNode| {
            let Some(check) = node.checks.get(id) else { return false };
            let is_own_node = *node.name == *request.own_node;
            (is_own_node || check.service_id.is_some()) && request.caller.has_check(node, check)
        };
        self.holder(request, has_check).await
    }

    /// Returns the only other member that has an entry. If this node has it, or none does, it returns this node.
    async fn holder(&self, request: &ApiRequest, has_entry: impl Fn(&CatalogNode) -> bool) -> Result<String, ApiError> {
        self.barrier.wait().await?;
        let state = self.state();
        let catalog = state.consul().services();
        let members = state.nodes().values().filter_map(|record| catalog.node(&record.name));
        let holders: Vec<&str> = members.filter(|node| has_entry(node)).map(|node| &*node.name).collect();
        match holders.as_slice() {
            [only] => Ok((*only).to_owned()),
            all if all.is_empty() || all.contains(&request.own_node.as_str()) => Ok(request.own_node.clone()),
            others => Err(ApiError::Failed(format!(
                "several nodes have this ID, so send the request to the one that you mean: {}",
                others.join(", ")
            ))),
        }
    }
}
