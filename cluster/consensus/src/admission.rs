//! Admits a new node to the cluster. Join requests come from peers without a certificate, so all possible validation
//! happens before anything is written.

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::settings::{CONFIGURATION, JOIN_ATTEMPT, REPLACED_NODE, REUSABLE_TOKEN};
use conclave_cluster_state::{
    ClusterState, Command, JoinAttempt, JoinToken, NodeId, NodePorts, NodeRecord, Rejection, Response,
    StoredReusableToken, TokenId,
};
use conclave_net::{JoinSecret, sha256_hex};
use conclave_proto::consensus::{JoinRequest, JoinResponse};
use conclave_runtime::{Retry, clock};
use tonic::Status;

use crate::key_generations::NodeCertificates;
use crate::server::{Service, internal};
use crate::{ConsensusError, join_lock, replacement, reusable_tokens};

/// Timeout for a join request to obtain the current state from the leader. A member that has just joined does not know
/// the leader yet.
pub(crate) const STATE_READ_TIMEOUT: Duration = Duration::from_secs(5);

impl Service {
    /// Validates a join request, assigns the node ID and signs the node's certificates. A follower forwards the command
    /// to the leader but signs the certificates itself, because every member can decrypt the CA keys.
    #[tracing::instrument(
        name = "admit_node",
        skip_all,
        fields(node_name = request.node_name.as_str(), address = request.address.as_str())
    )]
    pub(crate) async fn admit(&self, request: JoinRequest) -> Result<JoinResponse, Status> {
        let token = JoinSecret::parse(&request.token).map_err(|error| Status::unauthenticated(error.to_string()))?;
        let ports: NodePorts =
            serde_json::from_slice(&request.ports).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let id = TokenId(token.id);
        let secret_hash = sha256_hex(token.secret.expose().as_bytes());
        let validation = self.read_state_for_token(&id, &secret_hash);
        let state = tokio::time::timeout(STATE_READ_TIMEOUT, validation)
            .await
            .map_err(|_| Status::unavailable("timed out waiting for the leader to validate the token; try again"))??;
        let request_hash = sha256_hex(request.csr.as_bytes());
        let unfinished = state
            .unfinished_join(&request.node_name, &request_hash, clock::now())
            .map_err(internal)?;
        let registered = unfinished.filter(|node| node.address == request.address && node.ports == ports);
        let reusable = state.setting(&REUSABLE_TOKEN.of(&id.0)).map_err(internal)?;
        if reusable
            .as_ref()
            .is_some_and(|stored| stored.secret_hash != secret_hash)
        {
            return Err(unauthenticated(&Rejection::WrongSecret(id.0)));
        }
        if registered.is_none() && reusable.is_none() {
            let checked = state.check_token(&id, &secret_hash, clock::now());
            checked.map_err(|rejection| unauthenticated(&rejection))?;
        }
        check_version(&state, &request)?;
        let peer_port = ports.peer;
        let mut replaced = replaced_node(&state, &request, &request_hash, registered)?;
        if let Some(node) = registered {
            // Automation may retry with a new token, which must not stay valid for another machine.
            if state.check_token(&id, &secret_hash, clock::now()).is_ok() {
                self.commit_join_step(Command::RevokeToken(id)).await?;
            }
            return self.issue_identity(&request, node.id, peer_port, replaced).await;
        }
        let consensus = &self.member.consensus;
        if reusable.is_some() {
            join_lock::check_free(consensus, &state, &id.ticket(&request_hash)).await?;
            replaced = replacement::find_predecessor(consensus, &state, &request, peer_port, replaced).await?;
        }
        let dead = replaced.filter(|old| !old.alive);
        if let Some(running) = replaced.filter(|old| old.alive)
            && conflict([running].into_iter(), &request.node_name, &request.address, peer_port).is_some()
        {
            return Err(Status::already_exists(format!(
                "--replace: {} is still running, so its replacement needs another name and address",
                running.name
            )));
        }
        let staying = state.nodes().values().filter(|node| Some(*node) != dead);
        if let Some(conflict) = conflict(staying, &request.node_name, &request.address, peer_port) {
            return Err(Status::already_exists(conflict));
        }
        let one_time = match &reusable {
            Some(stored) => self.create_ticket(&id, stored, &request_hash).await?,
            None => state.tokens().get(&id).cloned().ok_or_else(|| unknown_token(&id))?,
        };
        let mut lock = None;
        if reusable.is_some() {
            lock = Some(join_lock::acquire(consensus, &state, &one_time.id, &request.node_name).await?);
        }
        let attempt = JoinAttempt {
            token_id: one_time.id.clone(),
            request_hash,
            expires_at: one_time.expires_at,
        };
        self.commit_join_step(JOIN_ATTEMPT.of(&request.node_name).put(&attempt))
            .await?;
        if let Some(dead) = dead {
            let removal = replacement::remove_dead(consensus, dead, &request.node_name).await;
            if let Some(lock) = lock.filter(|_| removal.is_err()) {
                join_lock::release(consensus, &lock).await;
            }
            removal?;
            // The new node also takes over a replacement that the dead one had not finished.
            let predecessor = state.data_nodes().replacements.get(&dead.id).copied();
            replaced = predecessor.and_then(|id| state.nodes().get(&id));
        }
        let command = Command::RegisterNode {
            token: one_time.id,
            secret_hash,
            node_name: request.node_name.clone(),
            address: request.address.clone(),
            ports,
        };
        let node_id = match self.commit_join_step(command).await? {
            Response::Registered(node_id) => node_id,
            other => return Err(internal(format!("unexpected response: {other:?}"))),
        };
        let mut response = self.issue_identity(&request, node_id, peer_port, replaced).await?;
        response.removed_node = dead.map(|node| node.name.clone()).unwrap_or_default();
        Ok(response)
    }

    /// Commits the one-time token with which the state machine registers the bearer of a reusable one.
    async fn create_ticket(
        &self,
        id: &TokenId,
        stored: &StoredReusableToken,
        request_hash: &str,
    ) -> Result<JoinToken, Status> {
        let ticket = reusable_tokens::ticket(id, stored, request_hash);
        self.commit_join_step(Command::CreateToken(ticket.clone())).await?;
        // A revocation also revokes the tickets that exist then. This check covers one that came just before.
        let state = self.member.consensus.linearizable().await;
        let state = state.map_err(|error| Status::unavailable(error.to_string()))?;
        if state.is_cleared(&REUSABLE_TOKEN.of(&id.0)) {
            return Err(unknown_token(id));
        }
        Ok(ticket)
    }

    async fn commit_join_step(&self, command: Command) -> Result<Response, Status> {
        match self.member.consensus.propose(command).await {
            Ok(response) => Ok(response),
            Err(ConsensusError::Rejected(rejection)) => Err(unauthenticated(&rejection)),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    /// Signs the certificates of a registered node, unless it conflicts with an earlier one.
    async fn issue_identity(
        &self,
        request: &JoinRequest,
        node_id: NodeId,
        peer_port: u16,
        replaced: Option<&NodeRecord>,
    ) -> Result<JoinResponse, Status> {
        let state = self.wait_for_node(node_id).await?;
        // Two concurrent joins both pass the earlier conflict check. If they conflict, the node with the higher ID is
        // removed.
        let earlier = state.nodes().values().filter(|node| node.id < node_id);
        if let Some(conflict) = conflict(earlier, &request.node_name, &request.address, peer_port) {
            let removed = self.member.consensus.propose(Command::RemoveNode(node_id)).await;
            removed.map_err(|error| Status::unavailable(error.to_string()))?;
            return Err(Status::already_exists(format!(
                "{conflict}. The token has been used: create a new one"
            )));
        }
        if let Some(old) = replaced {
            self.commit_join_step(REPLACED_NODE.of(node_id).put(&old.id)).await?;
        }
        let signed = NodeCertificates::new(&self.identity.cluster_key, &state, node_id, &request.csr)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let generations = serde_json::to_vec(&signed.generations).map_err(internal)?;
        let configuration = serde_json::to_vec(&state.settings().get(CONFIGURATION.key())).map_err(internal)?;
        Ok(JoinResponse {
            node_id: node_id.0,
            cluster_id: self.identity.cluster_id.clone(),
            certificate_pem: signed.client_facing,
            ca_certificate_pem: signed.trusted_cas,
            cluster_key: self.identity.cluster_key.as_bytes().to_vec().into(),
            member_certificate_pem: signed.member,
            generations: generations.into(),
            configuration: configuration.into(),
            is_replacing: !request.replaces.is_empty(),
            removed_node: String::new(),
        })
    }

    /// Waits for a state that contains `node`. That state has the latest keys from before the node was registered.
    async fn wait_for_node(&self, node: NodeId) -> Result<Arc<ClusterState>, Status> {
        let mut state = self.member.consensus.state();
        let registered = state.wait_for(|state| state.nodes().contains_key(&node));
        let result = tokio::time::timeout(STATE_READ_TIMEOUT, registered).await;
        let result =
            result.map_err(|_| Status::unavailable("timed out waiting for this member to learn about the new node"))?;
        result.map(|state| Arc::clone(&state)).map_err(internal)
    }

    /// Returns a linearizable read of the state, unless the local state already proves that the token is invalid.
    async fn read_state_for_token(&self, id: &TokenId, secret_hash: &str) -> Result<Arc<ClusterState>, Status> {
        let local_state = self.member.consensus.state().borrow().clone();
        let reusable = local_state.setting(&REUSABLE_TOKEN.of(&id.0)).map_err(internal)?;
        if reusable.is_some_and(|stored| stored.secret_hash == secret_hash) {
            return Ok(self.read_current_state().await);
        }
        match local_state.check_token(id, secret_hash, clock::now()) {
            Ok(()) => Ok(self.read_current_state().await),
            Err(Rejection::UnknownToken(_)) => self.read_state_for_unknown_token().await,
            Err(rejection) => Err(unauthenticated(&rejection)),
        }
    }

    /// A new token may not have been replicated to this node yet, so an unknown token is checked with the leader. The
    /// semaphore allows one such check at a time, which limits the load from made-up tokens.
    pub(crate) async fn read_state_for_unknown_token(&self) -> Result<Arc<ClusterState>, Status> {
        let _permit = self.unknown_token_permits.acquire().await.map_err(internal)?;
        Ok(self.read_current_state().await)
    }

    async fn read_current_state(&self) -> Arc<ClusterState> {
        let retry = Retry::with_backoff(Duration::from_millis(10), Duration::from_millis(200));
        let read = || self.member.consensus.linearizable();
        retry
            .until_ok(
                read,
                |error| tracing::debug!(%error, "a join request is waiting for a leader"),
            )
            .await
    }
}

fn check_version(state: &ClusterState, request: &JoinRequest) -> Result<(), Status> {
    let version = state.cluster_version();
    if state.skips_a_release() {
        return Err(Status::failed_precondition(
            "the upgrade from an older release is not finalized: start this release on every node, or remove the nodes \
             that are lost, and run `conclave cluster upgrade finalize`",
        ));
    }
    if request.max_cluster_version < version {
        return Err(Status::failed_precondition(format!(
            "the cluster has version {version}, which this release does not support: install the release that the \
             other nodes run"
        )));
    }
    Ok(())
}

/// Returns the node that a request has yet to replace. `registered` is the result of an earlier attempt.
fn replaced_node<'a>(
    state: &'a ClusterState,
    request: &JoinRequest,
    request_hash: &str,
    registered: Option<&NodeRecord>,
) -> Result<Option<&'a NodeRecord>, Status> {
    let own_id = registered.map(|node| node.id);
    let mut others = state.nodes().values().filter(|node| Some(node.id) != own_id);
    let old = others.find(|node| node.name == request.replaces);
    let attempt = state.setting(&JOIN_ATTEMPT.of(&request.node_name)).map_err(internal)?;
    let is_retry = attempt.is_some_and(|attempt| attempt.request_hash == request_hash);
    let is_recorded = |old: &NodeRecord| own_id.is_some() && state.data_nodes().replacement_of(old.id) == own_id;
    match old {
        _ if request.replaces.is_empty() => Ok(None),
        // The earlier attempt has removed it.
        None if is_retry => Ok(None),
        Some(old) if is_recorded(old) => Ok(None),
        _ => replacement::find(state, &request.replaces).map(Some),
    }
}

fn unknown_token(id: &TokenId) -> Status {
    unauthenticated(&Rejection::UnknownToken(id.0.clone()))
}

fn unauthenticated(rejection: &Rejection) -> Status {
    Status::unauthenticated(rejection.to_string())
}

/// Returns an error message, with advice, if a node already has this name, or this address and peer port. Nodes on the
/// same machine differ in their ports.
fn conflict<'a>(
    mut nodes: impl Iterator<Item = &'a NodeRecord>,
    name: &str,
    address: &str,
    peer_port: u16,
) -> Option<String> {
    let remove = |name: &str| {
        format!(
            "if that node is permanently gone, add `--replace {name}`, or run `conclave cluster remove {name}` first"
        )
    };
    nodes.find_map(|node| {
        if node.name == name {
            return Some(format!(
                "node {} at {} is named {name:?} already: choose another `node.name`, or, {}",
                node.id,
                node.address,
                remove(name)
            ));
        }
        (node.address == address && node.ports.peer == peer_port).then(|| {
            format!(
                "node {} ({}) is at {address}:{peer_port} already: choose another `node.address`, or, {}",
                node.id,
                node.name,
                remove(&node.name)
            )
        })
    })
}
