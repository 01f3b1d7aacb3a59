//! `/v1/status/…` (docs/reference/consul.md#status-and-agent). These endpoints need no token.

use super::Api;
use super::error::ApiError;
use super::request::ApiRequest;
use super::response::ApiResponse;

/// Returns the leader's address, or an empty string if there is no leader.
pub(super) fn leader(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let state = api.state();
    let address = api
        .leader()
        .and_then(|id| state.nodes().get(&id))
        .map(|node| conclave_net::host_port(&node.address, node.ports.peer));
    request.json(&address.unwrap_or_default())
}

/// Returns the addresses of the voters.
pub(super) fn peers(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let facts = api.consensus.raft_status();
    let state = api.state();
    let voters = facts.members.iter().filter(|(_, member)| member.voter);
    let addresses = voters.filter_map(|(id, _)| state.nodes().get(id));
    let addresses: Vec<_> = addresses
        .map(|node| conclave_net::host_port(&node.address, node.ports.peer))
        .collect();
    request.json(&addresses)
}
