//! State shared by all simulated nodes: the network conditions, the nodes and the recorded observations.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use conclave_wal::MemoryDisk;
use openraft::EntryPayload;
use parking_lot::{Mutex, MutexGuard};

use super::runtime::next_random;
use crate::lost_entries::KeptLogs;
use crate::member::Member;
use crate::types::Entry;

/// The machine with this number plus a node's ID is a clone of that node.
pub(super) const CLONE_OFFSET: u64 = 100;

thread_local! {
    static SEEN: RefCell<Observations> = RefCell::default();
}

/// Observations reported by the code under test. Each thread runs one simulation at a time.
#[derive(Default)]
struct Observations {
    /// The term and content hash of the entry that was first applied at each index, on any node.
    applied: BTreeMap<u64, (u64, u64)>,
    requests: BTreeSet<u64>,
    leaders: BTreeMap<u64, u64>,
    counters: BTreeMap<&'static str, u64>,
    /// Whether the scenario exceeds the guarantee on purpose, so that the group has two histories.
    may_lose_entries: bool,
    violations: Vec<String>,
    trace: DefaultHasher,
}

/// Records an applied entry and checks it against the other nodes. The state machine calls this for each entry.
pub(crate) fn applied(entry: &Entry) {
    let mut hasher = DefaultHasher::new();
    match &entry.payload {
        EntryPayload::Blank => 0_u8.hash(&mut hasher),
        EntryPayload::Normal(proposal) => proposal.0.hash(&mut hasher),
        EntryPayload::Membership(membership) => format!("{membership:?}").hash(&mut hasher),
    }
    let index = entry.log_id.index;
    let term = entry.log_id.leader_id.term;
    let content = hasher.finish();
    SEEN.with_borrow_mut(|observations| {
        (index, term, content).hash(&mut observations.trace);
        if let EntryPayload::Normal(_) = entry.payload {
            observations.requests.insert(content);
        }
        let first = *observations.applied.entry(index).or_insert((term, content));
        if first != (term, content) && !observations.may_lose_entries {
            observations.violations.push(format!(
                "index {index} was applied as entry of term {} and as another of term {term}",
                first.0
            ));
        }
    });
}

/// Counts an event, so that the tests can check that some run covers it.
pub(crate) fn count(event: &'static str) {
    SEEN.with_borrow_mut(|observations| *observations.counters.entry(event).or_insert(0) += 1);
}

pub(super) fn reset() {
    SEEN.set(Observations::default());
}

pub(super) fn report_violation(message: String) {
    SEEN.with_borrow_mut(|observations| observations.violations.push(message));
}

/// Reports a violation unless the expectation holds.
pub(super) fn require(holds: bool, expectation: &str) {
    if !holds {
        report_violation(format!("expected that {expectation}"));
    }
}

pub(super) fn allow_lost_entries() {
    SEEN.with_borrow_mut(|observations| observations.may_lose_entries = true);
}

pub(super) fn may_lose_entries() -> bool {
    SEEN.with_borrow(|observations| observations.may_lose_entries)
}

/// Records that `node` is the leader of `term`, and checks that the term has no other leader.
pub(super) fn record_leader(node: u64, term: u64) {
    let before = SEEN.with_borrow_mut(|observations| {
        (node, term).hash(&mut observations.trace);
        observations.leaders.insert(term, node)
    });
    match before {
        None => count("leader elected"),
        Some(other) if other != node && !may_lose_entries() => {
            report_violation(format!("nodes {other} and {node} led in term {term}"))
        }
        Some(_) => {}
    }
}

pub(super) fn trace(event: &impl Hash) {
    SEEN.with_borrow_mut(|observations| event.hash(&mut observations.trace));
}

/// Returns whether any node has applied a proposal with these bytes.
pub(super) fn was_applied(bytes: &[u8]) -> bool {
    let mut hasher = DefaultHasher::new();
    bytes::Bytes::copy_from_slice(bytes).hash(&mut hasher);
    SEEN.with_borrow(|observations| observations.requests.contains(&hasher.finish()))
}

/// Returns the counters, the violations and the hash of the trace.
pub(super) fn results() -> (BTreeMap<&'static str, u64>, Vec<String>, u64) {
    SEEN.with_borrow(|observations| {
        (
            observations.counters.clone(),
            observations.violations.clone(),
            observations.trace.finish(),
        )
    })
}

/// Returns a random number below `limit`.
pub(super) fn random_below(limit: u64) -> u64 {
    next_random() % limit.max(1)
}

/// Returns `true` with a probability of `permille` / 1000.
pub(super) fn chance(permille: u64) -> bool {
    random_below(1000) < permille
}

pub(super) fn random_millis(from: u64, to: u64) -> Duration {
    Duration::from_millis(from + random_below(to - from + 1))
}

