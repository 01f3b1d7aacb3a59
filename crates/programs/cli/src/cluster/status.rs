//! `conclave cluster status` and `conclave cluster nodes`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use conclave_config::NodeConfig;
use conclave_net::HttpsClient;
use http_body_util::Full;
use serde_json::{Value, json};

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
            "id": record.id, "name": record.name, "address": record.address, "ports": record.ports, "alive": record.alive,
            "down_since": record.down_since, "joined_at": record.joined_at, "raft": raft, "database": database,
        }));
    }
    node.print_result(&json!({"nodes": items}), &lines.join("\n"));
    Ok(())
}

/// Fetches the cluster's health as this node sees it.
pub(crate) async fn fetch_status(config: &NodeConfig) -> Result<Value> {
    let client = HttpsClient::trusting(&identity(config)?.ca_bundle)?;
    let url = format!(
        "https://{}/v1/cluster/status",
        conclave_net::host_port(&config.node.address, config.ports.status)
    );
    let request = http::Request::get(&url).body(Full::new(Bytes::new()))?;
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
    node.print_result(&status, &format_status(&status));
    Ok(if status["status"] == "unavailable" {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}

/// Summarizes how many resource files a node is still missing.
fn backlog(files: &Value) -> String {
    match (files["missing"].as_u64(), files["missing_chunks"].as_u64()) {
        (Some(0), Some(0)) => "in sync".to_owned(),
        (Some(0), Some(chunks)) => format!("needs {chunks} chunks"),
        (Some(paths), Some(_)) => format!("needs {paths} files"),
        _ => "?".to_owned(),
    }
}

/// Formats the replication lag of a standby, which the primary reports.
fn format_lag(status: &Value, standby: &Value) -> String {
    let nodes = status["nodes"].as_array().into_iter().flatten();
    let mut lags =
        nodes.map(|node| &node["report"]["parts"]["postgres"]["details"]["lag"][standby.as_str().unwrap_or_default()]);
    lags.find_map(|lag| lag["bytes"].as_f64())
        .map_or_else(|| "-".to_owned(), |bytes| format!("{:.0} kB", bytes / 1024.0))
}

/// Formats a byte count in MB or GB.
fn format_size(bytes: &Value) -> String {
    match bytes.as_u64() {
        Some(bytes) if bytes >= 10 << 30 => format!("{} GB", bytes >> 30),
        Some(bytes) => format!("{} MB", bytes >> 20),
        None => "?".to_owned(),
    }
}

/// Describes the newest backup. Only the primary's node reports it.
fn newest_backup(backup: &Value) -> Option<String> {
    let (id, minutes) = (backup["id"].as_str()?, backup["age_seconds"].as_u64()? / 60);
    Some(format!(
        "the newest backup is {id}, created {} h {} min ago",
        minutes / 60,
        minutes % 60
    ))
}

/// Formats the status with one line per node, followed by the problems.
fn format_status(status: &Value) -> String {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let mut lines = vec![format!(
        "cluster {}: {} (leader {}, as seen by {})",
        text(&status["cluster_id"]),
        text(&status["status"]),
        status["leader"]["name"].as_str().unwrap_or("unknown"),
        text(&status["answered_by"])
    )];
    lines.push(format!(
        "{:<10} {:<16} {:<12} {:<10} {:<10} {:<14} {:<14} {:<10} {}",
        "NODE", "ADDRESS", "STATUS", "RAFT", "POSTGRES", "FILES", "LAG", "FREE DISK", "CERTIFICATE UNTIL"
    ));
    for node in status["nodes"].as_array().into_iter().flatten() {
        let components = &node["report"]["parts"];
        lines.push(format!(
            "{:<10} {:<16} {:<12} {:<10} {:<10} {:<14} {:<14} {:<10} {}",
            text(&node["name"]),
            text(&node["address"]),
            text(&node["status"]),
            components["raft"]["details"]["role"].as_str().unwrap_or("?"),
            components["postgres"]["details"]["role"].as_str().unwrap_or("?"),
            backlog(&components["files"]["details"]),
            format_lag(status, &node["name"]),
            format_size(&components["disk"]["details"]["free_bytes"]),
            components["certificate"]["details"]["until"].as_str().unwrap_or("?"),
        ));
    }
    for node in status["nodes"].as_array().into_iter().flatten() {
        let components = &node["report"]["parts"];
        let servers = [
            (
                "PostgreSQL",
                &components["postgres"]["details"],
                "`conclave database upgrade`",
            ),
            ("RabbitMQ", &components["broker"]["details"]["broker"], "rabbitmq_dir"),
        ];
        for (server, details, remedy) in servers
            .into_iter()
            .filter(|(_, details, _)| !details["newer_version"].is_null())
        {
            let (name, version) = (text(&node["name"]), text(&details["newer_version"]));
            lines.push(format!(
                "{name} has the newer {server} {version} installed: use {remedy} to switch to it"
            ));
        }
    }
    if let Some(count) = status["failure_tolerance"].as_u64() {
        lines.push(format!("nodes that can fail without stopping writes: {count}"));
    }
    let nodes = status["nodes"].as_array().into_iter().flatten();
    lines.extend(nodes.filter_map(|node| newest_backup(&node["report"]["parts"]["archive"]["details"]["backup"])));
    for node in status["nodes"].as_array().into_iter().flatten() {
        let missing = node["report"]["parts"]["executor"]["details"]["missing_protections"].as_object();
        let reasons = missing.into_iter().flat_map(|missing| missing.values());
        lines.extend(reasons.map(|reason| format!("note: on {}, {}", text(&node["name"]), text(reason))));
    }
    for cause in status["causes"].as_array().into_iter().flatten() {
        lines.push(format!("! {}: {}", text(&cause["what"]), text(&cause["why"])));
        if let Some((code, remedy)) = cause["code"].as_str().zip(cause["remedy"].as_str()) {
            lines.push(format!("  [{code}] {remedy}"));
        }
    }
    lines.join("\n")
}
