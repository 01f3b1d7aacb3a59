//! The metrics that are derived from the cluster status. The shipped alert rules use these.

use conclave_status::{CauseCode, ClusterStatus, Health, NodeReport};
use conclave_telemetry::metrics::Samples;
use jiff::Timestamp;
use serde_json::Value;

use super::backups::sample_backups;

/// Adds the metrics of the cluster's status, and of the responding node's report in it.
pub fn sample_status(samples: &mut Samples, status: &ClusterStatus, is_ready: bool) {
    for health in Health::ALL {
        let help = "1 for the cluster's status as this node sees it, and 0 for the other values.";
        samples.flag(
            "conclave_cluster_status",
            help,
            &[("status", health.as_str())],
            status.status == health,
        );
    }
    sample_causes(samples, status);
    let help = "1 while a drill is running.";
    samples.flag("conclave_drill_running", help, &[], status.drill.is_some());
    let help = "Number of nodes that can still fail without stopping writes.";
    samples.gauge(
        "conclave_cluster_failure_tolerance_nodes",
        help,
        &[],
        status.failure_tolerance as f64,
    );
    samples.flag(
        "conclave_node_ready",
        "1 if `/health/ready` responds with 200.",
        &[],
        is_ready,
    );
    if let Some(lag) = own_lag_bytes(status) {
        let help = "WAL that this node's PostgreSQL has not received yet.";
        samples.gauge("conclave_postgres_lag_bytes", help, &[], lag as f64);
    }
    if let Some(report) = status.own_report() {
        sample_node(samples, report);
        sample_space(samples, report);
        sample_links(samples, report);
        sample_backups(samples, status, report);
        sample_components(samples, report);
        sample_tasks(samples, report);
    }
}

fn sample_causes(samples: &mut Samples, status: &ClusterStatus) {
    let roots = status.root_causes();
    for code in CauseCode::ALL {
        let labels = [("code", code.as_str()), ("severity", code.severity().as_str())];
        let count = status.causes.iter().filter(|cause| cause.code == *code).count();
        let help = "Number of causes in the cluster's status, by code.";
        samples.gauge("conclave_cluster_causes", help, &labels, count as f64);
        let root_count = roots.iter().filter(|root| root.cause.code == *code).count();
        let help = "Number of those causes that do not follow from another one.";
        samples.gauge("conclave_cluster_root_causes", help, &labels, root_count as f64);
    }
    // A node without a quorum cannot tell whether the others have failed.
    for node in status.nodes.iter().filter(|_| !status.minority) {
        let help = "1 for each `node` that does not respond to this one. It is absent without a quorum.";
        samples.flag(
            "conclave_node_down",
            help,
            &[("node", &node.name)],
            node.report.is_none(),
        );
    }
}

/// Returns how many bytes this node's PostgreSQL is behind the primary, or `None` if either position is unknown.
fn own_lag_bytes(status: &ClusterStatus) -> Option<u64> {
    let position = |report: &NodeReport| Some(report.managed_postgres()?.observation.lsn.0);
    let primary = position(status.primary()?.report.as_ref()?)?;
    Some(primary.saturating_sub(position(status.own_report()?)?))
}

pub(super) fn unix_time(time: Timestamp) -> f64 {
    time.as_second() as f64
}

fn sample_node(samples: &mut Samples, report: &NodeReport) {
    let help = "Always 1. The labels give the manager's version and node name.";
    samples.flag(
        "conclave_build_info",
        help,
        &[("node", &report.name), ("version", &report.version)],
        true,
    );
    samples.flag(
        "conclave_ready",
        "1 if this node accepts write requests.",
        &[],
        report.ready,
    );
    let leader_changes = report.raft().map_or(0, |raft| raft.leader_changes);
    let help = "Number of leader changes that this node has seen.";
    samples.counter("conclave_raft_leader_changes_total", help, &[], leader_changes as f64);
    for (standby, lag) in report.managed_postgres().into_iter().flat_map(|server| &server.lag) {
        let labels = [("standby", standby.as_str())];
        let help = "WAL that a standby has not flushed. The primary's node reports it.";
        samples.gauge("conclave_replication_lag_bytes", help, &labels, lag.bytes as f64);
        let help = "Delay until a standby has replayed a commit. The primary's node reports it.";
        samples.gauge("conclave_replication_lag_seconds", help, &labels, lag.seconds);
    }

    let mut if_known = |name, help, value: Option<f64>| {
        if let Some(value) = value {
            samples.gauge(name, help, &[], value);
        }
    };
    let started_at = report.started_at.map(unix_time);
    if_known(
        "process_start_time_seconds",
        "Unix time at which the manager started.",
        started_at,
    );
    let free = report.disk().map(|disk| disk.free_bytes as f64);
    if_known(
        "conclave_disk_free_bytes",
        "Free space on the disk of `data_dir`.",
        free,
    );
    let size = report.disk().map(|disk| disk.total_bytes as f64);
    if_known("conclave_disk_size_bytes", "Size of the disk of `data_dir`.", size);
    let free_inodes = report.disk().and_then(|disk| disk.free_inodes);
    let help = "Free inodes on the disk of `data_dir`, if their number is limited.";
    if_known("conclave_disk_free_inodes", help, free_inodes.map(|count| count as f64));
    let expiry = report.certificate().map(|certificate| unix_time(certificate.until));
    let help = "Unix time at which the node's certificate expires.";
    if_known("conclave_certificate_expiry_timestamp_seconds", help, expiry);
    let providers = report.secrets().map(|secrets| secrets.unavailable_providers as f64);
    let help = "Number of the tenants' secrets providers that this node cannot read.";
    if_known("conclave_secrets_providers_unavailable", help, providers);
    let stuck = report.store().map(|store| store.stuck_executions.len() as f64);
    let help = "Number of executions without progress for `workflows.stuck_after`, up to 10.";
    if_known("conclave_executions_stuck", help, stuck);
    let missing = report.files().map(|files| files.missing as f64);
    if_known(
        "conclave_files_missing",
        "Number of replicated files that this node does not have yet.",
        missing,
    );
}