/// The disk and process state of one simulated node.
pub(super) struct SimNode {
    pub(super) disk: MemoryDisk,
    /// An earlier copy of the disk.
    pub(super) image: MemoryDisk,
    pub(super) kept_logs: KeptLogs,
    pub(super) member: Option<Member>,
    pub(super) tasks: Option<conclave_runtime::Tasks>,
    /// Incremented on each start and crash. Messages from or to an earlier incarnation are discarded.
    pub(super) incarnation: u64,
    /// Offset of the node's wall clock.
    pub(super) skew_ms: i64,
    /// Whether writes to the Raft log wait until this is reset.
    pub(super) is_disk_hung: bool,
    /// The time that each write takes in addition to its random delay.
    pub(super) write_delay: Duration,
}

/// The current network faults.
#[derive(Default)]
pub(super) struct NetworkConditions {
    /// Directed links that drop all messages.
    pub(super) cut: BTreeSet<(u64, u64)>,
    /// Nodes whose incoming and outgoing messages are held back, as for a stopped process.
    pub(super) held: BTreeSet<u64>,
    /// Nodes that receive no requests, as behind a firewall. The responses to their own requests still arrive.
    pub(super) blocked_ports: BTreeSet<u64>,
    /// The size above which the messages from and to a node are dropped.
    pub(super) max_message_bytes: BTreeMap<u64, usize>,
    /// Nodes whose clone receives the requests to their address.
    pub(super) taken_addresses: BTreeSet<u64>,
    /// Delay that every message has in addition to its random delay.
    pub(super) latency: Duration,
    pub(super) loss_permille: u64,
    pub(super) duplicate_permille: u64,
    pub(super) delay_ms_max: u64,
}

#[derive(Default)]
struct Inner {
    nodes: BTreeMap<u64, SimNode>,
    conditions: NetworkConditions,
}

#[derive(Clone)]
pub(super) struct World {
    inner: Arc<Mutex<Inner>>,
    started: tokio::time::Instant,
    pub(super) verbose: bool,
}

/// The sender of a message: one incarnation of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Origin {
    pub(super) node: u64,
    pub(super) incarnation: u64,
}

impl World {
    pub(super) fn new(verbose: bool) -> Self {
        Self {
            inner: Arc::default(),
            started: tokio::time::Instant::now(),
            verbose,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    pub(super) fn log(&self, message: impl FnOnce() -> String) {
        if self.verbose {
            eprintln!("{:>9.3} {}", self.elapsed().as_secs_f64(), message());
        }
    }

    pub(super) fn node<T>(&self, node: u64, access: impl FnOnce(&mut SimNode) -> T) -> T {
        let mut inner = self.lock();
        let slot = inner.nodes.entry(node).or_insert_with(|| SimNode {
            disk: MemoryDisk::default(),
            image: MemoryDisk::default(),
            kept_logs: KeptLogs::default(),
            member: None,
            tasks: None,
            incarnation: 0,
            skew_ms: 0,
            is_disk_hung: false,
            write_delay: Duration::ZERO,
        });
        access(slot)
    }

    pub(super) fn nodes(&self) -> Vec<u64> {
        self.lock().nodes.keys().copied().collect()
    }

    pub(super) fn remove_node(&self, node: u64) {
        self.lock().nodes.remove(&node);
    }

    /// Returns the running nodes.
    pub(super) fn members(&self) -> Vec<(u64, Member)> {
        let inner = self.lock();
        let running = inner.nodes.iter();
        running
            .filter_map(|(node, slot)| Some((*node, slot.member.clone()?)))
            .collect()
    }

    pub(super) fn conditions<T>(&self, change: impl FnOnce(&mut NetworkConditions) -> T) -> T {
        change(&mut self.lock().conditions)
    }

    /// Returns whether `origin` is still the node's current incarnation.
    pub(super) fn is_current(&self, origin: Origin) -> bool {
        self.lock()
            .nodes
            .get(&origin.node)
            .is_some_and(|slot| slot.incarnation == origin.incarnation)
    }

    /// Returns the member that receives messages for `node`, if the node is running.
    pub(super) fn target(&self, node: u64) -> Option<(Member, Origin)> {
        let inner = self.lock();
        let slot = inner.nodes.get(&node)?;
        let origin = Origin {
            node,
            incarnation: slot.incarnation,
        };
        Some((slot.member.clone()?, origin))
    }

    /// Returns the machine that has the node's address.
    pub(super) fn machine_at(&self, node: u64) -> u64 {
        match self.lock().conditions.taken_addresses.contains(&node) {
            true => node + CLONE_OFFSET,
            false => node,
        }
    }

    pub(super) fn is_port_blocked(&self, node: u64) -> bool {
        self.lock().conditions.blocked_ports.contains(&node)
    }

    pub(super) fn is_cut(&self, from: u64, to: u64) -> bool {
        self.lock().conditions.cut.contains(&(from, to))
    }
}
