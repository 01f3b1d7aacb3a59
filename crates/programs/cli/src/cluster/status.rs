//! `conclave cluster status` and `conclave cluster nodes`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use conclave_config::NodeConfig;
use conclave_net::HttpsClient;
use conclave_status::details::{BackupDetails, FilesDetails};
use conclave_status::{
    ClusterStatus, DrillResult, Health, NodeReport, NodeStatus, RunningDrill, UpgradeStatus, VirtualIpStatus,
};
use conclave_types::TargetRole;
use conclave_types::format_size;
use http_body_util::Full;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::{NodeArgs, identity};

const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn nodes(node: &NodeArgs) -> Result<()> {
    let (_, admin) = node.connect()?;
    let inspection = admin.inspect().await?;
    let voters = inspection.voters.as_deref().unwrap_or_default();
    let mut lines = vec![format!(
        "{:<4} {:<16} {:<16} {:<6} {:<10} {:<9} {}",
        "ID", "NAME", "ADDRESS", "ALIVE", "RAFT", "DATABASE", "JOINED"
    )];
    let mut items = Vec::new();
    for record in &inspection.nodes {
        let raft = match record.id {
            id if inspection.leader == Some(id) => "leader",
            id if voters.contains(&id) => "follower",
            _ => "learner",
        };
        let database = match &inspection.database.replication_config {
            Some(replication) if replication.primary == record.id => "primary",
            Some(replication) if replication.quorum_members.contains(&record.id) => "standby",
            _ => "-",
        };
        // A node that is down is still a member, but it has neither role.
        let [raft_text, database_text] = if record.alive { [raft, database] } else { ["down"; 2] };
        lines.push(format!(
            "{:<4} {:<16} {:<16} {:<6} {raft_text:<10} {database_text:<9} {}",
            record.id.0,
            record.name,
            record.address,
            if record.alive { "yes" } else { "no" },
            record.joined_at.strftime("%Y-%m-%d %H:%M:%S UTC")
        ));
        items.push(json!({
            "id": record.id,
            "name": record.name,
            "address": record.address,
            "ports": record.ports,
            "alive": record.alive,
            "down_since": record.down_since,
            "joined_at": record.joined_at,
            "raft": raft,
            "database": database,
        }));
    }
    node.print_result(&json!({"nodes": items}), &lines.join("\n"));
    Ok(())
}

/// Fetches the cluster's health as this node sees it.
pub(crate) async fn fetch_status(config: &NodeConfig) -> Result<ClusterStatus> {
    fetch_from_status_api(config, "/v1/cluster/status").await
}

pub(crate) async fn fetch_from_status_api<T: DeserializeOwned>(config: &NodeConfig, path: &str) -> Result<T> {
    let identity = identity(config)?;
    let client = HttpsClient::trusting(&identity.ca_bundle)?;
    let url = format!(
        "https://{}{path}",
        conclave_net::host_port(&config.node.address, config.ports.status)
    );
    let authorization = identity.member_keys.authorization(conclave_status_api::TOKEN_PURPOSE);
    let head = http::Request::get(&url).header(http::header::AUTHORIZATION, authorization);
    let request = head.body(Full::new(Bytes::new()))?;
    let response = client
        .send(request, STATUS_TIMEOUT)
        .await
        .context("this node is not responding; is it running?")?;
    if response.status != 200 {
        bail!("{url} responded with {}", response.status);
    }
    Ok(serde_json::from_slice(&response.body)?)
}

