//! The cluster state and how proposals change it.

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::consul::ConsulState;
use crate::data_nodes::DATA_NODES_SINCE;
use crate::database::DatabaseState;
use crate::files::Manifest;
use crate::settings::{COPYING_FILES, LEAVING_NODE, REUSABLE_TOKEN};
use crate::{
    Command, JoinToken, NodeId, NodeMove, NodePorts, NodeRecord, Proposal, Rejection, RequestId, Response, TokenId,
};

/// Number of responses that are cached to deduplicate retries. It is about one second of requests under the heaviest
/// load. A later retry is rejected with [`Rejection::TooLate`] and is never applied a second time.
const RESPONSE_CACHE_SIZE: usize = 1 << 15;

/// The cluster's identity, which is set at bootstrap.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIdentity {
    pub cluster_id: String,
    /// The CA certificate in PEM format.
    pub ca_certificate: String,
    /// The CA's private key, encrypted with the cluster key.
    pub sealed_ca_key: Vec<u8>,
}

/// Everything that the Raft group agrees on.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ClusterState {
    facts: Option<ClusterIdentity>,
    nodes: OrdMap<NodeId, NodeRecord>,
    last_node_id: u64,
    tokens: OrdMap<TokenId, JoinToken>,
    database: DatabaseState,
    files: Manifest,
    settings: OrdMap<String, serde_json::Value>,
    certificate_generation: u64,
    #[serde(default)]
    #[serde(rename = "directory")]
    consul: ConsulState,
    answered: OrdMap<RequestId, Response>,
    answered_order: imbl::Vector<RequestId>,
}

impl ClusterState {
    /// Returns the cluster's identity, or `None` before bootstrap.
    pub fn facts(&self) -> Option<&ClusterIdentity> {
        self.facts.as_ref()
    }

    /// Returns the nodes by ID.
    pub fn nodes(&self) -> &OrdMap<NodeId, NodeRecord> {
        &self.nodes
    }

    /// Returns whether the node was a member and has been removed. Returns `false` for a node that this replica has not
    /// seen yet, because the replica may still be catching up.
    pub fn has_left(&self, id: NodeId) -> bool {
        id.0 <= self.last_node_id && !self.nodes.contains_key(&id)
    }

    /// Returns the ID of the last node that joined.
    pub(crate) fn last_node_id(&self) -> NodeId {
        NodeId(self.last_node_id)
    }

    /// Returns the number of nodes that have been removed.
    pub(crate) fn removals(&self) -> u64 {
        self.last_node_id.saturating_sub(self.nodes.len() as u64)
    }

    /// Returns the unused join tokens.
    pub fn tokens(&self) -> &OrdMap<TokenId, JoinToken> {
        &self.tokens
    }

    /// Returns the PostgreSQL replication configuration and its history.
    pub fn database(&self) -> &DatabaseState {
        &self.database
    }

    /// Returns the manifest of the resource files.
    pub fn files(&self) -> &Manifest {
        &self.files
    }

    pub fn settings(&self) -> &OrdMap<String, serde_json::Value> {
        &self.settings
    }

    /// Returns the number of requested certificate rotations. A node whose certificates are from an earlier rotation
    /// creates new ones.
    pub fn certificate_generation(&self) -> u64 {
        self.certificate_generation
    }

    /// Returns the Consul state: keys, sessions and the service catalog.
    pub fn consul(&self) -> &ConsulState {
        &self.consul
    }

    /// Returns whether two states are equal except for the files, the Consul state and the cached responses.
    pub(crate) fn has_same_cluster(&self, other: &Self) -> bool {
        let Self {
            facts,
            nodes,
            last_node_id,
            tokens,
            database,
            settings,
            certificate_generation,
            files: _,
            consul: _,
            answered: _,
            answered_order: _,
        } = self;
        (settings.ptr_eq(&other.settings) || *settings == other.settings)
            && (nodes.ptr_eq(&other.nodes) || *nodes == other.nodes)
            && *last_node_id == other.last_node_id
            && *tokens == other.tokens
            && *database == other.database
            && *certificate_generation == other.certificate_generation
            && *facts == other.facts
    }

