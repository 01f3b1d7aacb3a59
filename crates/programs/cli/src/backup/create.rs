//! `conclave backup create`.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use conclave_backup::{BackupError, BackupRepository, FileBackup, Manifest, Verified, state};
use conclave_config::NodeConfig;
use conclave_filesync::{FileIntegrity, FilesClient};
use conclave_runtime::clock;
use conclave_status::ClusterStatus;
use conclave_status::details::ArchiveDetails;
use conclave_types::TargetRole;
use serde_json::json;

use super::local_cluster::LocalCluster;
use super::{configured_target, describe_pruned, manifest_json, retention_policy};
use crate::cluster::{NodeArgs, fetch_status};
use crate::state_copy::fetch_state;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How long an archive error is tolerated. The error may be stale, for example after a failover or a claim.
const ERROR_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest wait for the status to count the first backup.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

#[expect(clippy::disallowed_methods, reason = "a backup without files needs no check of them")]
pub(super) async fn run(node: &NodeArgs, role: TargetRole, keep: Option<u64>, verify: bool) -> Result<()> {
    let config = node.load()?;
    let target = configured_target(&config, role)?;
    let mut local = LocalCluster::running(node).await?;
    if local.target(role).is_none() {
        let status = fetch_status(&config).await?;
        let mut archives = status.reports().filter_map(|report| report.archive_of(role));
        // The node knows whether an empty target is a share that is not mounted.
        if let Some(error) = archives.find_map(|archive| archive.target_error.as_ref())
            && target.open().await?.databases().await?.is_empty()
        {
            bail!("{error}");
        }
        local.remember(role, target.adopt(local.user()?).await?).await?;
    }
    let repository = local.open(&target, role).await?;
    local.check_not_reverted()?;
    wait_until_open(&config, role, &local, &repository).await?;
    // A node that has just started may have found the newer writes only now.
    LocalCluster::running(node).await?.check_not_reverted()?;
    let manifest = if config.external_database.is_some() {
        back_up_files(node, &config, role, &local, &repository).await?
    } else {
        let mut options = conclave_node::backup_options(&config, &local.identity, &fetch_state(node).await?, role)?;
        options.verify = verify;
        conclave_backup::create(&repository, &options).await?
    };
    let cluster = FilesClient::new(&local.identity, &config.node.address.to_string(), config.ports.files)?;
    let intact = match cluster.integrity().await? {
        FileIntegrity::Intact(intact) => intact,
        FileIntegrity::Lost(lost) => bail!(state::incomplete_backup(&manifest, &lost)),
    };
    let has_files = !manifest.has_database() || wait_for_files(&config, role, &repository, &manifest).await?;
    ensure_on_latest_timeline(&repository, &manifest).await?;
    if verify && has_files {
        let files = state::latest_files(&repository, &manifest.system_id).await?;
        let mut verifier = state::FileVerifier::default();
        verifier.verify(&repository, &manifest, files, &cluster, intact).await?;
    } else if verify {
        repository
            .set_verified(&manifest, &Verified { at: clock::now() })
            .await?;
    }
    let has_keys = has_files && state::has_keys(&repository, &manifest.system_id).await?;
    let pruned = match keep {
        Some(keep) => {
            let policy = retention_policy(&config, keep)?;
            Some(conclave_backup::prune(&repository, &manifest.system_id, &local.incarnation, policy).await?)
        }
        None => None,
    };
    let mut value = manifest_json(&manifest);
    value["changed"] = json!(true);
    value["verified"] = json!(verify);
    value["pruned"] = json!(pruned);
    value["has_files"] = json!(has_files);
    value["has_keys"] = json!(has_keys);
    let contents = describe_contents(&manifest, has_files, has_keys);
    let removed = pruned
        .map(|pruned| format!("\n{}", describe_pruned(&pruned)))
        .unwrap_or_default();
    let verified = if verify { " and verified" } else { "" };
    let size = describe_size(&manifest);
    let text = format!(
        "backup {} is complete{verified}: {size}\n{contents}{removed}",
        manifest.id
    );
    wait_until_counted(&config, role).await;
    node.print_result(&value, &text);
    Ok(())
}

