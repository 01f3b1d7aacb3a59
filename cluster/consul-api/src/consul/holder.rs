//! Finds the node that has a service or a check (docs/reference/consul.md#services-and-checks).
//!
//! A client that uses a load balancer or the virtual IP reaches another node after a failover.

use conclave_cluster_state::consul::CatalogNode;

use super::Api;
use super::error::ApiError;
use super::request::ApiRequest;

impl Api {
    pub(super) async fn holder_of_service(&self, request: &ApiRequest, id: &str) -> Result<String, ApiError> {
        self.holder(request, |node| node.services.contains_key(id)).await
    }

    pub(super) async fn holder_of_check(&self, request: &ApiRequest, id: &str) -> Result<String, ApiError> {
        // A node's own check, such as that of its maintenance mode, says nothing about another node.
        let has_check = |node: &CatalogNode| {
            let is_own_node = *node.name == *request.own_node;
            node.checks
                .get(id)
                .is_some_and(|check| is_own_node || check.service_id.is_some())
        };
        self.holder(request, has_check).await
    }

    /// Returns the only member that has an entry. If there is none, or there are several, it returns this node.
    async fn holder(&self, request: &ApiRequest, has_entry: impl Fn(&CatalogNode) -> bool) -> Result<String, ApiError> {
        self.barrier.wait().await?;
        let state = self.state();
        let catalog = state.consul().services();
        let members = state.nodes().values().filter_map(|record| catalog.node(&record.name));
        let holders: Vec<_> = members.filter(|node| has_entry(node)).collect();
        Ok(match holders.as_slice() {
            [only] => only.name.to_string(),
            _ => request.own_node.clone(),
        })
    }
}
