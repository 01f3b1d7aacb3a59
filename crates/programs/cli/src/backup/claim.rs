//! `conclave backup claim`.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use conclave_backup::{BackupRepository, Claimant, NewerWrites, unfinished_owner};
use conclave_cluster_state::backup::RestoreOrigin;
use conclave_cluster_state::settings::UNCLAIMED;
use conclave_config::NodeConfig;
use serde_json::{Value, json};

use super::local_cluster::LocalCluster;
use super::{choose_database, configured_target, hold};
use crate::cluster::NodeArgs;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
const TIMELINE_CHANGE_TIMEOUT: Duration = Duration::from_secs(180);
/// A backup that takes longer continues in the background.
const BACKUP_WAIT: Duration = Duration::from_secs(60);
const UNSEEN_CLAIM_WARNING: &str = "warning: the original cluster shares no backup target with this one, so it cannot \
    see this claim. If it is still running, stop it now: it keeps its virtual IP and its agents until then";

pub(super) async fn run(node: &NodeArgs, database: Option<String>) -> Result<()> {
    let config = node.load()?;
    let local = LocalCluster::read(node, &config).await?;
    let is_for_this_cluster = database.is_none() || database == local.system_id;
    let mut lines = Vec::new();
    let mut value = json!({"owner": local.incarnation, "released_hold": false});
    let mut is_own_database = true;
    if config.backup.is_some() || !is_for_this_cluster {
        is_own_database = claim_backups(&config, &local, database, &mut lines, &mut value).await?;
    }
    // A stopped node learns of the claim from the target.
    let is_running = local.admin.is_some();
    let reaches_node = is_running || is_own_database && config.backup.is_some();
    let needs_node = is_for_this_cluster && (local.is_copy || config.backup.is_none());
    ensure!(
        reaches_node || !needs_node,
        "no backup target has this cluster's database, so the claim needs the running node: start it, and try again"
    );

    if is_for_this_cluster {
        if is_running && local.is_copy {
            local.admin()?.propose(UNCLAIMED.clear()).await?;
        }
        lines.push(describe_roles(&config, is_running));
        let former_owner = value["former_owner"].as_str();
        if local.is_copy && former_owner.is_none_or(|former| former == local.incarnation) {
            lines.push(UNSEEN_CLAIM_WARNING.into());
        }
    }
    value["claimed_cluster"] = json!(is_for_this_cluster);
    if is_own_database && local.is_held() {
        if is_running {
            hold::end(&config, &local).await?;
            lines.push("the held work is released".into());
        } else {
            lines.push("the held work is released when this node starts".into());
        }
        value["released_hold"] = json!(true);
    }
    node.print_result(&value, &lines.join("\n"));
    Ok(())
}

/// Names what the claim gives the cluster apart from the backups.
fn describe_roles(config: &NodeConfig, is_running: bool) -> String {
    let address = config
        .virtual_ip
        .address
        .map(|address| format!("holds the virtual IP {address}, "));
    let time = if is_running { "now" } else { "from its next start" };
    format!(
        "this cluster {time} {}serves the agents, and sends events to the cluster's webhooks ({} configured)",
        address.unwrap_or_default(),
        config.status_api.webhooks.len()
    )
}

/// Takes over the backups of a database, and adds that to the report. Returns whether the database is this cluster's.
async fn claim_backups(
    config: &NodeConfig,
    local: &LocalCluster,
    database: Option<String>,
    lines: &mut Vec<String>,
    value: &mut Value,
) -> Result<bool> {
    let repository = configured_target(config)?.open().await?;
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
    let has_wal = is_own_database && config.external_database.is_none();
    if has_wal && (other_owner.is_some() || repository.listing(&system_id).await?.highest_timeline() > local.timeline) {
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
        None if previous_owner.is_some() => "it had them before too".to_owned(),
        None => "they had no other owner".to_owned(),
    };
    lines.push(format!(
        "this cluster now owns the backups of database {system_id}; {others}"
    ));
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
    lines.extend(newer_writes.map(|newer| describe_newer_writes(newer, local.origin.as_ref())));
    value["system_id"] = json!(system_id);
    value["former_owner"] = json!(previous_owner);
    value["above_timeline"] = json!(taken_timeline);
    value["newer_writes"] = json!(newer_writes.map(|newer| json!({"timeline": newer.timeline, "until": newer.until})));
    Ok(is_own_database)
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