pub(super) async fn status(node: &NodeArgs) -> Result<ExitCode> {
    let status = fetch_status(&node.load()?).await?;
    node.print_result(&json!(status), &format_status(&status));
    Ok(if status.status == Health::Unavailable {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}

/// Summarizes how many resource files a node is still missing.
fn backlog(files: &FilesDetails) -> String {
    match (files.missing, files.missing_chunks) {
        (0, 0) => "in sync".to_owned(),
        (0, chunks) => format!("needs {chunks} chunks"),
        (paths, _) => format!("needs {paths} files"),
    }
}

/// Describes the newest backup. Only the primary's node reports it.
fn newest_backup(backup: &BackupDetails) -> Option<String> {
    let id = backup.id.as_ref()?;
    let minutes = backup.age_seconds? / 60;
    Some(format!(
        "the newest backup is {id}, created {} h {} min ago",
        minutes / 60,
        minutes % 60
    ))
}

/// Returns a line for each backup target, if there are two.
fn describe_backup_targets(status: &ClusterStatus) -> Vec<String> {
    if status.reports().all(|report| report.second_archive().is_none()) {
        return Vec::new();
    }
    let describe = |role: TargetRole| {
        let archives = || status.reports().filter_map(move |report| report.archive_of(role));
        let name = role.pick("first", "second");
        let point = archives().filter_map(|archive| archive.recovery_point).max();
        let newest = archives().filter_map(|archive| archive.backup.created_at).max();
        match point.zip(newest) {
            Some((point, newest)) => format!("  the {name} target reaches {point}, with a backup from {newest:.0}"),
            None => format!("  the {name} target has no recovery point yet"),
        }
    };
    TargetRole::ALL.map(describe).into()
}

fn kept_wal(report: &NodeReport) -> Option<String> {
    let directory = report.managed_postgres()?.uncertain_wal.as_ref()?;
    Some(format!(
        "{} keeps the WAL that it discarded after a late return in postgres/{directory}",
        report.name
    ))
}

fn format_node(status: &ClusterStatus, node: &NodeStatus) -> String {
    let cell = |read: fn(&NodeReport) -> Option<String>| node.report.as_ref().and_then(read).unwrap_or("?".into());
    let lag = status
        .lag_of(&node.name)
        .map(|lag| format!("{:.0} kB", lag.bytes as f64 / 1024.0));
    format!(
        "{:<10} {:<16} {:<12} {:<10} {:<10} {:<14} {:<14} {:<10} {:<8} {}",
        node.name,
        node.address,
        node.status.as_str(),
        cell(|report| Some(report.raft()?.role.as_str().into())),
        cell(|report| Some(report.postgres()?.role_name().into())),
        cell(|report| report.files().map(backlog)),
        lag.as_deref().unwrap_or("-"),
        cell(|report| Some(format_size(report.disk()?.free_bytes))),
        cell(|report| Some(report.version.clone())),
        cell(|report| Some(report.certificate()?.until.to_string())),
    )
}

/// Describes the newer versions of servers that a node has installed but does not use.
fn newer_versions(report: &NodeReport) -> impl Iterator<Item = String> {
    let describe = |server: &str, version: String, remedy: &str| {
        format!(
            "{} has the newer {server} {version} installed: use {remedy} to switch to it",
            report.name
        )
    };
    let postgres = report.managed_postgres().and_then(|server| server.newer_version);
    let rabbitmq = report
        .broker()
        .and_then(|details| details.enabled()?.broker.newer_version.clone());
    let postgres = postgres.map(|version| describe("PostgreSQL", version.to_string(), "`conclave database upgrade`"));
    postgres
        .into_iter()
        .chain(rabbitmq.map(|version| describe("RabbitMQ", version, "rabbitmq_dir")))
}

/// Describes what the servers of a node have given up.
fn lost_server_data(report: &NodeReport) -> Vec<String> {
    let servers = report.parts.servers.as_ref().and_then(|part| part.details.as_ref());
    let mut lines = Vec::new();
    for (server, data) in [("rabbitmq", "the queues of RabbitMQ"), ("influxdb", "stored metrics")] {
        if let Some(time) = servers.and_then(|servers| servers.get(server)?.data_lost_at) {
            let node = &report.name;
            lines.push(format!(
                "{node} gave up {data} at {time:.0}, because files were damaged"
            ));
        }
    }
    lines
}

/// Formats the status with one line per node, followed by the problems.
fn format_status(status: &ClusterStatus) -> String {
    let mut lines = vec![format!(
        "cluster {}: {} (leader {}, as seen by {})",
        status.cluster_id,
        status.status.as_str(),
        status.leader.as_ref().map_or("unknown", |leader| &leader.name),
        status.answered_by
    )];
    lines.extend(status.drill.as_ref().map(RunningDrill::describe));
    for (name, origin) in &status.stopped_nodes {
        lines.extend(origin.describe().map(|origin| format!("{name} was stopped ({origin})")));
    }
    lines.push(format!(
        "{:<10} {:<16} {:<12} {:<10} {:<10} {:<14} {:<14} {:<10} {:<8} {}",
        "NODE", "ADDRESS", "STATUS", "RAFT", "POSTGRES", "FILES", "LAG", "FREE DISK", "VERSION", "CERTIFICATE UNTIL"
    ));
    lines.extend(status.nodes.iter().map(|node| format_node(status, node)));
    lines.extend(status.virtual_ip.as_ref().map(VirtualIpStatus::describe));
    lines.extend(status.upgrade.as_ref().map(UpgradeStatus::describe));
    lines.extend(status.reports().flat_map(newer_versions));
    lines.extend(status.reports().flat_map(lost_server_data));
    lines.extend(status.reports().filter_map(kept_wal));
    lines.push(format!(
        "nodes that can fail without stopping writes: {}",
        status.failure_tolerance
    ));
    lines.extend(
        status
            .reports()
            .filter_map(|report| newest_backup(&report.archive()?.backup)),
    );
    lines.extend(
        status
            .recovery_point
            .map(|point| format!("the backups can be restored up to {point}")),
    );
    lines.extend(describe_backup_targets(status));
    if !status.last_drills.is_empty() {
        let results: Vec<String> = status.last_drills.iter().map(DrillResult::describe).collect();
        lines.push(format!("last drills: {}", results.join(", ")));
    }
    for report in status.reports() {
        let reasons = report
            .executor()
            .into_iter()
            .flat_map(|work| work.missing_protections.values());
        lines.extend(reasons.map(|reason| format!("note: on {}, {reason}", report.name)));
    }
    for cause in &status.causes {
        lines.push(format!("! {}: {}", cause.what, cause.why));
        if !cause.remedy.is_empty() {
            lines.push(format!("  [{}] {}", cause.code.as_str(), cause.remedy));
        }
    }
    lines.join("\n")
}
