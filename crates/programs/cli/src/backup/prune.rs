//! `conclave backup prune`. It needs no free space in the target.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use conclave_backup::RetentionPolicy;
use conclave_cluster_state::backup::{BackupCleanup, CleanupOutcome, CleanupScope, TargetSettings};
use conclave_consensus::{AdminClient, Inspection};
use conclave_types::TargetRole;
use serde_json::json;

use super::local_cluster::LocalCluster;
use super::{RoleArgs, choose_database, configured_target, describe_pruned, retention_policy};
use crate::cluster::{NodeArgs, fetch_status};

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The time after which an ordinary pruning leaves the removal of files to the background.
const BACKGROUND_DELAY: Duration = Duration::from_secs(30);
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(1800);

#[derive(clap::Args)]
pub(crate) struct PruneCommand {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    target: RoleArgs,
    /// Number of newest backups to keep.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..), required_unless_present = "delete_all_backups")]
    keep: Option<u64>,
    /// Also delete the daily, weekly and monthly backups.
    #[arg(long)]
    drop_long_term: bool,
    /// Also delete the files that were created after the newest backup and no longer exist. A restore to a time at
    /// which they existed then lacks them.
    #[arg(long)]
    drop_file_history: bool,
    /// Delete every backup and the whole archive. Nothing can be restored until you create a new backup.
    #[arg(long, conflicts_with_all = ["keep", "drop_long_term", "drop_file_history", "database"])]
    delete_all_backups: bool,
    /// System identifier of the database, if the backup target holds several.
    #[arg(long)]
    database: Option<String>,
}

impl PruneCommand {
    fn scope(&self) -> CleanupScope {
        if self.delete_all_backups {
            CleanupScope::Everything
        } else if self.drop_file_history {
            CleanupScope::FileHistory
        } else {
            CleanupScope::Unused
        }
    }
}

pub(super) async fn run(command: PruneCommand) -> Result<()> {
    let scope = command.scope();
    let node = &command.node;
    let config = node.load()?;
    let role = command.target.role();
    let target = configured_target(&config, role)?;
    let local = LocalCluster::read(node, &config).await?;
    local.check_not_reverted()?;
    let repository = local.open(&target, role).await?;
    let system_id = choose_database(&repository, command.database, local.system_id.as_deref()).await?;
    let is_own_database = local.system_id.as_ref() == Some(&system_id);
    let admin = local.admin.as_ref().filter(|_| is_own_database);
    if scope != CleanupScope::Unused {
        ensure!(
            admin.is_some() && has_ready_primary(&fetch_status(&config).await?),
            "nothing was removed: this option needs a running cluster that uses database {system_id}, because only \
             that cluster can create the next backup"
        );
    }
    let owner = &local.incarnation;
    let pruned = match command.keep {
        Some(keep) => {
            let mut policy = retention_policy(&config, keep)?;
            if command.drop_long_term {
                policy = RetentionPolicy::only_newest(policy.newest);
            }
            conclave_backup::prune(&repository, &system_id, owner, policy).await?
        }
        None => conclave_backup::remove_all_backups(&repository, &system_id, owner).await?,
    };
    let removed = match command.keep {
        Some(_) => describe_pruned(&pruned),
        None => format!("removed all {} backups", pruned.backups.len()),
    };
    let chunks = match admin {
        Some(admin) => {
            let cleaned = clean_up(admin, role, scope).await;
            cleaned.with_context(|| format!("{removed}, but failed to remove archived files"))?
        }
        None => None,
    };

    let mut lines = vec![removed];
    match chunks {
        Some(chunks) => lines.push(format!("removed {chunks} chunks of archived files")),
        None if is_own_database => lines.push("the primary's node removes their files in the background".into()),
        None => {}
    }
    if scope != CleanupScope::Unused {
        lines.push(format!(
            "run `conclave backup create{}` now",
            role.pick("", " --second")
        ));
    }
    let mut value = serde_json::to_value(&pruned)?;
    value["chunks"] = json!(chunks);
    let count = pruned.backups.len() + pruned.incomplete.len() + pruned.segments + chunks.unwrap_or(0);
    value["changed"] = json!(count > 0);
    node.print_result(&value, &lines.join("\n"));
    Ok(())
}

fn has_ready_primary(status: &conclave_status::ClusterStatus) -> bool {
    status.archiving_node().is_some_and(|report| report.ready)
}

/// Returns the replication epoch, or the Raft term with an external database.
fn epoch(inspection: &Inspection) -> u64 {
    let config = inspection.database.replication_config.as_ref();
    config.map_or(inspection.term, |config| config.epoch)
}

/// Lets the primary's node remove archived files. Returns the number of removed chunks, or `None` if it is not done.
async fn clean_up(admin: &AdminClient, role: TargetRole, scope: CleanupScope) -> Result<Option<usize>> {
    let setting = TargetSettings::of(role).cleanup;
    let request = BackupCleanup {
        id: uuid::Uuid::new_v4(),
        epoch: epoch(&admin.inspect().await?),
        scope,
        outcome: None,
    };
    admin.propose(setting.put(&request)).await?;
    let started = Instant::now();
    while started.elapsed() < CLEANUP_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
        let inspection = admin.inspect().await?;
        let is_same_epoch = epoch(&inspection) == request.epoch;
        let stored = role.pick(inspection.backup_cleanup, inspection.second_cleanup);
        let stored = stored.filter(|stored| stored.id == request.id);
        match stored.and_then(|stored| stored.outcome) {
            Some(CleanupOutcome::Removed { chunks }) => return Ok(Some(chunks)),
            Some(CleanupOutcome::Failed { error }) => bail!(error),
            None if scope == CleanupScope::Unused && started.elapsed() >= BACKGROUND_DELAY => return Ok(None),
            None => ensure!(is_same_epoch, "the primary has changed: run the command again"),
        }
    }
    admin.propose(setting.clear()).await?;
    bail!("the primary's node has not responded: check that it runs this version, and run the command again")
}
