//! The data that a query reads.

use conclave_cluster_state::consul::{CatalogNode, ConsulState, SessionId};

/// The size above which a response is computed outside the threads that serve requests.
const LARGE_RESPONSE_BYTES: usize = 32 << 10;
/// The approximate size of a key's row without its name and value.
const KEY_ROW_BYTES: usize = 100;
/// The approximate size of the row of a session, a node, a service or a check.
const ROW_BYTES: usize = 1000;

/// The data that a query reads, and that it watches if it blocks.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Topic {
    /// One key.
    Key(String),
    /// The keys with this prefix.
    Prefix(String),
    /// One session.
    Session(SessionId),
    /// The list of sessions.
    Sessions,
    /// One service, with its instances, their checks and their nodes. The name is in lower case.
    Service(String),
    /// One node, with its services and checks.
    Node(String),
    /// The list of nodes.
    Nodes,
    /// The list of services.
    Services,
    /// All checks.
    Checks,
    /// A list that is always empty.
    Nothing,
}

impl Topic {
    pub(crate) fn service(name: &str) -> Self {
        Self::Service(name.to_ascii_lowercase())
    }

    /// Returns the index of the last change. It is never 0, which a client would take to mean "do not block".
    pub(crate) fn index(&self, state: &ConsulState) -> u64 {
        let catalog = state.services();
        let index = match self {
            Self::Key(key) => state.kv().index_of_key(key),
            Self::Prefix(prefix) => state.kv().index_of_prefix(prefix),
            Self::Session(id) => state.sessions().index_of(id),
            Self::Sessions => state.sessions().index(),
            Self::Service(name) => catalog.index_of_service(name),
            Self::Node(name) => catalog.index_of_node(name),
            Self::Nodes => catalog.nodes_index(),
            Self::Services => catalog.services_index(),
            Self::Checks => catalog.checks_index(),
            Self::Nothing => 0,
        };
        index.max(1)
    }

    /// Returns whether a response may take long to compute. This function stops reading as soon as it knows that.
    pub(crate) fn is_large(&self, state: &ConsulState) -> bool {
        let catalog = state.services();
        let node_bytes = |node: &CatalogNode| (1 + node.services.len() + node.checks.len()) * ROW_BYTES;
        match self {
            Self::Key(key) => exceed_limit(state.kv().get(key).map(|entry| entry.value.bytes().len())),
            Self::Prefix(prefix) => {
                let entries = state.kv().list(prefix);
                exceed_limit(entries.map(|entry| KEY_ROW_BYTES + entry.key.len() + entry.value.bytes().len()))
            }
            Self::Sessions => exceed_limit([state.sessions().entries().len() * ROW_BYTES]),
            Self::Service(name) => exceed_limit(catalog.instances(name).map(|(node, _)| node_bytes(node))),
            Self::Node(name) => exceed_limit(catalog.node(name).map(|node| node_bytes(node))),
            Self::Nodes | Self::Services | Self::Checks => {
                exceed_limit(catalog.nodes().values().map(|node| node_bytes(node)))
            }
            Self::Session(_) | Self::Nothing => false,
        }
    }
}

fn exceed_limit(sizes: impl IntoIterator<Item = usize>) -> bool {
    let mut total = 0;
    sizes.into_iter().any(|size| {
        total += size;
        total > LARGE_RESPONSE_BYTES
    })
}