    /// Applies the proposal at Raft log index `index`. A duplicate request gets its cached response and changes
    /// nothing.
    pub fn apply(&mut self, index: u64, proposal: Proposal) -> Response {
        if let Some(cached) = self.answered.get(&proposal.request) {
            return cached.clone();
        }
        // Any earlier attempt was applied after index `after`. The cache is only guaranteed to cover the last
        // `RESPONSE_CACHE_SIZE` entries.
        if let Some(after) = proposal.after
            && index.saturating_sub(after) > RESPONSE_CACHE_SIZE as u64
        {
            return Response::Refused(Rejection::TooLate);
        }
        let request = proposal.request;
        let response = match self.apply_command(index, proposal) {
            Ok(response) => response,
            Err(rejection) => Response::Refused(rejection),
        };
        self.cache_response(request, response.clone());
        response
    }

    fn cache_response(&mut self, request: RequestId, response: Response) {
        self.answered.insert(request, response);
        self.answered_order.push_back(request);
        if self.answered_order.len() > RESPONSE_CACHE_SIZE
            && let Some(oldest) = self.answered_order.pop_front()
        {
            self.answered.remove(&oldest);
        }
    }

    fn apply_command(&mut self, index: u64, proposal: Proposal) -> Result<Response, Rejection> {
        let at = proposal.at;
        match proposal.command {
            Command::Bootstrap {
                cluster_id,
                ca_certificate,
                sealed_ca_key,
                node_name,
                address,
                ports,
                settings,
            } => {
                if let Some(facts) = &self.facts {
                    return Err(Rejection::AlreadyBootstrapped(facts.cluster_id.clone()));
                }
                self.settings.extend(settings);
                self.facts = Some(ClusterIdentity {
                    cluster_id,
                    ca_certificate,
                    sealed_ca_key,
                });
                Ok(Response::Registered(
                    self.add_node(index, node_name, address, ports, at),
                ))
            }
            Command::CreateToken(token) => {
                self.tokens = self
                    .tokens
                    .iter()
                    .filter(|(_, other)| other.expires_at > at)
                    .map(clone_pair)
                    .collect();
                self.tokens.insert(token.id.clone(), token);
                Ok(Response::Done)
            }
            Command::RevokeToken(id) => match self.tokens.remove(&id) {
                Some(_) => Ok(Response::Done),
                None => Err(Rejection::UnknownToken(id.0)),
            },
            Command::RegisterNode {
                token,
                secret_hash,
                node_name,
                address,
                ports,
            } => {
                self.check_token(&token, &secret_hash, at)?;
                if self.nodes.values().any(|node| node.name == node_name) {
                    return Err(Rejection::NameTaken(node_name));
                }
                self.tokens.remove(&token);
                let id = self.add_node(index, node_name, address, ports, at);
                // An old log must lead to the state that its own release reached.
                if self.cluster_version() >= DATA_NODES_SINCE {
                    self.settings.extend([COPYING_FILES.of(id).entry(&true)]);
                }
                Ok(Response::Registered(id))
            }
            Command::RemoveNode(id) => self.remove_node(index, id),
            Command::RemoveNodeAmong { node, members } => {
                match members.into_iter().find(|member| !self.nodes().contains_key(member)) {
                    Some(removed) => Err(Rejection::RemovedConcurrently(removed)),
                    None => self.remove_node(index, node),
                }
            }
            Command::RotateCertificates => {
                self.certificate_generation += 1;
                Ok(Response::Done)
            }
            Command::DeclareNode { node, alive } => {
                let record = self.nodes.get_mut(&node).ok_or(Rejection::UnknownNode(node))?;
                if record.alive != alive {
                    record.alive = alive;
                    record.down_since = if alive { None } else { Some(at) };
                    self.consul.set_member_liveness(index, &record.name, alive);
                }
                Ok(Response::Done)
            }
            Command::Database(command) => {
                self.database.apply(command).map_err(Rejection::Database)?;
                Ok(Response::Done)
            }
            Command::Files(command) => {
                let version = self.files.apply(index, command).map_err(Rejection::Files)?;
                Ok(Response::FilesChanged(version))
            }
            Command::Consul(command) => {
                let response = self.consul.apply(index, command).map_err(Rejection::Consul)?;
                Ok(Response::Consul(response))
            }
            Command::PutSetting { key, value } => {
                self.put_setting(index, key, value);
                Ok(Response::Done)
            }
            Command::SwapSetting { key, expected, value } => {
                if *self.settings.get(&key).unwrap_or(&serde_json::Value::Null) != expected {
                    return Err(Rejection::SettingChanged(key));
                }
                self.put_setting(index, key, value);
                Ok(Response::Done)
            }
        }
    }

