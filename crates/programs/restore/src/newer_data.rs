//! Finds the data that a backup target has and a stopped node lacks, before the node becomes the cluster.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use conclave_backup::{BackupRepository, state};
use conclave_cluster_state::ClusterState;
use conclave_config::NodeConfig;
use conclave_types::TargetRole;

use crate::kept_state::{archived_state, other_owner, outdated_settings};
use crate::stopped_node::{identity, open_database};
use crate::target::{configured_target, later_database};

/// A request to an unreachable S3 store is retried for much longer than an operator can wait during an outage.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(120);

/// Limits the time in which a target is read for a comparison.
pub(crate) async fn read_in_time<T>(reading: impl Future<Output = Result<T>>) -> Result<T> {
    let result = tokio::time::timeout(COMPARISON_TIMEOUT, reading).await;
    result.with_context(|| format!("reading the target took more than {COMPARISON_TIMEOUT:?}"))?
}

/// The result of comparing a stopped node with its backup target.
pub enum Comparison {
    /// The cluster has no target, or it is a copy that only reads another cluster's.
    NoOwnTarget,
    /// The node has everything that a restore would give.
    Current,
    Behind(NewerData),
}

/// The data that only a restore would keep.
pub struct NewerData {
    /// A description of each kind of data.
    pub findings: Vec<String>,
    /// Whether a restore must also replace the node's cluster state.
    pub needs_empty_data_dir: bool,
}

/// Compares the database, the files, the Consul keys and the cluster settings of a stopped node with its targets.
///
/// # Errors
/// Fails if the target or the node's database cannot be read in time.
pub async fn compare_with_target(config: &NodeConfig, state: &ClusterState) -> Result<Comparison> {
    let first = read_in_time(compare(config, state, TargetRole::First)).await;
    let second = read_in_time(compare(config, state, TargetRole::Second))
        .await
        .context("in the second backup target");
    match (first, second) {
        // Newer data decides even if the other target cannot be read.
        (Ok(Comparison::Behind(newer)), _) | (_, Ok(Comparison::Behind(newer))) => Ok(Comparison::Behind(newer)),
        (Err(error), _) | (_, Err(error)) => Err(error),
        (Ok(Comparison::NoOwnTarget), comparison) | (comparison, _) => comparison,
    }
}

async fn compare(config: &NodeConfig, state: &ClusterState, role: TargetRole) -> Result<Comparison> {
    let Some(repository) = open_target(config, state, role).await? else {
        return Ok(Comparison::NoOwnTarget);
    };
    let Some(system_id) = state.archive_id(config.external_database.is_some()) else {
        bail!("this node stopped before it learned of the cluster's database");
    };
    let has_other_owner = other_owner(&repository, &system_id, state).await?.is_some();
    if has_other_owner && state.is_copy() {
        return Ok(Comparison::NoOwnTarget);
    }

    let mut findings = Vec::new();
    if config.external_database.is_none() {
        findings.extend(describe_database_writes(config, &repository, &system_id).await?);
    }
    let outdated_files = state::count_outdated(&repository, &system_id, state).await?;
    if outdated_files > 0 {
        findings.push(format!("changes to {outdated_files} files or Consul keys"));
    }
    let mut settings = Vec::new();
    if let Some(archived) = archived_state(&repository, &system_id).await? {
        settings = outdated_settings(state, &identity(config)?.cluster_key, &archived)?;
    }
    if !settings.is_empty() {
        findings.push(format!("the settings {}", settings.join(", ")));
    }
    if findings.is_empty() {
        return Ok(Comparison::Current);
    }
    Ok(Comparison::Behind(NewerData {
        findings,
        needs_empty_data_dir: has_other_owner || !settings.is_empty(),
    }))
}

/// Opens the target that the cluster remembers, so that a share that is not mounted does not pass for an empty target.
async fn open_target(config: &NodeConfig, state: &ClusterState, role: TargetRole) -> Result<Option<BackupRepository>> {
    let repository = match state.known_target(role)? {
        None if config.backup_target(role).is_none() => return Ok(None),
        None => configured_target(config, role)?.open().await?,
        Some(known) => {
            let cluster_key = identity(config)?.cluster_key;
            configured_target(config, role)?
                .open_known(&known, &cluster_key)
                .await?
        }
    };
    Ok(Some(repository))
}

async fn describe_database_writes(
    config: &NodeConfig,
    repository: &BackupRepository,
    system_id: &str,
) -> Result<Option<String>> {
    if let Some(later) = later_database(repository, system_id).await? {
        return Ok(Some(format!("the upgraded database {later}")));
    }
    let wal = open_database(config)?.wal().await?;
    let wal = wal.filter(|wal| wal.system_id == system_id);
    let Some(newer) = repository.writes_beyond(system_id, wal.as_ref()).await? else {
        return Ok(None);
    };
    let until = newer.until.map(|until| format!(" up to {until:.0}"));
    Ok(Some(format!(
        "database writes on timeline {}{}",
        newer.timeline,
        until.unwrap_or_default()
    )))
}
