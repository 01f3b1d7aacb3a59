//! The metrics of the Consul API, for Prometheus and for Consul's metrics endpoint.

mod consul;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use conclave_cluster_state::Command;
use conclave_cluster_state::consul::ConsulCommand;
use conclave_consensus::DurationStats;
use conclave_telemetry::metrics::Samples;
use prometheus::core::Collector;
use prometheus::proto::MetricFamily;
use prometheus::{Histogram, HistogramOpts, IntCounter, Registry};

use crate::consul::Api;

/// Upper bounds of the histogram's buckets, in seconds.
const BUCKETS: [f64; 12] = [
    0.001, 0.002, 0.003, 0.005, 0.01, 0.015, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0,
];

/// This node's counters since it started.
pub(crate) struct Metrics {
    requests: IntCounter,
    queries: AtomicU64,
    large_responses: IntCounter,
    failures: IntCounter,
    latency: Histogram,
    all: DurationStats,
    keys: DurationStats,
    transactions: DurationStats,
    sessions: DurationStats,
}

/// The kinds of writes that dashboards distinguish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteKind {
    Key,
    Transaction,
    Session,
    Other,
}

impl WriteKind {
    pub(crate) fn from_command(command: &Command) -> Self {
        match command {
            Command::Consul(ConsulCommand::Kv(_)) => Self::Key,
            Command::Consul(ConsulCommand::Txn(_)) => Self::Transaction,
            Command::Consul(ConsulCommand::CreateSession(_) | ConsulCommand::EndSessions(_)) => Self::Session,
            _ => Self::Other,
        }
    }
}

impl Metrics {
    pub(crate) fn register(registry: &Registry) -> prometheus::Result<Self> {
        let requests = IntCounter::new("conclave_consul_requests_total", "Requests to the Consul API.")?;
        let help = "Large responses that the Consul API has computed. Requests that share one count once.";
        let large_responses = IntCounter::new("conclave_consul_large_responses_total", help)?;
        let help = "Raft writes that were rejected or timed out.";
        let failures = IntCounter::new("conclave_proposal_failures_total", help)?;
        let help = "Time from the arrival of a Raft write at this node until its response.";
        let options = HistogramOpts::new("conclave_proposal_seconds", help);
        let latency = Histogram::with_opts(options.buckets(BUCKETS.into()))?;
        registry.register(Box::new(requests.clone()))?;
        registry.register(Box::new(large_responses.clone()))?;
        registry.register(Box::new(failures.clone()))?;
        registry.register(Box::new(latency.clone()))?;
        Ok(Self {
            requests,
            queries: AtomicU64::new(0),
            large_responses,
            failures,
            latency,
            all: DurationStats::default(),
            keys: DurationStats::default(),
            transactions: DurationStats::default(),
            sessions: DurationStats::default(),
        })
    }

    pub(crate) fn record_request(&self) {
        self.requests.inc();
    }

    pub(crate) fn record_query(&self) {
        self.queries.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn record_large_response(&self) {
        self.large_responses.inc();
    }

    /// Records the latency of a write, from its arrival at this node until its response.
    pub(crate) fn record_proposal(&self, kind: WriteKind, latency: Duration, succeeded: bool) {
        self.all.add(latency);
        self.latency.observe(latency.as_secs_f64());
        match kind {
            WriteKind::Key => self.keys.add(latency),
            WriteKind::Transaction => self.transactions.add(latency),
            WriteKind::Session => self.sessions.add(latency),
            WriteKind::Other => {}
        }
        if !succeeded {
            self.failures.inc();
        }
    }

    fn registered_families(&self) -> Vec<MetricFamily> {
        [self.requests.collect(), self.failures.collect(), self.latency.collect()].concat()
    }
}

/// Adds the size of the Consul state, and the timings of the Raft steps under Consul's names.
pub(crate) fn sample(api: &Api, samples: &mut Samples) {
    let state = api.consensus.state().borrow().clone();
    let consul = state.consul();
    let mut gauge = |name, help, value: usize| samples.gauge(name, help, &[], value as f64);
    gauge("conclave_kv_keys", "Number of Consul keys.", consul.kv().len());
    gauge(
        "conclave_sessions",
        "Number of Consul sessions.",
        consul.sessions().entries().len(),
    );
    let help = "Number of Consul sessions whose TTL this node tracks.";
    gauge(
        "conclave_sessions_measured",
        help,
        api.renewer.expiry_manager.sessions(),
    );
    gauge(
        "conclave_lock_delays",
        "Number of active Consul lock-delays.",
        consul.delays().entries().len(),
    );
    gauge(
        "conclave_services",
        "Number of distinct Consul service names.",
        consul.services().by_name().len(),
    );
    gauge(
        "conclave_watchers",
        "Number of blocking queries that are waiting for a change.",
        api.hub.waiters(),
    );
    let help = "Raft index of the last change to a Consul key.";
    samples.gauge("conclave_kv_index", help, &[], consul.kv().index() as f64);
    consul::raft_summaries(samples, &api.consensus);
}
