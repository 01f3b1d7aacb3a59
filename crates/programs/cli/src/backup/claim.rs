//! `conclave backup claim`.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use conclave_backup::{BackupRepository, Claimant, NewerWrites, unfinished_owner};
use conclave_cluster_state::backup::RestoreOrigin;
use serde_json::json;

use super::local_cluster::LocalCluster;
use super::{choose_database, configured_target, hold};
use crate::cluster::NodeArgs;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
const TIMELINE_CHANGE_TIMEOUT: Duration = Duration::from_secs(180);
/// A backup that takes longer continues in the background.
const BACKUP_WAIT: Duration = Duration::from_secs(60);

pub(super) async fn run(node: &NodeArgs, database: Option<String>) -> Result<()> {
    let config = node.load()?;
    let repository = configured_target(&config)?.open().await?;
    let local = LocalCluster::read(node, &config).await?;
    let system_id = choose_database(&repository, database, local.system_id.as_deref()).await?;
    let owner = &local.incarnation;
    let previous_owner = repository.owner(&system_id).await?;
    let other_owner = previous_owner.as_ref().filter(|previous| *previous != owner);
    let is_own_database = local.system_id.as_ref() == Some(&system_id);
    let hold = local.hold.as_ref().filter(|_| is_own_database);
    let released = hold.map(|hold| hold.id.as_str());
    let is_running = local.admin.is_some();

    let mut newer_writes = None;
    let mut taken_timeline = None;
    // With an external database, the leader moves to a new timeline by itself.
    if is_own_database && other_owner.is_some() && config.external_database.is_none() {
        let claimant = Claimant {
            system_id: &system_id,
            owner,
            timeline: local.timeline,
            origin: local.origin.as_ref(),
        };
        newer_writes = repository.newer_writes(claimant).await?;
        repository
            .take_over(&system_id, &unfinished_owner(owner), released)
            .await?;
        taken_timeline = repository.finish_claim(claimant).await?;
        if is_running {
            wait_until_owner(&repository, claimant).await?;
        }
    } else {
        repository.take_over(&system_id, owner, released).await?;
    }

    let others = match other_owner {
        Some(other) if *other == unfinished_owner(owner) => "an earlier claim was unfinished".to_owned(),
        Some(other) => format!("cluster {other} can only read them"),
        None => "they had no other owner".to_owned(),
    };
    let mut lines = vec![format!(
        "this cluster now owns the backups of database {system_id}; {others}"
    )];
    if let Some(taken) = taken_timeline {
        let has_backup = is_running && wait_for_backup(&repository, &system_id, taken).await?;
        let backup = match has_backup {
            true => "it has created a new backup",
            false => "its writes can be restored only once it has created a new backup, which it does automatically",
        };
        lines.push(format!(
            "the target already has timeline {taken}, so this cluster uses a higher one; {backup}"
        ));
    }
    if let Some(newer) = newer_writes {
        lines.push(describe_newer_writes(newer, local.origin.as_ref()));
    }
    if released.is_some() && is_running {
        hold::end(&config, &local).await?;
        lines.push("the held work is released".into());
    } else if released.is_some() {
        lines.push("the held work is released when this node starts".into());
    }
    let value = json!({
        "system_id": system_id, "owner": owner, "former_owner": previous_owner, "released_hold": released.is_some(),
        "above_timeline": taken_timeline,
        "newer_writes": newer_writes.map(|newer| json!({"timeline": newer.timeline, "until": newer.until})),
    });
    node.print_result(&value, &lines.join("\n"));
    Ok(())
}

async fn wait_until_owner(repository: &BackupRepository, claimant: Claimant<'_>) -> Result<()> {
    let started = Instant::now();
    while repository.owner(claimant.system_id).await?.as_deref() != Some(claimant.owner) {
        ensure!(
            started.elapsed() < TIMELINE_CHANGE_TIMEOUT,
            "the claim is unfinished, because the database has not moved to a new timeline. The primary's node \
             finishes it once it runs this version and can use the target: check `conclave status`"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns whether a backup on a timeline above `taken` has been completed in time.
async fn wait_for_backup(repository: &BackupRepository, system_id: &str, taken: u32) -> Result<bool> {
    let started = Instant::now();
    while started.elapsed() < BACKUP_WAIT {
        let backups = repository.base_backups(system_id).await?.inventory.backups;
        if backups.values().any(|backup| backup.timeline > taken) {
            return Ok(true);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(false)
}

fn describe_newer_writes(newer: NewerWrites, origin: Option<&RestoreOrigin>) -> String {
    let timeline = newer.timeline;
    let until = newer
        .until
        .map(|until| format!(", up to {until:.0}"))
        .unwrap_or_default();
    let comparison = match origin.and_then(|origin| origin.last_commit) {
        Some(last_commit) => format!("This cluster was restored only up to {last_commit:.0}"),
        None => "This cluster is not known to have them".to_owned(),
    };
    format!(
        "warning: the target has newer writes on timeline {timeline}{until}. {comparison}. Until their backup is \
         pruned, `conclave backup restore --timeline {timeline}` restores them"
    )
}
