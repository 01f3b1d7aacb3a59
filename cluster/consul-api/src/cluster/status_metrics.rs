//! The Prometheus metrics that are derived from the cluster status. The shipped alert rules use these.

use std::collections::{BTreeMap, HashMap};

use nix::time::ClockId;
use prometheus::{CounterVec, GaugeVec, Opts, Registry, Result, TextEncoder};
use serde::Deserialize;

use super::report::{ArchiveDetails, PostgresDetails, RaftDetails};
use super::{CauseCode, ClusterStatus, Health, NodeReport};

#[derive(Default, Deserialize)]
struct DiskDetails {
    free_bytes: Option<f64>,
    total_bytes: Option<f64>,
}

#[derive(Default, Deserialize)]
struct CertificateDetails {
    until: Option<jiff::Timestamp>,
}

#[derive(Default, Deserialize)]
struct FilesDetails {
    missing: Option<f64>,
}

#[derive(Deserialize)]
struct RequestDetails {
    count: f64,
    seconds: f64,
}

/// The metrics of one scrape.
#[derive(Default)]
struct Scrape(Registry);

impl Scrape {
    fn gauges(&self, name: &str, help: &str, labels: &[&str]) -> Result<GaugeVec> {
        let gauges = GaugeVec::new(Opts::new(name, help), labels)?;
        self.0.register(Box::new(gauges.clone())).map(|()| gauges)
    }

    fn counters(&self, name: &str, help: &str, labels: &[&str]) -> Result<CounterVec> {
        let counters = CounterVec::new(Opts::new(name, help), labels)?;
        self.0.register(Box::new(counters.clone())).map(|()| counters)
    }

    /// Adds a gauge without labels, unless its value is unknown.
    fn gauge(&self, name: &str, help: &str, value: Option<f64>) -> Result<()> {
        let Some(value) = value else { return Ok(()) };
        self.gauges(name, help, &[])?
            .with(&HashMap::<&str, &str>::new())
            .set(value);
        Ok(())
    }

    fn counter(&self, name: &str, help: &str, value: f64) -> Result<()> {
        self.counters(name, help, &[])?
            .with(&HashMap::<&str, &str>::new())
            .inc_by(value);
        Ok(())
    }
}

/// Returns the metrics in the Prometheus text format.
pub(super) fn encode(status: &ClusterStatus) -> Result<String> {
    let scrape = Scrape::default();
    add_cluster_metrics(&scrape, status)?;
    if let Some(report) = status.own_report() {
        add_node_metrics(&scrape, report)?;
    }
    TextEncoder::new().encode_to_string(&scrape.0.gather())
}

fn add_cluster_metrics(scrape: &Scrape, status: &ClusterStatus) -> Result<()> {
    let help = "1 for the cluster's status as this node sees it, and 0 for the other values.";
    let statuses = scrape.gauges("conclave_cluster_status", help, &["status"])?;
    for (health, name) in [
        (Health::Healthy, "healthy"),
        (Health::Degraded, "degraded"),
        (Health::Unavailable, "unavailable"),
    ] {
        statuses
            .with_label_values(&[name])
            .set(f64::from(status.status == health));
    }
    let help = "Number of causes in the cluster's status, by code.";
    let causes = scrape.gauges("conclave_cluster_causes", help, &["code", "severity"])?;
    for code in CauseCode::ALL {
        let count = status.causes.iter().filter(|cause| cause.code == *code).count();
        causes
            .with_label_values(&[code.as_str(), code.severity().as_str()])
            .set(count as f64);
    }
    let help = "Number of nodes that can still fail without stopping writes.";
    scrape.gauge(
        "conclave_cluster_failure_tolerance_nodes",
        help,
        Some(status.failure_tolerance as f64),
    )?;
    scrape.gauge(
        "conclave_node_ready",
        "1 if `/health/ready` responds with 200.",
        Some(status.is_node_ready().into()),
    )
}

fn add_node_metrics(scrape: &Scrape, report: &NodeReport) -> Result<()> {
    let build = scrape.gauges(
        "conclave_build_info",
        "Always 1. The labels give the manager's version and node name.",
        &["version", "node"],
    )?;
    build.with_label_values(&[&report.version, &report.name]).set(1.0);
    let unix_time = |time: Option<jiff::Timestamp>| time.map(|time| time.as_second() as f64);
    scrape.gauge(
        "process_start_time_seconds",
        "Unix time at which the manager started.",
        unix_time(report.started_at),
    )?;
    if let Ok(cpu_time) = ClockId::CLOCK_PROCESS_CPUTIME_ID.now() {
        let seconds = std::time::Duration::from(cpu_time).as_secs_f64();
        scrape.counter("process_cpu_seconds_total", "CPU time of the manager.", seconds)?;
    }
    let leader_changes = report.details::<RaftDetails>("raft").leader_changes as f64;
    scrape.counter(
        "conclave_raft_leader_changes_total",
        "Number of leader changes that this node has seen.",
        leader_changes,
    )?;

    let help = "WAL that a standby has not flushed. The primary's node reports it.";
    let lag_bytes = scrape.gauges("conclave_replication_lag_bytes", help, &["standby"])?;
    let help = "Delay until a standby has replayed a commit. The primary's node reports it.";
    let lag_seconds = scrape.gauges("conclave_replication_lag_seconds", help, &["standby"])?;
    for (standby, lag) in report.details::<PostgresDetails>("postgres").lag {
        lag_bytes.with_label_values(&[&standby]).set(lag.bytes);
        lag_seconds.with_label_values(&[&standby]).set(lag.seconds);
    }
    let backup_age = report.details::<ArchiveDetails>("archive").backup.age_seconds;
    scrape.gauge(
        "conclave_backup_age_seconds",
        "Age of the newest backup. The primary's node reports it.",
        backup_age,
    )?;

    let disk: DiskDetails = report.details("disk");
    scrape.gauge(
        "conclave_disk_free_bytes",
        "Free space on the disk of `data_dir`.",
        disk.free_bytes,
    )?;
    scrape.gauge(
        "conclave_disk_size_bytes",
        "Size of the disk of `data_dir`.",
        disk.total_bytes,
    )?;
    let expiry = unix_time(report.details::<CertificateDetails>("certificate").until);
    scrape.gauge(
        "conclave_certificate_expiry_timestamp_seconds",
        "Unix time at which the node's certificate expires.",
        expiry,
    )?;
    let missing = report.details::<FilesDetails>("files").missing;
    scrape.gauge(
        "conclave_files_missing",
        "Number of replicated files that this node does not have yet.",
        missing,
    )?;

    let help = "REST requests, by outcome: `served`, `refused` (4xx) or `failed` (5xx).";
    let requests = scrape.counters("conclave_http_requests_total", help, &["outcome"])?;
    let durations = scrape.counters(
        "conclave_http_request_seconds_total",
        "Time spent on REST requests, by outcome.",
        &["outcome"],
    )?;
    for (outcome, details) in report.details::<BTreeMap<String, RequestDetails>>("requests") {
        requests.with_label_values(&[&outcome]).inc_by(details.count);
        durations.with_label_values(&[&outcome]).inc_by(details.seconds);
    }
    Ok(())
}
