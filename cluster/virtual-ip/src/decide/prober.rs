//! One node's view of the address: which ports it requests next, and what it reports to the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use conclave_runtime::FailureTimeout;
use serde::{Deserialize, Serialize};

/// A port counts as failed once all requests in this time have failed. A planned move defers them for less.
pub(crate) const FAILURE_DELAY: FailureTimeout = FailureTimeout::from_secs(3);
const REST_INTERVAL: Duration = Duration::from_secs(2);
/// Most faults affect all ports, so the others are requested less often.
const OTHER_PORTS_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// A user's request outweighs the other nodes' failures for this long.
const USER_EVIDENCE_LIFETIME: Duration = Duration::from_secs(60);

/// The ports that the holder serves on the address.
#[derive(Debug, Clone)]
pub(crate) struct Ports {
    pub(crate) rest: u16,
    pub(crate) all: BTreeSet<u16>,
}

/// The result of one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PortResult {
    Reached,
    /// The port responds, but a client would reject its certificate.
    Untrusted,
    Unreachable,
}

/// A node's results. It stores them in the cluster state when they change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProbeReport {
    pub(crate) address: Option<IpAddr>,
    /// The epoch of the assignment during which the results were measured.
    pub(crate) epoch: u64,
    pub(crate) ports: BTreeMap<u16, PortResult>,
    /// Whether these are the holder's results, which come from users' connections.
    #[serde(default)]
    pub(crate) is_from_users: bool,
}

impl ProbeReport {
    pub(crate) fn ports_with(reports: &[Self], wanted: PortResult) -> BTreeSet<u16> {
        let results = reports.iter().flat_map(|report| &report.ports);
        let matching = results.filter(|(_, result)| **result == wanted);
        matching.map(|(port, _)| *port).collect()
    }
}

#[derive(Debug, Clone, Copy)]
struct PortHistory {
    requested_at: Duration,
    failing_since: Option<Duration>,
}

/// The state of one node during one assignment.
#[derive(Debug, Default)]
pub(crate) struct Prober {
    report: ProbeReport,
    history: BTreeMap<u16, PortHistory>,
    /// On the holder, the time since which another node has reported a failure.
    accused_since: Option<Duration>,
}

impl Prober {
    pub(crate) fn new(address: Option<IpAddr>, epoch: u64) -> Self {
        let mut prober = Self::default();
        prober.report.address = address;
        prober.report.epoch = epoch;
        prober
    }

    pub(crate) fn report(&self) -> &ProbeReport {
        &self.report
    }

    /// Returns the ports that the node should request now.
    pub(crate) fn due_ports(&self, now: Duration, ports: &Ports) -> Vec<u16> {
        let is_rest_failing = self.is_failing(ports.rest);
        let is_due = |port: &u16| {
            let last = self.history.get(port).map(|history| history.requested_at);
            let is_idle = last.is_some_and(|at| now - at < OTHER_PORTS_INTERVAL);
            *port == ports.rest || is_rest_failing || self.is_failing(*port) || !is_idle
        };
        ports.all.iter().copied().filter(is_due).collect()
    }

    /// Returns the delay until the next requests.
    pub(crate) fn next_delay(&self) -> Duration {
        let is_undecided = |port: &u16| self.is_failing(*port) && !self.has_failed(*port);
        match self.history.keys().any(is_undecided) {
            true => RETRY_INTERVAL,
            false => REST_INTERVAL,
        }
    }

    /// Records a request that lasted from `sent_at` until `now`.
    pub(crate) fn record(&mut self, port: u16, result: PortResult, sent_at: Duration, now: Duration) {
        let earlier_failure = self.history.get(&port).and_then(|history| history.failing_since);
        let failing_since = (result != PortResult::Reached).then(|| earlier_failure.unwrap_or(sent_at));
        let history = PortHistory {
            requested_at: sent_at,
            failing_since,
        };
        self.history.insert(port, history);
        if failing_since.is_none_or(|since| now - since >= FAILURE_DELAY.get()) {
            self.report.ports.insert(port, result);
        }
    }

    /// Lets the holder contradict the other nodes if users still open connections to a port that those cannot reach.
    /// The fault is then on the other nodes' side. `user_connections` has the time of the last one for each port.
    pub(crate) fn answer_failures(
        &mut self,
        now: Duration,
        unreachable: &BTreeSet<u16>,
        user_connections: &BTreeMap<u16, Duration>,
        confirmed_ports: &BTreeSet<u16>,
    ) {
        self.report.ports.clear();
        self.report.is_from_users = true;
        if unreachable.is_empty() {
            self.accused_since = None;
            return;
        }
        let accused_since = *self.accused_since.get_or_insert(now);
        let during_failure = accused_since.saturating_sub(FAILURE_DELAY.get() / 2);
        let oldest = during_failure.max(now.saturating_sub(USER_EVIDENCE_LIFETIME));
        let is_used = |port: &u16| user_connections.get(port).is_some_and(|at| *at >= oldest);
        if unreachable.iter().any(is_used) {
            let results = confirmed_ports.iter().map(|port| (*port, PortResult::Reached));
            self.report.ports = results.collect();
        }
    }

    fn is_failing(&self, port: u16) -> bool {
        let history = self.history.get(&port);
        history.is_some_and(|history| history.failing_since.is_some())
    }

    fn has_failed(&self, port: u16) -> bool {
        let reported = self.report.ports.get(&port);
        reported.is_some_and(|result| *result != PortResult::Reached)
    }
}
