//! Derives cluster events by comparing states, so that every node reports the same events for the same state changes.
//!
//! This module does no I/O. Event numbers are local to this node and restart with its process.
//!
//! The events need no login, so they say nothing about Consul's catalog, which needs a token.

use conclave_cluster_state::database::{ChangeKind, DatabaseState};
use conclave_cluster_state::{ClusterState, NodeId, settings};
use conclave_consensus::Leadership;
use imbl::ordmap::DiffItem;
use serde::Serialize;
use serde_json::{Value, json};

/// An event in the cluster.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ClusterEvent {
    /// A sequence number that increases by one with each event on the responding node.
    pub number: u64,
    /// The time at which the responding node noticed the event.
    pub at: jiff::Timestamp,
    /// One of `leader`, `quorum`, `node_joined`, `node_removed`, `node_dead`, `node_alive`, `voters`, `rule_change`,
    /// `rule` and `setting`.
    pub kind: &'static str,
    /// The name of the node or setting that the event concerns, if any.
    pub subject: Option<String>,
    /// A human-readable description.
    pub text: String,
    /// Structured data that depends on the kind.
    pub details: Value,
}

/// An event that has no number yet.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PendingEvent {
    pub(crate) kind: &'static str,
    pub(crate) subject: Option<String>,
    pub(crate) text: String,
    pub(crate) details: Value,
}

impl PendingEvent {
    fn new(kind: &'static str, subject: Option<&str>, text: String, details: Value) -> Self {
        Self {
            kind,
            subject: subject.map(str::to_owned),
            text,
            details,
        }
    }
}

fn node_name(state: &ClusterState, id: NodeId) -> String {
    state
        .nodes()
        .get(&id)
        .map_or_else(|| format!("node {id}"), |node| node.name.clone())
}

/// Returns the events that describe the changes between two states.
pub(crate) fn state_events(old: &ClusterState, new: &ClusterState) -> Vec<PendingEvent> {
    let mut events = Vec::new();
    for change in old.nodes().diff(new.nodes()) {
        match change {
            DiffItem::Add(id, node) => events.push(PendingEvent::new(
                "node_joined",
                Some(&node.name),
                format!("{} joined the cluster", node.name),
                json!({"id": id, "address": node.address}),
            )),
            DiffItem::Remove(id, node) => events.push(PendingEvent::new(
                "node_removed",
                Some(&node.name),
                format!("{} was removed from the cluster", node.name),
                json!({"id": id}),
            )),
            DiffItem::Update {
                old: (_, before),
                new: (id, after),
            } if before.alive != after.alive => {
                let (kind, word) = if after.alive {
                    ("node_alive", "alive")
                } else {
                    ("node_dead", "dead")
                };
                events.push(PendingEvent::new(
                    kind,
                    Some(&after.name),
                    format!("{} was declared {word}", after.name),
                    json!({"id": id, "down_since": after.down_since}),
                ));
            }
            DiffItem::Update { .. } => {}
        }
    }
    events.extend(database_events(new, old.database(), new.database()));
    for change in old.settings().diff(new.settings()) {
        let (DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. }) = change;
        if settings::is_record(key) {
            continue;
        }
        // The event omits the value, because it can be secret.
        let text = format!("the setting {key:?} was changed");
        events.push(PendingEvent::new("setting", Some(key), text, Value::Null));
    }
    events
}

fn database_events(state: &ClusterState, old: &DatabaseState, new: &DatabaseState) -> Vec<PendingEvent> {
    let mut events = Vec::new();
    if let Some(change) = new
        .change
        .as_ref()
        .filter(|change| old.change.as_ref() != Some(*change))
    {
        let description = match (&change.kind, &change.candidate) {
            (ChangeKind::Failover, None) => "electing a new primary".to_owned(),
            (ChangeKind::Switchover(to), None) => format!("{} is taking over as primary", node_name(state, *to)),
            (ChangeKind::Failover | ChangeKind::Switchover(_), Some(candidate)) => {
                format!("{} was chosen as the next primary", node_name(state, candidate.node))
            }
            (ChangeKind::QuorumMembers(members), _) => {
                format!("the synchronous quorum is changing to {} nodes", members.len())
            }
        };
        let upgrade = change.upgrade.map(|version| format!(", with version {version}"));
        let text = format!(
            "PostgreSQL, epoch {}: {description}{}",
            change.epoch,
            upgrade.unwrap_or_default()
        );
        events.push(PendingEvent::new("rule_change", None, text, json!(change)));
    }
    if let Some(config) = new
        .replication_config
        .as_ref()
        .filter(|config| old.replication_config.as_ref() != Some(*config))
    {
        let primary = node_name(state, config.primary);
        let text = format!(
            "PostgreSQL, epoch {}: {primary} is primary on timeline {}, with {} quorum members",
            config.epoch,
            config.timeline,
            config.quorum_members.len()
        );
        events.push(PendingEvent::new("rule", Some(&primary), text, json!(config)));
    }
    events
}

