//! Chooses the target of a restore, so that it never takes older data than the other target has.

use anyhow::{Context, Result, ensure};
use conclave_backup::{BackupRepository, Manifest, state};
use conclave_cluster_state::database::Lsn;
use conclave_config::NodeConfig;
use conclave_types::TargetRole;
use jiff::Timestamp;

use crate::RestoreRequest;
use crate::newer_data::read_in_time;
use crate::target::{configured_target, newest_backup};

/// How far a target can be restored. A later value is better.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Reach {
    has_requested_backup: bool,
    /// The timeline and the end of the WAL that follows a backup without a gap.
    wal: Option<(u32, Lsn)>,
    /// The end of the archive of a cluster whose database is external.
    files: Option<Timestamp>,
}

/// Opens the target that the operator has named, or else the one that reaches furthest.
pub(crate) async fn choose_target(
    config: &NodeConfig,
    request: &RestoreRequest,
) -> Result<(TargetRole, BackupRepository)> {
    let has_choice = config.backup_target(TargetRole::Second).is_some();
    if let Some(role) = request.target.or((!has_choice).then_some(TargetRole::First)) {
        return Ok((role, configured_target(config, role)?.open().await?));
    }
    let first = read_for_comparison(TargetRole::First, open_filled(config, TargetRole::First)).await?;
    let second = read_for_comparison(TargetRole::Second, open_filled(config, TargetRole::Second)).await?;
    let system_id = match &request.database {
        Some(requested) => Some(requested.clone()),
        None => latest_database(&first, &second).await?,
    };
    let Some(system_id) = system_id else {
        return Ok((TargetRole::First, first));
    };
    let first_reach = read_for_comparison(TargetRole::First, reach(&first, &system_id, request)).await?;
    let second_reach = read_for_comparison(TargetRole::Second, reach(&second, &system_id, request)).await?;
    if second_reach > first_reach {
        (request.warn)("restoring from the second backup target, which has data that the first one lacks");
        return Ok((TargetRole::Second, second));
    }
    Ok((TargetRole::First, first))
}

/// Reads from one target in a limited time. The error tells the operator how to restore without that target.
async fn read_for_comparison<T>(role: TargetRole, reading: impl Future<Output = Result<T>>) -> Result<T> {
    let name = role.pick("first", "second");
    let other = role.pick("second", "first");
    read_in_time(reading).await.with_context(|| {
        format!("the {name} backup target may have newer data, but cannot be read. To use the other one, add --{other}")
    })
}

async fn open_filled(config: &NodeConfig, role: TargetRole) -> Result<BackupRepository> {
    let repository = configured_target(config, role)?.open().await?;
    ensure!(!repository.databases().await?.is_empty(), "it is empty, or not mounted");
    Ok(repository)
}

/// Returns the database with the newest backup. Each upgrade of PostgreSQL begins a new one.
async fn latest_database(first: &BackupRepository, second: &BackupRepository) -> Result<Option<String>> {
    let mut backups = read_for_comparison(TargetRole::First, newest_backups(first)).await?;
    backups.extend(read_for_comparison(TargetRole::Second, newest_backups(second)).await?);
    let newest = backups.into_iter().max_by_key(|backup| backup.ended_at);
    Ok(newest.map(|backup| backup.system_id))
}

async fn newest_backups(repository: &BackupRepository) -> Result<Vec<Manifest>> {
    let mut backups = Vec::new();
    for system_id in repository.databases().await? {
        backups.extend(newest_backup(repository, &system_id).await?);
    }
    Ok(backups)
}

async fn reach(repository: &BackupRepository, system_id: &str, request: &RestoreRequest) -> Result<Reach> {
    let inventory = repository.contents(system_id).await?.inventory;
    let Some(newest) = inventory.oldest_first().pop() else {
        return Ok(Reach::default());
    };
    let mut reach = Reach {
        has_requested_backup: request
            .backup
            .as_ref()
            .is_some_and(|id| inventory.backups.contains_key(id)),
        ..Reach::default()
    };
    if !newest.has_database() {
        reach.files = state::archive_end(repository, system_id).await?.map(|end| end.time);
        return Ok(reach);
    }
    // A target that has no plan for the request ranks last. The restore reports the reason if it is chosen anyway.
    let plan = inventory
        .plan(request.recovery_target(), request.backup.as_deref(), request.timeline)
        .ok();
    reach.wal = plan.map(|plan| (plan.timeline, plan.until));
    Ok(reach)
}