    #[expect(clippy::disallowed_methods, reason = "this applies a committed command")]
    fn put_setting(&mut self, index: u64, key: String, value: serde_json::Value) {
        match NodeMove::from_setting(&key, &value) {
            Some(next) => self.move_node(index, &next),
            None if self.is_premature_finalization(&key, &value) => {}
            None => drop(self.settings.insert(key, value)),
        }
    }

    /// Changes a node's address, unless it has made this move or a later one.
    pub fn move_node(&mut self, index: u64, next: &NodeMove) {
        if self.is_new_move(next)
            && let Some(record) = self.nodes.get_mut(&next.node)
        {
            record.address.clone_from(&next.address);
            self.consul.member_joined(index, record);
            self.consul.set_member_liveness(index, &record.name, record.alive);
            self.settings.extend([next.setting()]);
        }
    }

    fn remove_node(&mut self, index: u64, id: NodeId) -> Result<Response, Rejection> {
        if !self.nodes.contains_key(&id) {
            return Err(Rejection::UnknownNode(id));
        }
        if self.nodes.len() == 1 {
            return Err(Rejection::LastNode(id));
        }
        if self
            .database
            .replication_config
            .as_ref()
            .is_some_and(|config| config.primary == id)
        {
            return Err(Rejection::HoldsPrimary(id));
        }
        if let Some(record) = self.nodes.remove(&id) {
            self.consul.member_left(index, &record.name);
        }
        Ok(Response::Done)
    }

    /// Makes `me` the only node after all others were permanently lost. The other nodes are removed, all join tokens
    /// are revoked, and `me` becomes the database's only quorum member. Data that only the lost nodes had is given up.
    /// This is not a command, because no majority is left to commit one.
    ///
    /// Returns `false` and changes nothing if `me` is not in the state.
    pub fn force_single_node(&mut self, me: NodeId, index: u64) -> bool {
        if !self.nodes.contains_key(&me) {
            return false;
        }
        let lost: Vec<NodeId> = self.nodes.keys().copied().filter(|id| *id != me).collect();
        if !lost.is_empty() {
            self.forget_reusable_tokens();
        }
        for id in lost {
            if let Some(record) = self.nodes.remove(&id) {
                self.consul.member_left(index, &record.name);
            }
        }
        if let Some(record) = self.nodes.get_mut(&me) {
            (record.alive, record.down_since) = (true, None);
            self.consul.set_member_liveness(index, &record.name, true);
        }
        self.tokens = OrdMap::new();
        // The only node counts, whatever it was doing.
        self.settings.remove(COPYING_FILES.of(me).key());
        self.settings.remove(LEAVING_NODE.key());
        self.database.force_single_node(me);
        true
    }

    /// Makes a node a member under its own ID and name, in a state that has lost entries.
    pub fn reinstate_node(&mut self, index: u64, record: NodeRecord) {
        if self
            .nodes
            .get(&record.id)
            .is_some_and(|known| known.name == record.name)
        {
            return;
        }
        // The loss of an earlier join shifts the later IDs.
        let is_same = |known: &&NodeRecord| known.id == record.id || known.name == record.name;
        for known in self.nodes.clone().values().filter(is_same) {
            self.nodes.remove(&known.id);
            self.consul.member_left(index, &known.name);
        }
        self.last_node_id = self.last_node_id.max(record.id.0);
        self.consul.member_joined(index, &record);
        self.nodes.insert(record.id, record);
    }

    /// Removes all files and their previous versions, for a state that is used without their contents.
    pub fn clear_files(&mut self) {
        self.files = Manifest::default();
    }

    /// Records that the database was restored from a backup on `me`, which is the only node.
    pub fn database_restored(&mut self, me: NodeId, system_id: String, timeline: u32) {
        self.database.reset_after_restore(me, system_id, timeline);
    }

    /// Adapts a state that is restored on a new node after all nodes were lost. The new node becomes the only member,
    /// with an ID that was never used. The database state is reset, because the database was stored on the lost nodes.
    pub fn restore_on_new_node(
        &mut self,
        index: u64,
        name: String,
        address: String,
        ports: NodePorts,
        at: jiff::Timestamp,
    ) -> NodeId {
        let lost: Vec<NodeId> = self.nodes.keys().copied().collect();
        for id in lost {
            if let Some(record) = self.nodes.remove(&id) {
                self.consul.member_left(index, &record.name);
            }
        }
        self.tokens = OrdMap::new();
        self.forget_reusable_tokens();
        self.database = DatabaseState::default();
        self.add_node(index, name, address, ports, at)
    }

