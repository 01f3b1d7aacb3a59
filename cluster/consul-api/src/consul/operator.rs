//! `/v1/operator/…` (docs/reference/consul.md#operator).

use std::time::Duration;

use conclave_cluster_state::consul::member_uuid;
use conclave_cluster_state::{NodeRecord, Origin, PlannedTransfer, Trigger};
use conclave_consensus::ConsensusError;
use conclave_runtime::FailureTimeout;
use http::StatusCode;
use serde_json::{Value, json};

use super::agent::CONSUL_VERSION;
use super::error::ApiError;
use super::request::ApiRequest;
use super::response::ApiResponse;
use super::routes::Endpoint;
use super::{Api, duration};

/// How long the removal of a peer waits until the cluster can spare it.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The thresholds that Consul's clients expect in autopilot's configuration.
const MAX_TRAILING_LOGS: u64 = 250;
const LAST_CONTACT_THRESHOLD: FailureTimeout = FailureTimeout::from_millis(700);

/// The extension of a response to a request that changed the Raft group or tried to. It is meant for the audit log.
#[derive(Debug, Clone)]
pub struct MemberChange {
    /// The method and the path.
    pub request: String,
    /// The name of the node that was to be removed, or to give up the leadership.
    pub node: String,
    pub is_removal: bool,
}

pub(super) fn member_change(api: &Api, endpoint: Endpoint, request: &ApiRequest) -> Option<MemberChange> {
    match endpoint {
        Endpoint::RaftRemovePeer => Some(MemberChange {
            request: "DELETE /v1/operator/raft/peer".to_owned(),
            node: find_member(api, request).ok()?.name,
            is_removal: true,
        }),
        Endpoint::RaftTransferLeader => Some(MemberChange {
            request: "POST /v1/operator/raft/transfer-leader".to_owned(),
            node: request.own_node.clone(),
            is_removal: false,
        }),
        _ => None,
    }
}

/// Capitalizes the first letter: `leader` becomes `Leader`.
pub(super) fn capitalize(word: &str) -> String {
    let mut letters = word.chars();
    letters
        .next()
        .map(|first| first.to_uppercase().chain(letters).collect())
        .unwrap_or_default()
}

fn address(node: &NodeRecord) -> String {
    conclave_net::host_port(&node.address, node.ports.peer)
}

fn servers(api: &Api) -> Vec<Value> {
    let facts = api.consensus.raft_status();
    let state = api.state();
    let leader = api.leader();
    let members = facts
        .members
        .iter()
        .filter_map(|(id, member)| Some((id, member, state.nodes().get(id)?)));
    members
        .map(|(id, member, node)| {
            json!({
                "ID": member_uuid(*id),
                "Node": node.name,
                "Address": address(node),
                "Leader": leader == Some(*id),
                "ProtocolVersion": "3",
                "Voter": member.voter,
            })
        })
        .collect()
}

/// Formats the Raft configuration on one line, as in Consul's statistics.
pub(super) fn configuration_text(api: &Api) -> String {
    let servers = servers(api);
    let servers = servers.iter().map(|server| {
        let suffrage = if server["Voter"] == true { "Voter" } else { "Nonvoter" };
        let text = |field: &str| server[field].as_str().unwrap_or_default().to_owned();
        format!("{{Suffrage:{suffrage} ID:{} Address:{}}}", text("ID"), text("Address"))
    });
    format!("[{}]", servers.collect::<Vec<_>>().join(" "))
}

pub(super) async fn configuration(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    if !request.has("stale") {
        api.barrier.wait().await?;
    }
    let index = api.consensus.raft_status().membership_index;
    request.json(&json!({"Servers": servers(api), "Index": index}))
}

/// Finds a member by its address or by its ID, which can be a Consul UUID or a node number.
fn find_member(api: &Api, request: &ApiRequest) -> Result<NodeRecord, ApiError> {
    let state = api.state();
    let id = request.value("id");
    let requested_address = request.value("address");
    let (kind, text) = match (id, requested_address) {
        (Some(id), None) => ("id", id),
        (None, Some(address)) => ("address", address),
        _ => {
            return Err(ApiError::BadRequest(
                "Must specify either ?id with the server's ID or ?address with IP:port of peer to remove".into(),
            ));
        }
    };
    let is_match = |node: &&NodeRecord| match kind {
        "id" => member_uuid(node.id) == text || node.id.to_string() == text,
        _ => address(node) == text,
    };
    let found = state.nodes().values().find(is_match).cloned();
    found.ok_or_else(|| ApiError::Failed(format!("{kind} {text:?} was not found in the Raft configuration")))
}

