//! Metrics under the names that Consul dashboards use (docs/reference/status-api.md#consul-metrics).

use std::sync::atomic::Ordering;

use conclave_consensus::{Consensus, DurationStats, Role};
use conclave_telemetry::metrics::{Samples, encode, resident_bytes, sample_memory};
use serde_json::{Value, json};

use super::Metrics;
use crate::Autopilot;

/// Metric values under Consul's names. Durations are in milliseconds.
struct ConsulMetrics<'a> {
    gauges: Vec<(&'static str, f64)>,
    counters: Vec<(&'static str, u64)>,
    timings: [(&'static str, &'a DurationStats); 8],
}

impl Metrics {
    fn consul_metrics<'a>(
        &'a self,
        consensus: &'a Consensus,
        sessions: usize,
        autopilot: &Autopilot,
    ) -> ConsulMetrics<'a> {
        let facts = consensus.raft_status();
        let flag = |on: bool| f64::from(u8::from(on));
        let contact_ages = facts.members.values().filter_map(|member| member.since_last_ack);
        let last_contact_ms = contact_ages.max().unwrap_or_default().as_secs_f64() * 1000.0;
        let tasks = tokio::runtime::Handle::try_current().map_or(0, |handle| handle.metrics().num_alive_tasks());
        let committed = facts.committed.max(facts.applied).unwrap_or(0);
        let gauges = vec![
            ("consul_raft_leader_lastContact", last_contact_ms),
            ("consul_raft_commitIndex", committed as f64),
            ("consul_raft_appliedIndex", facts.applied.unwrap_or(0) as f64),
            ("consul_session_ttl_active", sessions as f64),
            ("consul_autopilot_healthy", flag(autopilot.is_healthy)),
            ("consul_autopilot_failure_tolerance", autopilot.failure_tolerance as f64),
            ("consul_raft_state_leader", flag(facts.role == Role::Leader)),
            ("consul_raft_state_candidate", flag(facts.role == Role::Candidate)),
            ("consul_runtime_alloc_bytes", resident_bytes().unwrap_or(0) as f64),
            // Tokio tasks are the equivalent of goroutines.
            ("consul_runtime_num_goroutines", tasks as f64),
            ("consul_server_isLeader", flag(facts.role == Role::Leader)),
        ];
        let counters = vec![
            ("consul_raft_apply", self.all.count()),
            ("consul_client_rpc", self.requests.get()),
            ("consul_rpc_request", self.requests.get()),
            ("consul_rpc_query", self.queries.load(Ordering::Relaxed)),
        ];
        let [dispatch, apply, append, heartbeat] = raft_steps(consensus);
        let timings = [
            ("consul_raft_commitTime", &self.all),
            dispatch,
            apply,
            append,
            heartbeat,
            ("consul_kvs_apply", &self.keys),
            ("consul_txn_apply", &self.transactions),
            ("consul_session_apply", &self.sessions),
        ];
        ConsulMetrics {
            gauges,
            counters,
            timings,
        }
    }

    pub(crate) fn consul_text(
        &self,
        consensus: &Consensus,
        sessions: usize,
        autopilot: &Autopilot,
    ) -> prometheus::Result<String> {
        let ConsulMetrics {
            gauges,
            counters,
            timings,
        } = self.consul_metrics(consensus, sessions, autopilot);
        let mut samples = Samples::default();
        for (name, value) in gauges {
            samples.gauge(name, name, &[], value);
        }
        for (name, value) in counters {
            samples.counter(name, name, &[], value as f64);
        }
        for (name, timings) in timings {
            samples.summary(name, name, millis(timings), timings.count());
        }
        sample_memory(&mut samples);
        encode(&[samples.into_families(), self.registered_families()].concat())
    }

    pub(crate) fn consul_json(&self, consensus: &Consensus, sessions: usize, autopilot: &Autopilot) -> Value {
        let ConsulMetrics {
            gauges,
            counters,
            timings,
        } = self.consul_metrics(consensus, sessions, autopilot);
        // In the JSON format, Consul's names contain dots.
        let dotted = |name: &str| name.replace('_', ".");
        let gauges: Vec<_> = gauges
            .iter()
            .map(|(name, value)| json!({"Name": dotted(name), "Value": value, "Labels": {}}))
            .collect();
        let counters: Vec<_> = counters
            .iter()
            .map(|(name, count)| {
                json!({
                    "Name": dotted(name), "Count": count, "Rate": 0, "Sum": count, "Min": 1, "Max": 1, "Mean": 1,
                    "Stddev": 0, "Labels": {},
                })
            })
            .collect();
        let samples: Vec<_> = timings
            .iter()
            .map(|(name, timings)| {
                let count = timings.count();
                let millis = millis(timings);
                let mean = if count > 0 { millis / count as f64 } else { 0.0 };
                json!({
                    "Name": dotted(name), "Count": count, "Rate": 0, "Sum": millis, "Min": 0, "Max": mean, "Mean": mean,
                    "Stddev": 0, "Labels": {},
                })
            })
            .collect();
        let now = conclave_runtime::clock::now()
            .strftime("%Y-%m-%d %H:%M:%S +0000 UTC")
            .to_string();
        json!({"Timestamp": now, "Gauges": gauges, "Points": [], "Counters": counters, "Samples": samples})
    }
}

/// Returns the timings of the Raft steps under Consul's names.
fn raft_steps(consensus: &Consensus) -> [(&'static str, &DurationStats); 4] {
    let steps = consensus.timings();
    [
        ("consul_raft_leader_dispatchLog", &steps.dispatch),
        ("consul_raft_fsm_apply", &steps.apply),
        ("consul_raft_replication_appendEntries_rpc", &steps.append),
        ("consul_raft_replication_heartbeat", &steps.heartbeat),
    ]
}

/// Writes the timings of the Raft steps as Prometheus summaries.
pub(super) fn raft_summaries(samples: &mut Samples, consensus: &Consensus) {
    for (name, timings) in raft_steps(consensus) {
        samples.summary(name, name, millis(timings), timings.count());
    }
}

fn millis(timings: &DurationStats) -> f64 {
    1000.0 * timings.total().as_secs_f64()
}
