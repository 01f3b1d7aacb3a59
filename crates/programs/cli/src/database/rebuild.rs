//! `conclave database rebuild`: replaces a node's copy of the database.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use conclave_cluster_state::NodeId;
use conclave_cluster_state::settings::DATABASE_REBUILD;
use conclave_status::details::ChecksumDetails;
use conclave_status::{ClusterStatus, Component, NodeStatus};
use serde_json::json;
use uuid::Uuid;

use crate::cluster::{NodeArgs, fetch_status};
use crate::state_copy::fetch_state;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How long the rebuild may be impossible before the command stops waiting. A switchover is part of it.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn run(node: &NodeArgs, name: &str) -> Result<()> {
    let (config, admin) = node.connect()?;
    if config.external_database.is_some() {
        bail!("this cluster uses an external database: repair it with its own tools");
    }
    let started = Instant::now();
    let status = fetch_status(&config).await?;
    let id = check(&status, name)
        .with_context(|| format!("cannot rebuild {name}"))?
        .id;
    let is_primary = status.primary().is_some_and(|primary| primary.id == id);
    ensure!(
        !is_primary || admin.inspect().await?.successor(id).is_some(),
        "cannot rebuild {name}: it is the primary, and no other node may take over"
    );
    if pauses_writes(&status, id) {
        eprintln!("warning: writes need both nodes, so they wait until {name} has copied the database");
    }
    let earlier_failure = checksums(&status, name).and_then(|checksums| checksums.rebuild_failure.clone());
    let request = Uuid::new_v4().to_string();
    admin.propose(DATABASE_REBUILD.of(id).put(&request)).await?;
    if !node.is_json() {
        eprintln!("rebuilding the database of {name}; this continues if the command is interrupted …");
    }
    let mut last_possible = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let progress = fetch_status(&config).await.and_then(|status| {
            let is_copied = checksums(&status, name).is_some_and(|now| now.rebuilt.as_ref() == Some(&request));
            let failure = checksums(&status, name).and_then(|now| now.rebuild_failure.clone());
            if failure.is_none() {
                check(&status, name)?;
            }
            let is_healthy = Component::is_healthy(status.report(name).and_then(|node| node.parts.postgres.as_ref()));
            Ok((is_copied && is_healthy, failure))
        });
        match progress {
            Ok((true, _)) => break,
            Ok((false, Some(error)))
                if earlier_failure.as_ref() != Some(&error) || started.elapsed() > BLOCKED_TIMEOUT * 2 =>
            {
                bail!("the rebuild failed, so {name} runs with its old data and tries again every minute: {error}");
            }
            Ok(_) => last_possible = Instant::now(),
            Err(error) if last_possible.elapsed() >= BLOCKED_TIMEOUT => {
                return Err(error)
                    .context("the rebuild starts automatically when it can, unless `--cancel` withdraws it");
            }
            Err(_passing) => {}
        }
    }
    let elapsed = started.elapsed();
    node.print_change(
        true,
        json!({"rebuilt": name, "milliseconds": elapsed.as_millis() as u64}),
        &format!(
            "rebuilt the database of {name} in {:.1} s; its old data is in postgres/data.before-rebuild",
            elapsed.as_secs_f64()
        ),
    );
    Ok(())
}

pub(super) async fn cancel(node: &NodeArgs, name: &str) -> Result<()> {
    let (config, admin) = node.connect()?;
    let status = fetch_status(&config).await?;
    let target = status.node(name).with_context(|| format!("no node is named {name}"))?;
    let setting = DATABASE_REBUILD.of(target.id);
    let request = fetch_state(node).await?.setting(&setting)?;
    let completed = checksums(&status, name).and_then(|checksums| checksums.rebuilt.clone());
    let is_pending = request.is_some() && request != completed;
    admin.propose(setting.clear()).await?;
    node.print_change(
        is_pending,
        json!({"cancelled": name}),
        &format!("no rebuild of {name} is requested now; a copy that has begun continues"),
    );
    Ok(())
}

fn checksums<'a>(status: &'a ClusterStatus, name: &str) -> Option<&'a ChecksumDetails> {
    Some(&status.report(name)?.managed_postgres()?.checksums)
}