pub(super) async fn remove_peer(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let node = find_member(api, request)?;
    if let Some(check) = api.removal_check.clone() {
        let checked = tokio::task::spawn_blocking(move || check(node.id)).await;
        let verdict = checked.map_err(|error| ApiError::Failed(error.to_string()))?;
        verdict.map_err(ApiError::Failed)?;
    }
    let requester = "a client of the Consul API";
    let origin = Origin::new(Trigger::ConsulApi);
    let removed = api
        .consensus
        .remove_node_on_request(requester, Some(&origin), &node, REMOVAL_TIMEOUT)
        .await;
    removed.map_err(|error| match error {
        ConsensusError::Unavailable(_) if api.leader().is_none() => ApiError::NoLeader,
        other => ApiError::Failed(other.to_string()),
    })?;
    request.json(&true)
}

pub(super) async fn transfer_leader(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let leadership = api.consensus.leadership().borrow().clone();
    if !leadership.is_leader {
        return Err(ApiError::Failed(
            "send the leadership transfer request to the leader".into(),
        ));
    }
    let target = if request.has("id") || request.has("address") {
        find_member(api, request)?.id
    } else {
        let facts = api.consensus.raft_status();
        let candidates = facts
            .members
            .iter()
            .filter(|(id, member)| member.voter && **id != api.consensus.me());
        let best = candidates.max_by_key(|(_, member)| member.matched).map(|(id, _)| *id);
        best.ok_or_else(|| ApiError::Failed("there is no other voter".into()))?
    };
    let transfer = PlannedTransfer {
        term: leadership.term,
        to: target,
        at: conclave_runtime::clock::now(),
        origin: Origin::new(Trigger::ConsulApi),
    };
    let announced = api.consensus.propose(transfer.command()).await;
    announced.map_err(|error| ApiError::Failed(error.to_string()))?;
    let result = api.consensus.transfer_leader(target).await;
    result.map_err(|error| ApiError::Failed(error.to_string()))?;
    request.json(&json!({"Success": true}))
}

/// Reports the health of each server. Only the leader knows the replication progress of the others.
pub(super) async fn autopilot_health(api: &Api, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let autopilot = api.autopilot().await;
    let facts = api.consensus.raft_status();
    let state = api.state();
    let leader = api.leader();
    if leader.is_none() {
        return Err(ApiError::NoLeader);
    }
    let last = facts.last_log_index.unwrap_or(0);
    let mut server_rows = Vec::new();
    for (id, member) in &facts.members {
        let Some(node) = state.nodes().get(id) else { continue };
        let is_leader = leader == Some(*id);
        let contact = if is_leader {
            Duration::ZERO
        } else {
            member.since_last_ack.unwrap_or_default()
        };
        server_rows.push(json!({
            "ID": member_uuid(*id),
            "Name": node.name,
            "Address": address(node),
            "SerfStatus": if node.alive { "alive" } else { "failed" },
            "Version": CONSUL_VERSION,
            "Leader": is_leader,
            "LastContact": duration::format_duration(contact),
            "LastTerm": facts.term,
            "LastIndex": if is_leader { last } else { member.matched.unwrap_or(last) },
            "Healthy": autopilot.healthy_servers.contains(id),
            "Voter": member.voter,
            "StableSince": node.down_since.unwrap_or(node.joined_at).to_string(),
        }));
    }
    let body = json!({
        "Healthy": autopilot.is_healthy,
        "FailureTolerance": autopilot.failure_tolerance,
        "Servers": server_rows,
    });
    let status = if autopilot.is_healthy {
        StatusCode::OK
    } else {
        StatusCode::TOO_MANY_REQUESTS
    };
    Ok(request.json(&body)?.with_status(status))
}

/// Returns fixed values. The cluster's status decides the health, and no server is removed automatically.
pub(super) fn autopilot_configuration(request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    request.json(&json!({
        "CleanupDeadServers": false,
        "LastContactThreshold": duration::format_duration(LAST_CONTACT_THRESHOLD.get()),
        "MaxTrailingLogs": MAX_TRAILING_LOGS,
        "MinQuorum": 0,
        "ServerStabilizationTime": "0s",
        "RedundancyZoneTag": "",
        "DisableUpgradeMigration": false,
        "UpgradeVersionTag": "",
        "CreateIndex": 1,
        "ModifyIndex": 1,
    }))
}