/// Returns events for changes of the leader and of this node's connection to a quorum.
pub(crate) fn leadership_events(state: &ClusterState, old: &Leadership, new: &Leadership) -> Vec<PendingEvent> {
    let mut events = Vec::new();
    if old.leader != new.leader {
        let leader = new.leader.map(|id| node_name(state, id));
        let text = match &leader {
            Some(leader) => format!("{leader} is the leader in term {}", new.term),
            None => format!("no leader is known in term {}", new.term),
        };
        events.push(PendingEvent::new(
            "leader",
            leader.as_deref(),
            text,
            json!({"term": new.term, "leader": new.leader}),
        ));
    }
    if old.has_quorum != new.has_quorum {
        let text = if new.has_quorum {
            "this node is connected to a majority"
        } else {
            "this node has no quorum; it rejects writes until it reconnects to a majority"
        };
        events.push(PendingEvent::new(
            "quorum",
            None,
            text.into(),
            json!({"has_quorum": new.has_quorum}),
        ));
    }
    events
}

/// Returns an event if the voters changed.
pub(crate) fn voters_event(state: &ClusterState, old: &[NodeId], new: &[NodeId]) -> Option<PendingEvent> {
    (old != new).then(|| {
        let names: Vec<_> = new.iter().map(|id| node_name(state, *id)).collect();
        let text = format!("the voters are {}", names.join(", "));
        PendingEvent::new("voters", None, text, json!({"voters": new}))
    })
}

#[cfg(test)]
mod tests {
    use conclave_cluster_state::{Command, NodePorts, Proposal, RequestId};

    use super::*;

    fn apply(state: &ClusterState, index: u64, command: Command) -> ClusterState {
        let mut changed = state.clone();
        let request = RequestId(uuid::Uuid::from_u128(u128::from(index)));
        changed.apply(index, Proposal::new(request, jiff::Timestamp::UNIX_EPOCH, command));
        changed
    }

    #[test]
    fn liveness_change_produces_one_event() {
        let empty = ClusterState::default();
        let bootstrapped = apply(
            &empty,
            1,
            Command::Bootstrap {
                cluster_id: "c".into(),
                ca_certificate: String::new(),
                sealed_ca_key: Vec::new(),
                node_name: "node1".into(),
                address: "127.0.0.11".into(),
                ports: NodePorts::default(),
                settings: std::collections::BTreeMap::new(),
            },
        );
        let dead = Command::DeclareNode {
            node: NodeId(1),
            alive: false,
        };
        let after = apply(&bootstrapped, 2, dead.clone());
        let kinds = |old: &ClusterState, new: &ClusterState| -> Vec<&'static str> {
            state_events(old, new).into_iter().map(|event| event.kind).collect()
        };
        assert_eq!(kinds(&empty, &bootstrapped), ["node_joined"]);
        assert_eq!(kinds(&bootstrapped, &after), ["node_dead"]);
        assert_eq!(kinds(&after, &apply(&after, 3, dead)), [""; 0]);
        let leadership = Leadership {
            term: 3,
            leader: Some(NodeId(1)),
            is_leader: true,
            has_quorum: true,
        };
        let texts: Vec<_> = leadership_events(&after, &Leadership::default(), &leadership)
            .into_iter()
            .map(|event| event.text)
            .collect();
        assert_eq!(
            texts,
            ["node1 is the leader in term 3", "this node is connected to a majority"]
        );
    }
}