/// Returns whether a node is one of two, so that writes must wait for its rebuild.
fn pauses_writes(status: &ClusterStatus, node: NodeId) -> bool {
    let members = status.database.as_ref().map(|config| &config.quorum_members);
    members.is_some_and(|members| members.len() == 2 && members.contains(&node))
}

/// Returns the node if it can be rebuilt without stopping writes, or if it is one of two.
fn check<'a>(status: &'a ClusterStatus, name: &str) -> Result<&'a NodeStatus> {
    let node = status.node(name).context("no node has that name")?;
    ensure!(node.report.is_some(), "it is not responding: start it first");
    let config = status.database.as_ref().context("the cluster has no database yet")?;
    let is_primary = config.primary == node.id;
    ensure!(
        !is_primary || !status.failover_paused,
        "it is the primary, and failover is paused: run `conclave cluster set-active` for another node first"
    );
    let others: Vec<&NodeStatus> = status.nodes.iter().filter(|other| other.id != node.id).collect();
    let works = |other: &&NodeStatus| {
        let server = other.report.as_ref().and_then(|report| report.managed_postgres());
        let is_running = server.is_some_and(|server| server.observation.streaming || other.id == config.primary);
        is_running && config.quorum_members.contains(&other.id)
    };
    let working: Vec<&NodeStatus> = others.into_iter().filter(works).collect();
    ensure!(
        working.len() >= config.quorum().majority() || (pauses_writes(status, node.id) && !working.is_empty()),
        "too few other nodes could acknowledge commits in the meantime: repair or add nodes until there are three"
    );
    let is_intact = |other: &&NodeStatus| checksums(status, &other.name).is_none_or(|checksums| !checksums.damaged);
    ensure!(
        working.iter().any(is_intact),
        "no other node is intact: run `conclave backup restore`"
    );
    for other in working {
        let Some(checksums) = checksums(status, &other.name).filter(|checksums| checksums.damaged) else {
            continue;
        };
        let name = &other.name;
        ensure!(
            other.id != config.primary,
            "the primary, {name}, is damaged and must hand over first: run `conclave cluster set-active`"
        );
        if let Some(failure) = checksums.rebuild_failure.as_ref().filter(|_| other.id < node.id) {
            bail!("{name} is rebuilt first, and that has failed: {failure}");
        }
    }
    Ok(node)
}

#[cfg(test)]
mod tests {
    use conclave_status::details::PostgresDetails;
    use conclave_status::example;

    use super::*;

    fn error(size: u64, name: &str, damaged: bool, change: impl FnOnce(&mut ClusterStatus)) -> String {
        let mut status = example::assessed(size, |_, _| ());
        for report in status.nodes.iter_mut().filter_map(|node| node.report.as_mut()) {
            if let Some(PostgresDetails::Managed(server)) = &mut report.parts.postgres.as_mut().unwrap().details {
                server.checksums.damaged = damaged;
            }
        }
        change(&mut status);
        check(&status, name)
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default()
    }

    #[test]
    fn a_rebuild_needs_an_intact_source_and_a_quorum_without_the_node() {
        assert_eq!(error(3, "node1", false, |_| ()), "");
        assert_eq!(error(2, "node2", false, |_| ()), "");
        assert!(error(1, "node1", false, |_| ()).starts_with("too few other nodes"));
        assert!(error(2, "node2", false, |status| example::stop(status, 1)).starts_with("too few other nodes"));
        assert!(error(3, "node2", false, |status| example::stop(status, 3)).starts_with("too few other nodes"));
        assert!(error(3, "node2", true, |_| ()).starts_with("no other node is intact"));
        let damage_primary = |status: &mut ClusterStatus| {
            let postgres = status.nodes[0].report.as_mut().unwrap().parts.postgres.as_mut();
            if let Some(PostgresDetails::Managed(server)) = &mut postgres.unwrap().details {
                server.checksums.damaged = true;
            }
        };
        assert!(error(3, "node2", false, damage_primary).starts_with("the primary, node1, is damaged"));
        assert!(error(3, "node4", false, |_| ()).starts_with("no node has that name"));
    }
}