/// Waits until the primary's node has compared the target with its WAL, because it may have to move to another
/// timeline. A repository that belongs to another cluster is rejected before anything is copied.
async fn wait_until_open(
    config: &NodeConfig,
    role: TargetRole,
    local: &LocalCluster,
    repository: &BackupRepository,
) -> Result<()> {
    let system_id = local.user()?.system_id;
    let deadline = Instant::now() + ERROR_TIMEOUT;
    loop {
        let claimed = repository
            .claim_unless_copy(system_id, &local.incarnation, local.is_copy)
            .await;
        let is_pending = match &claimed {
            Ok(()) if config.external_database.is_none() => is_opening(config, role).await,
            Err(BackupError::UnfinishedClaim) => true,
            Err(BackupError::Claimed { owner, .. }) => local.former_incarnations.contains(owner),
            _ => false,
        };
        if !is_pending || Instant::now() >= deadline {
            return Ok(claimed?);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn is_opening(config: &NodeConfig, role: TargetRole) -> bool {
    // A later step reports a status that is unavailable.
    let archive = fetch_status(config)
        .await
        .ok()
        .and_then(|status| primary_archive(&status, role));
    archive.is_none_or(|archive| archive.files.is_some() && !archive.wal.active)
}

/// Fails if a plain restore would not use a new backup. It must then neither count as verified nor replace older ones.
async fn ensure_on_latest_timeline(repository: &BackupRepository, backup: &Manifest) -> Result<()> {
    let is_current = !backup.has_database() || repository.leads_to_latest_point(backup).await?;
    ensure!(
        is_current,
        "backup {} is on timeline {}, which the latest timeline in the target does not continue: check \
         `conclave status`, and create another backup",
        backup.id,
        backup.timeline
    );
    Ok(())
}

async fn back_up_files(
    node: &NodeArgs,
    config: &NodeConfig,
    role: TargetRole,
    local: &LocalCluster,
    repository: &BackupRepository,
) -> Result<Manifest> {
    let backup = FileBackup {
        repository,
        identity: &local.identity,
        owner: local.incarnation.clone(),
    };
    let admin = local.admin()?;
    let state = fetch_state(node).await?;
    let propose = |command| admin.propose(command);
    Ok(backup.create(&state, propose, || leader_problem(config, role)).await?)
}

/// Returns the reason why the leader does not archive files.
async fn leader_problem(config: &NodeConfig, role: TargetRole) -> Option<String> {
    match fetch_status(config).await.map(|status| primary_archive(&status, role)) {
        Ok(Some(archive)) if archive.files.is_none() => Some("the leader has no `backup` section".to_owned()),
        Ok(Some(archive)) => archive.archiving_error().map(str::to_owned),
        Ok(None) => Some("the leader is not responding".to_owned()),
        Err(error) => Some(format!("{error:#}")),
    }
}

fn describe_size(manifest: &Manifest) -> String {
    if !manifest.has_database() {
        return format!("{} bytes of files", manifest.bytes);
    }
    format!(
        "{} bytes, {} stored; WAL {} to {} on timeline {}",
        manifest.bytes,
        manifest.stored_bytes(),
        manifest.start_lsn,
        manifest.end_lsn,
        manifest.timeline
    )
}

fn describe_contents(manifest: &Manifest, has_files: bool, has_keys: bool) -> &'static str {
    match (has_files, has_keys) {
        (_, true) if !manifest.has_database() => {
            "it includes the files, the cluster state and the keys; back up the external database with its own tools"
        }
        (_, false) if !manifest.has_database() => {
            "it includes the files, but neither the external database nor the cluster's keys: run \
             `conclave backup configure` to add a passphrase"
        }
        (true, true) => "it includes the database, the files, the cluster state and the keys",
        (true, false) => {
            "it includes the database and the files, but not the cluster's keys: run `conclave backup configure` \
             to add a passphrase"
        }
        (false, _) => {
            "it includes only the database, because the primary's node does not archive files: \
             configure `backup.target` on all nodes, and run `conclave cluster restart --rolling`"
        }
    }
}

/// Waits until the status no longer reports `no_base_backup`. The backup is complete even if the status is unavailable.
async fn wait_until_counted(config: &NodeConfig, role: TargetRole) {
    let deadline = Instant::now() + STATUS_TIMEOUT;
    while let Ok(status) = fetch_status(config).await {
        let count = primary_archive(&status, role).and_then(|archive| archive.backup.count);
        if count != Some(0) || Instant::now() >= deadline {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the files are archived up to the end of a backup. Returns false if the primary's node archives none.
async fn wait_for_files(
    config: &NodeConfig,
    role: TargetRole,
    repository: &BackupRepository,
    manifest: &Manifest,
) -> Result<bool> {
    let end = (manifest.timeline, manifest.last_segment().end());
    let mut last_healthy_at = Instant::now();
    loop {
        let is_archived = state::archived_until(repository, &manifest.system_id).await? >= Some(end);
        let problem = match fetch_status(config).await.map(|status| primary_archive(&status, role)) {
            Ok(Some(archive)) if archive.files.is_none() => return Ok(is_archived),
            Ok(Some(archive)) => archive.archiving_error().map(str::to_owned),
            Ok(None) => Some("the primary's node is not responding".to_owned()),
            Err(error) => Some(format!("{error:#}")),
        };
        match problem {
            None if is_archived => return Ok(true),
            None => last_healthy_at = Instant::now(),
            Some(problem) if last_healthy_at.elapsed() >= ERROR_TIMEOUT => {
                bail!(
                    "backup {} has the database, but may lack files or keys: {problem}",
                    manifest.id
                );
            }
            Some(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the details of a target, as the primary's node reports them.
fn primary_archive(status: &ClusterStatus, role: TargetRole) -> Option<ArchiveDetails> {
    let report = status.archiving_node()?;
    Some(report.archive_of(role).cloned().unwrap_or_default())
}