fn sample_space(samples: &mut Samples, report: &NodeReport) {
    for usage in report.disk().into_iter().flat_map(|disk| &disk.uses) {
        let labels = [("category", usage.category.as_str())];
        let help = "Space on the disk of `data_dir`, by the kind of data that uses it.";
        samples.gauge("conclave_disk_used_bytes", help, &labels, usage.used_bytes as f64);
        let help = "The part of the used space that the node can release.";
        samples.gauge(
            "conclave_disk_freeable_bytes",
            help,
            &labels,
            usage.freeable_bytes as f64,
        );
    }
}

fn sample_links(samples: &mut Samples, report: &NodeReport) {
    for (peer, link) in report.links().into_iter().flatten() {
        let labels = [("peer", peer.as_str())];
        if let Some(percent) = link.loss_percent {
            let help = "Share of a peer's heartbeats that were lost in about the last minute.";
            samples.gauge("conclave_peer_packet_loss_ratio", help, &labels, percent as f64 / 100.0);
        }
        let failures = link.recent_crashes + link.recent_disconnections;
        let help = "Number of unplanned restarts and disconnections of a peer in the last ten minutes.";
        samples.gauge("conclave_peer_recent_failures", help, &labels, failures as f64);
    }
}

fn sample_components(samples: &mut Samples, report: &NodeReport) {
    let components = serde_json::json!(report.parts);
    for (name, health) in report.parts.health() {
        let labels = [("part", name)];
        samples.flag(
            "conclave_part_healthy",
            "1 if the component is healthy.",
            &labels,
            health.healthy,
        );
        let help = "Unix time at which the component's health last changed.";
        samples.gauge("conclave_part_since_seconds", help, &labels, unix_time(health.since));
        if let Some(last_success) = health.last_success {
            let help = "Unix time at which the component last showed that it works.";
            samples.gauge(
                "conclave_part_last_success_timestamp_seconds",
                help,
                &labels,
                unix_time(last_success),
            );
        }
        sample_details(samples, name, "", &components[name]["details"]);
    }
}

/// Adds every number in a component's details. Nested names are joined with a dot, and timestamps become Unix times.
fn sample_details(samples: &mut Samples, component: &str, prefix: &str, details: &Value) {
    for (field, value) in details.as_object().into_iter().flatten() {
        let detail = format!("{prefix}{field}");
        let mut labels = vec![("part", component), ("detail", detail.as_str())];
        let number = match value {
            Value::Number(number) => number.as_f64(),
            Value::Bool(flag) => Some(f64::from(*flag)),
            Value::String(role) if detail == "role" => {
                labels.push(("value", role));
                Some(1.0)
            }
            Value::String(text) => text.parse().ok().map(unix_time),
            Value::Object(_) => {
                sample_details(samples, component, &format!("{detail}."), value);
                None
            }
            Value::Null | Value::Array(_) => None,
        };
        if let Some(number) = number {
            let help = "Numeric details of a component, as in the status API.";
            samples.gauge("conclave_part_detail", help, &labels, number);
        }
    }
}

fn sample_tasks(samples: &mut Samples, report: &NodeReport) {
    for task in report.tasks().into_iter().flat_map(|details| &details.tasks) {
        let help = "1 if a background task has not succeeded for too long.";
        samples.flag("conclave_task_overdue", help, &[("task", &task.name)], task.overdue);
    }
}