    /// Removes the reusable tokens from a state that may lack their revocation. An operator can add them again.
    fn forget_reusable_tokens(&mut self) {
        for (key, value) in self.settings.clone() {
            if key.starts_with(REUSABLE_TOKEN.prefix()) && !value.is_null() {
                self.settings.remove(&key);
            }
        }
    }

    /// Checks that a join token is valid at time `at`.
    ///
    /// # Errors
    /// [`Rejection`] if the token is unknown, its secret does not match, or it has expired.
    pub fn check_token(&self, id: &TokenId, secret_hash: &str, at: jiff::Timestamp) -> Result<(), Rejection> {
        let token = self
            .tokens
            .get(id)
            .ok_or_else(|| Rejection::UnknownToken(id.0.clone()))?;
        if token.secret_hash != secret_hash {
            return Err(Rejection::WrongSecret(id.0.clone()));
        }
        if token.expires_at <= at {
            return Err(Rejection::ExpiredToken(id.0.clone(), token.expires_at));
        }
        Ok(())
    }

    pub(crate) fn add_node(
        &mut self,
        index: u64,
        name: String,
        address: String,
        ports: NodePorts,
        at: jiff::Timestamp,
    ) -> NodeId {
        self.last_node_id += 1;
        let id = NodeId(self.last_node_id);
        let record = NodeRecord {
            id,
            name,
            address,
            ports,
            joined_at: at,
            alive: true,
            down_since: None,
        };
        self.consul.member_joined(index, &record);
        self.nodes.insert(id, record);
        id
    }
}

fn clone_pair<K: Clone, V: Clone>((key, value): (&K, &V)) -> (K, V) {
    (key.clone(), value.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(request: u128, after: u64, value: u64) -> Proposal {
        let command = Command::PutSetting {
            key: "key".into(),
            value: value.into(),
        };
        Proposal {
            after: Some(after),
            ..Proposal::new(
                RequestId(uuid::Uuid::from_u128(request)),
                jiff::Timestamp::UNIX_EPOCH,
                command,
            )
        }
    }

    #[test]
    fn restored_database_gets_new_replication_config() {
        let mut state = ClusterState::default();
        state.database.last_epoch = 9;
        state.database.last_timeline = 6;
        state.database_restored(NodeId(4), "77".into(), 8);
        let config = state.database.replication_config.clone().unwrap();
        assert_eq!((config.epoch, config.primary, config.timeline), (10, NodeId(4), 8));
        assert_eq!((state.database.last_epoch, state.database.last_timeline), (10, 8));
        assert_eq!(state.database.system_id.as_deref(), Some("77"));
    }

    #[test]
    fn restored_state_forgets_reusable_tokens_and_keeps_their_revocations() {
        let stored = crate::StoredReusableToken {
            secret_hash: String::new(),
            sealed_proof_key: String::new(),
            created_at: jiff::Timestamp::UNIX_EPOCH,
        };
        let mut state = ClusterState::default();
        state.settings.extend([REUSABLE_TOKEN.of("valid").entry(&stored)]);
        state.put_setting(1, REUSABLE_TOKEN.of("revoked").key().into(), serde_json::Value::Null);
        assert_eq!(state.reusable_tokens().unwrap().len(), 1);
        state.forget_reusable_tokens();
        assert!(state.reusable_tokens().unwrap().is_empty());
        assert!(state.is_cleared(&REUSABLE_TOKEN.of("revoked")));
        assert!(!state.is_cleared(&REUSABLE_TOKEN.of("valid")));
    }

    #[test]
    fn duplicate_request_is_never_applied_twice() {
        let mut state = ClusterState::default();
        let window = RESPONSE_CACHE_SIZE as u64;
        assert_eq!(state.apply(1, put(1, 0, 100)), Response::Done);
        assert_eq!(state.apply(2, put(2, 0, 200)), Response::Done);
        assert_eq!(state.apply(3, put(1, 0, 100)), Response::Done);
        assert_eq!(
            state.settings()["key"],
            200,
            "a duplicate gets the cached response and is not applied again"
        );
        for index in 4..=window + 10 {
            state.apply(index, put(u128::from(index), index - 1, 300));
        }
        let late = state.apply(window + 11, put(1, 0, 100));
        assert_eq!(late, Response::Refused(Rejection::TooLate));
        assert_eq!(state.settings()["key"], 300);
        assert_eq!(
            state.apply(window + 12, put(9, 12, 400)),
            Response::Done,
            "a request at the edge of the window is accepted"
        );
    }
}
