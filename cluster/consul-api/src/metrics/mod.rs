//! Metrics for Prometheus and for Consul's metrics endpoint.
//!
//! Counters are atomics. Gauges are read from Raft, the cluster state and the node's report at each scrape.

mod consul;
mod page;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use conclave_cluster_state::Command;
use conclave_cluster_state::consul::ConsulCommand;
use conclave_consensus::{Consensus, DurationStats, Role};
use conclave_runtime::{RuntimeKind, SlowPolls};
use serde_json::Value;

use self::page::{MetricsPage, label};
use crate::NodeReport;

/// Upper bounds of the histogram's buckets, in milliseconds.
const BUCKETS_MS: [u64; 12] = [1, 2, 3, 5, 10, 15, 25, 50, 100, 250, 1000, 5000];

/// This node's counters since it started.
#[derive(Default)]
pub(crate) struct Metrics {
    requests: AtomicU64,
    queries: AtomicU64,
    failures: AtomicU64,
    buckets: [AtomicU64; BUCKETS_MS.len()],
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

fn load(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

impl Metrics {
    pub(crate) fn record_request(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn record_query(&self) {
        self.queries.fetch_add(1, Ordering::Relaxed);
    }

    /// Records the latency of a write, from its arrival at this node until its response.
    pub(crate) fn record_proposal(&self, kind: WriteKind, latency: Duration, succeeded: bool) {
        self.all.add(latency);
        match kind {
            WriteKind::Key => self.keys.add(latency),
            WriteKind::Transaction => self.transactions.add(latency),
            WriteKind::Session => self.sessions.add(latency),
            WriteKind::Other => {}
        }
        if !succeeded {
            self.failures.fetch_add(1, Ordering::Relaxed);
        }
        let bucket_index = BUCKETS_MS
            .iter()
            .position(|bound| latency <= Duration::from_millis(*bound));
        if let Some(bucket) = bucket_index.and_then(|index| self.buckets.get(index)) {
            bucket.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns all metrics of this node in the Prometheus text format.
    pub(crate) fn text(
        &self,
        consensus: &Consensus,
        tracked_sessions: usize,
        waiters: usize,
        report: Option<&NodeReport>,
    ) -> String {
        let mut page = MetricsPage::default();
        write_raft_metrics(&mut page, consensus);
        consul_state(&mut page, consensus, tracked_sessions, waiters);
        if let Some(report) = report {
            write_component_metrics(&mut page, report);
        }
        self.write_counters(&mut page);
        consul::raft_summaries(&mut page, consensus);
        write_process_metrics(&mut page);
        write_thread_metrics(&mut page);
        page.text
    }

    fn write_counters(&self, page: &mut MetricsPage) {
        page.kind(
            "conclave_consul_requests_total",
            "counter",
            "Requests to the Consul API.",
        );
        page.line("conclave_consul_requests_total", "", load(&self.requests));
        page.kind(
            "conclave_proposal_failures_total",
            "counter",
            "Raft writes that were rejected or timed out.",
        );
        page.line("conclave_proposal_failures_total", "", load(&self.failures));
        let name = "conclave_proposal_seconds";
        page.kind(
            name,
            "histogram",
            "Time from the arrival of a Raft write at this node until its response.",
        );
        let mut sum = 0;
        for (bound, bucket) in BUCKETS_MS.iter().zip(&self.buckets) {
            sum += load(bucket);
            let bound = *bound as f64 / 1000.0;
            page.line(&format!("{name}_bucket"), &format!("le=\"{bound}\""), sum);
        }
        page.line(&format!("{name}_bucket"), "le=\"+Inf\"", self.all.count());
        page.line(&format!("{name}_sum"), "", self.all.total().as_secs_f64());
        page.line(&format!("{name}_count"), "", self.all.count());
    }
}

fn write_raft_metrics(page: &mut MetricsPage, consensus: &Consensus) {
    let (facts, state) = (consensus.raft_status(), consensus.state().borrow().clone());
    let leadership = consensus.leadership().borrow().clone();
    let roles = [
        Role::Leader,
        Role::Follower,
        Role::Candidate,
        Role::Learner,
        Role::Stopped,
    ];
    page.kind(
        "conclave_raft_role",
        "gauge",
        "1 for the Raft role that this node has, and 0 for the other roles.",
    );
    for role in roles {
        let is_current = u8::from(role == facts.role);
        page.line("conclave_raft_role", &label("role", role.as_str()), is_current);
    }
    page.gauge("conclave_raft_term", "The current Raft term.", facts.term);
    page.gauge(
        "conclave_raft_is_leader",
        "1 if this node is the Raft leader.",
        u8::from(leadership.is_leader),
    );
    page.gauge(
        "conclave_raft_has_leader",
        "1 if this node knows of a Raft leader.",
        u8::from(leadership.leader.is_some()),
    );
    page.gauge(
        "conclave_raft_has_quorum",
        "1 if this node is connected to a majority of the cluster.",
        u8::from(leadership.has_quorum),
    );
    page.gauge(
        "conclave_raft_last_log_index",
        "Index of the last entry in the Raft log.",
        facts.last_log_index.unwrap_or(0),
    );
    page.gauge(
        "conclave_raft_commit_index",
        "Index of the last committed Raft entry.",
        facts.committed.unwrap_or(0),
    );
    page.gauge(
        "conclave_raft_applied_index",
        "Index of the last Raft entry applied to the state.",
        facts.applied.unwrap_or(0),
    );
    let snapshot = facts.snapshot.map_or(0, |(index, _)| index);
    page.gauge(
        "conclave_raft_snapshot_index",
        "Index of the last entry in the Raft snapshot.",
        snapshot,
    );
    let contact = facts
        .last_contact
        .map_or(f64::INFINITY, |contact| contact.as_secs_f64());
    page.gauge(
        "conclave_raft_last_contact_seconds",
        "Time since the last contact with the leader.",
        format_float(contact),
    );
    page.kind(
        "conclave_node_alive",
        "gauge",
        "1 if the leader considers the node alive.",
    );
    for node in state.nodes().values() {
        page.line("conclave_node_alive", &label("node", &node.name), u8::from(node.alive));
    }
    if let Some(config) = &state.database().replication_config {
        page.gauge(
            "conclave_database_epoch",
            "Epoch of the current PostgreSQL replication configuration.",
            config.epoch,
        );
        page.gauge(
            "conclave_database_timeline",
            "Timeline of the current PostgreSQL primary.",
            config.timeline,
        );
        page.kind(
            "conclave_database_primary",
            "gauge",
            "1 for the node that is the PostgreSQL primary.",
        );
        for node in state.nodes().values() {
            page.line(
                "conclave_database_primary",
                &label("node", &node.name),
                u8::from(node.id == config.primary),
            );
        }
    }
    page.gauge(
        "conclave_files_version",
        "Version of the file manifest.",
        state.files().version(),
    );
    page.gauge(
        "conclave_files_entries",
        "Number of paths in the file manifest.",
        state.files().len(),
    );
}

fn format_float(value: f64) -> String {
    if value.is_infinite() {
        "+Inf".into()
    } else {
        value.to_string()
    }
}

fn consul_state(page: &mut MetricsPage, consensus: &Consensus, tracked_sessions: usize, waiters: usize) {
    let state = consensus.state().borrow().clone();
    let consul_state = state.consul();
    page.gauge("conclave_kv_keys", "Number of Consul keys.", consul_state.kv().len());
    page.gauge(
        "conclave_kv_index",
        "Raft index of the last change to a Consul key.",
        consul_state.kv().index(),
    );
    page.gauge(
        "conclave_sessions",
        "Number of Consul sessions.",
        consul_state.sessions().entries().len(),
    );
    page.gauge(
        "conclave_sessions_measured",
        "Number of Consul sessions whose TTL this node tracks.",
        tracked_sessions,
    );
    page.gauge(
        "conclave_lock_delays",
        "Number of active Consul lock-delays.",
        consul_state.delays().entries().len(),
    );
    page.gauge(
        "conclave_services",
        "Number of distinct Consul service names.",
        consul_state.services().by_name().len(),
    );
    page.gauge(
        "conclave_watchers",
        "Number of blocking queries that are waiting for a change.",
        waiters,
    );
}

/// Writes the health of the node's components and the numeric values in their details.
fn write_component_metrics(page: &mut MetricsPage, report: &NodeReport) {
    page.gauge(
        "conclave_ready",
        "1 if this node accepts write requests.",
        u8::from(report.ready),
    );
    page.kind("conclave_part_healthy", "gauge", "1 if the component is healthy.");
    for (name, component) in &report.parts {
        page.line(
            "conclave_part_healthy",
            &label("part", name),
            u8::from(component.healthy),
        );
    }
    page.kind(
        "conclave_part_since_seconds",
        "gauge",
        "Unix time at which the component's health last changed.",
    );
    for (name, component) in &report.parts {
        page.line(
            "conclave_part_since_seconds",
            &label("part", name),
            component.since.as_second(),
        );
    }
    page.kind(
        "conclave_part_detail",
        "gauge",
        "Numeric details of a component, as in the status API.",
    );
    for (name, component) in &report.parts {
        write_details(page, name, "", &component.details);
    }
}

/// Writes a component's details. Nested names are joined with a dot, and timestamps become Unix times.
fn write_details(page: &mut MetricsPage, name: &str, prefix: &str, values: &Value) {
    for (detail, value) in values.as_object().into_iter().flatten() {
        let detail = format!("{prefix}{detail}");
        let labels = format!("{},{}", label("part", name), label("detail", &detail));
        match value {
            Value::Number(number) => page.line("conclave_part_detail", &labels, number),
            Value::Bool(flag) => page.line("conclave_part_detail", &labels, u8::from(*flag)),
            Value::String(text) if detail == "role" => {
                let labels = format!("{labels},{}", label("value", text));
                page.line("conclave_part_detail", &labels, 1);
            }
            Value::String(text) => {
                if let Ok(time) = text.parse::<jiff::Timestamp>() {
                    page.line("conclave_part_detail", &labels, time.as_second());
                }
            }
            Value::Object(_) => write_details(page, name, &format!("{detail}."), value),
            _ => {}
        }
    }
}

fn write_process_metrics(page: &mut MetricsPage) {
    if let Some(bytes) = resident_bytes() {
        page.gauge(
            "process_resident_memory_bytes",
            "Resident memory of the manager.",
            bytes,
        );
    }
}

fn write_thread_metrics(page: &mut MetricsPage) {
    let name = "conclave_threads_held_total";
    let text = "Number of times that a task blocked a worker thread for more than 20 ms.";
    page.kind(name, "counter", text);
    for runtime in RuntimeKind::ALL {
        page.line(
            name,
            &label("threads", runtime.name()),
            SlowPolls::for_runtime(runtime).blocked(),
        );
    }
    let name = "conclave_threads_starved_total";
    let text = "Number of times that a task took more than 20 ms because its thread waited for a CPU.";
    page.kind(name, "counter", text);
    for runtime in RuntimeKind::ALL {
        page.line(
            name,
            &label("threads", runtime.name()),
            SlowPolls::for_runtime(runtime).starved(),
        );
    }
}

/// Returns the resident memory of this process, from the second field of `statm`, which counts 4 KiB pages.
fn resident_bytes() -> Option<u64> {
    let statm = std::fs::read_to_string("/proc/self/statm").ok()?;
    let pages: u64 = statm.split_whitespace().nth(1)?.parse().ok()?;
    Some(pages * 4096)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_counts_each_write_once() {
        let metrics = Metrics::default();
        for millis in [0, 2, 4, 80, 9000] {
            metrics.record_proposal(WriteKind::Key, Duration::from_millis(millis), millis < 1000);
        }
        let mut page = MetricsPage::default();
        metrics.write_counters(&mut page);
        for line in [
            "conclave_proposal_seconds_bucket{le=\"0.002\"} 2",
            "conclave_proposal_seconds_bucket{le=\"0.005\"} 3",
            "conclave_proposal_seconds_bucket{le=\"5\"} 4",
            "conclave_proposal_seconds_bucket{le=\"+Inf\"} 5",
            "conclave_proposal_failures_total 1",
        ] {
            assert!(
                page.text.lines().any(|actual| actual == line),
                "{line} is not in\n{}",
                page.text
            );
        }
        assert_eq!(label("node", "a\"b\\"), r#"node="a\"b\\""#);
    }
}
