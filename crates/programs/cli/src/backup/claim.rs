//! `conclave backup claim`. Every check comes before the first change, so a refused claim changes nothing.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use conclave_backup::{BackupRepository, Claimant, NewerWrites, state, unfinished_owner};
use conclave_cluster_state::backup::consent_to_discard;
use conclave_cluster_state::settings::{BACKUP_TIMELINE, CLAIM_EPOCH, UNCLAIMED};
use conclave_config::NodeConfig;
use conclave_types::TargetRole;
use serde_json::{Value, json};

use super::claim_virtual_ip::{report_virtual_ip, set_virtual_ip};
use super::local_cluster::LocalCluster;
use super::{RoleArgs, choose_database, configured_target, hold};
use crate::cluster::NodeArgs;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
const TIMELINE_CHANGE_TIMEOUT: Duration = Duration::from_secs(180);
/// A backup that takes longer continues in the background.
const BACKUP_WAIT: Duration = Duration::from_secs(60);
const UNSEEN_CLAIM_WARNING: &str = "warning: the original cluster shares no backup target with this one, so it cannot \
    see this claim. If it is still running, stop it now: it keeps its virtual IP and its agents until then";

#[derive(clap::Args)]
pub(crate) struct ClaimCommand {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    target: RoleArgs,
    /// System identifier of the database [default: this cluster's].
    #[arg(long)]
    database: Option<String>,
    /// An unused address in this site's subnet, which replaces the virtual IP. The node must be running.
    #[arg(long, value_name = "ADDRESS")]
    virtual_ip: Option<IpAddr>,
    /// Claim even if the backup target has newer writes than this cluster.
    #[arg(long)]
    discard_archived_writes: bool,
}

/// The output of the command, in both forms.
pub(super) struct Report {
    is_changed: bool,
    pub(super) lines: Vec<String>,
    pub(super) value: Value,
}

pub(super) async fn run(command: ClaimCommand) -> Result<()> {
    let node = &command.node;
    let config = node.load()?;
    let local = LocalCluster::read(node, &config).await?;
    let is_running = local.admin.is_some();
    let is_for_this_cluster = command.database.is_none() || command.database == local.system_id;
    let mut backups = None;
    if config.backup.is_some() || !is_for_this_cluster {
        backups = Some(BackupClaim::choose(&command, &config, &local).await?);
    }
    let is_own_database = backups.as_ref().is_none_or(|backups| backups.is_own_database);
    // A stopped node learns of the claim from the target.
    let reaches_node = is_running || is_own_database && config.backup.is_some();
    let needs_node = is_for_this_cluster && (local.is_copy || config.backup.is_none());
    ensure!(
        reaches_node || !needs_node,
        "no backup target has this cluster's database, so the claim needs the running node: start it, and try again"
    );

    let mut report = Report {
        is_changed: false,
        lines: Vec::new(),
        value: json!({"owner": local.incarnation, "released_hold": false, "claimed_cluster": is_for_this_cluster}),
    };
    if let Some(address) = command.virtual_ip {
        ensure!(
            is_for_this_cluster,
            "--virtual-ip: a claim of another cluster's database does not include the virtual IP"
        );
        report.is_changed |= set_virtual_ip(node, &local, address).await.context("--virtual-ip")?;
    }
    if let Some(backups) = &backups {
        backups.execute(&local, &mut report).await?;
    }
    if is_for_this_cluster {
        claim_cluster(&config, &local, backups.as_ref(), &mut report).await?;
    }
    if is_own_database && local.is_held() {
        let is_repeated = backups.is_some_and(|backups| backups.is_repeated);
        release_hold(&config, &local, is_repeated, &mut report).await?;
    }
    if let Some(address) = command.virtual_ip.or(config.virtual_ip.address)
        && is_for_this_cluster
    {
        report_virtual_ip(&config, address, is_running, &mut report).await;
    }
    report.value["changed"] = json!(report.is_changed);
    node.print_result(&report.value, &report.lines.join("\n"));
    Ok(())
}

async fn claim_cluster(
    config: &NodeConfig,
    local: &LocalCluster,
    backups: Option<&BackupClaim>,
    report: &mut Report,
) -> Result<()> {
    if let Some(admin) = local.admin.as_ref().filter(|_| local.is_copy) {
        admin.propose(UNCLAIMED.clear()).await?;
    }
    let ends_copy = local.is_copy && !backups.is_some_and(|backups| backups.is_repeated);
    report.is_changed |= ends_copy;
    let time = match local.admin {
        Some(_) => "now",
        None => "from its next start",
    };
    report.lines.push(format!(
        "this cluster {time} serves the agents, and sends events to the cluster's webhooks ({} configured)",
        config.status_api.webhooks.len()
    ));
    let former_owner = backups.and_then(|backups| backups.previous_owner.as_deref());
    if ends_copy && former_owner.is_none_or(|former| former == local.incarnation) {
        report.lines.push(UNSEEN_CLAIM_WARNING.into());
    }
    Ok(())
}

async fn release_hold(config: &NodeConfig, local: &LocalCluster, is_repeated: bool, report: &mut Report) -> Result<()> {
    if local.admin.is_some() {
        hold::end(config, local).await?;
        report.lines.push("the held work is released".into());
    } else {
        report
            .lines
            .push("the held work is released when this node starts".into());
    }
    report.is_changed |= !is_repeated;
    report.value["released_hold"] = json!(!is_repeated);
    Ok(())
}

/// The takeover of one database's backups.
struct BackupClaim {
    repository: BackupRepository,
    system_id: String,
    previous_owner: Option<String>,
    is_own_database: bool,
    /// Whether the target may have WAL that this cluster lacks, so that the database may need a higher timeline.
    has_foreign_wal: bool,
    newer_writes: Option<NewerWrites>,
    /// Whether the target already has this claim, which the stopped node has not read yet.
    is_repeated: bool,
}

impl BackupClaim {
    /// A claim of one target extends to the other. A superseded or reverted cluster therefore checks both, and starts
    /// with the one that its successor has written to.
    async fn choose(command: &ClaimCommand, config: &NodeConfig, local: &LocalCluster) -> Result<Self> {
        let role = claimed_role(command, local);
        let chosen = Self::prepare(command, config, local, role).await?;
        let is_outdated = local.is_superseded || local.is_reverted();
        let has_other_target = config.backup_target(role.other()).is_some();
        if !is_outdated || !has_other_target || !chosen.is_own_database || chosen.is_repeated {
            return Ok(chosen);
        }
        match Self::prepare(command, config, local, role.other()).await {
            Ok(other) if other.is_repeated || other.has_foreign_wal && !chosen.has_foreign_wal => Ok(other),
            Ok(_) => Ok(chosen),
            Err(error) if command.discard_archived_writes => {
                eprintln!("warning: the claim does not reach the other backup target yet: {error:#}");
                Ok(chosen)
            }
            Err(error) => Err(error.context(format!(
                "the claim includes the {} backup target, and needs --discard-archived-writes to disregard it",
                role.other().pick("first", "second")
            ))),
        }
    }

    /// Reads the target, and refuses to give up its newer writes without the operator's consent.
    async fn prepare(
        command: &ClaimCommand,
        config: &NodeConfig,
        local: &LocalCluster,
        role: TargetRole,
    ) -> Result<Self> {
        let repository = configured_target(config, role)?.open().await?;
        let system_id = choose_database(&repository, command.database.clone(), local.system_id.as_deref()).await?;
        let previous_owner = repository.owner(&system_id).await?;
        let has_other_owner = previous_owner.as_ref().is_some_and(|owner| *owner != local.incarnation);
        let is_own_database = local.system_id.as_ref() == Some(&system_id);
        let is_unfinished = previous_owner == Some(unfinished_owner(&local.incarnation));
        let may_be_behind = has_other_owner || local.is_reverted();
        // With an external database, the leader moves to a new timeline by itself.
        let has_wal = is_own_database && config.external_database.is_none();
        let has_foreign_wal =
            has_wal && (may_be_behind || repository.listing(&system_id).await?.highest_timeline() > local.timeline);
        let hold_id = local.hold.as_ref().map(|hold| hold.id.as_str());
        let is_repeated = local.admin.is_none()
            && is_own_database
            && (is_unfinished || !has_foreign_wal)
            && repository
                .is_taken_over(&system_id, &local.incarnation, hold_id)
                .await?;
        let mut newer_writes = None;
        if has_foreign_wal {
            newer_writes = repository.newer_writes(claimant(&system_id, local)).await?;
        } else if is_own_database && may_be_behind && !is_repeated {
            let owner = previous_owner.as_ref();
            newer_writes = newer_files(&command.node, &repository, &system_id, local, owner).await?;
        }
        // An unfinished claim has passed this check, and has already stopped the other cluster.
        if let Some(newer) = newer_writes.filter(|_| !command.discard_archived_writes && !is_unfinished) {
            let running = if local.is_reverted() {
                "all nodes"
            } else {
                "the other cluster"
            };
            bail!(
                "nothing was changed, because {}. To keep them, stop {running}, and run `conclave backup restore` \
                 with an empty data_dir. To claim without them, add --discard-archived-writes",
                describe_newer_writes(newer, local)
            );
        }
        Ok(Self {
            repository,
            system_id,
            previous_owner,
            is_own_database,
            has_foreign_wal,
            newer_writes,
            is_repeated,
        })
    }

    async fn execute(&self, local: &LocalCluster, report: &mut Report) -> Result<()> {
        let system_id = &self.system_id;
        let admin = local.admin.as_ref().filter(|_| self.is_own_database);
        // The consent comes first, because the archivers compare the targets as soon as they see the claim.
        let is_consent = local.is_copy || local.is_reverted() || self.newer_writes.is_some();
        if let Some(admin) = admin.filter(|_| is_consent) {
            for command in consent_to_discard() {
                admin.propose(command).await?;
            }
        }
        let taken_timeline = self.take_over(local).await?;
        if let Some(admin) = admin {
            let epoch = self.repository.claim_epoch(system_id).await?;
            admin.propose(CLAIM_EPOCH.put(&epoch)).await?;
        }
        let others = match &self.previous_owner {
            Some(owner) if *owner == local.incarnation => "it had them before too".to_owned(),
            Some(owner) if *owner == unfinished_owner(&local.incarnation) => {
                "an earlier claim was unfinished".to_owned()
            }
            Some(owner) => format!("cluster {owner} can only read them"),
            None => "they had no other owner".to_owned(),
        };
        report.lines.push(format!(
            "this cluster now owns the backups of database {system_id}; {others}"
        ));
        if let Some(taken) = taken_timeline {
            let has_backup = local.admin.is_some() && wait_for_backup(&self.repository, system_id, taken).await?;
            let backup = match has_backup {
                true => "it has created a new backup",
                false => {
                    "its writes can be restored only once it has created a new backup, which it does automatically"
                }
            };
            report.lines.push(format!(
                "the target already has timeline {taken}, so this cluster uses a higher one; {backup}"
            ));
        }
        if let Some(newer) = self.newer_writes {
            report.lines.push(format!(
                "warning: {}. Until their backup is pruned, `conclave backup restore --timeline {}` restores them",
                describe_newer_writes(newer, local),
                newer.timeline
            ));
        }
        let has_new_owner = self.previous_owner.as_ref() != Some(&local.incarnation);
        report.is_changed |= !self.is_repeated && (self.has_foreign_wal || has_new_owner);
        let newer_writes = self
            .newer_writes
            .map(|newer| json!({"timeline": newer.timeline, "until": newer.until}));
        report.value["system_id"] = json!(system_id);
        report.value["former_owner"] = json!(self.previous_owner);
        report.value["above_timeline"] = json!(taken_timeline);
        report.value["newer_writes"] = json!(newer_writes);
        Ok(())
    }

    /// Writes the claim. Returns the timeline above which the database has to move, if there is one.
    async fn take_over(&self, local: &LocalCluster) -> Result<Option<u32>> {
        let repository = &self.repository;
        let system_id = &self.system_id;
        let hold = local.hold.as_ref().filter(|_| self.is_own_database);
        let released = hold.map(|hold| hold.id.as_str());
        if !self.has_foreign_wal {
            repository.take_over(system_id, &local.incarnation, released).await?;
            return Ok(None);
        }
        let claimant = claimant(system_id, local);
        let unfinished = unfinished_owner(&local.incarnation);
        repository.take_over(system_id, &unfinished, released).await?;
        let taken_timeline = repository.finish_claim(claimant).await?;
        if local.admin.is_some() {
            wait_until_owner(repository, claimant).await?;
        }
        Ok(taken_timeline)
    }
}

/// Returns the end of the archive of a cluster with an external database, if this cluster lacks some of it.
async fn newer_files(
    node: &NodeArgs,
    repository: &BackupRepository,
    system_id: &str,
    local: &LocalCluster,
    owner: Option<&String>,
) -> Result<Option<NewerWrites>> {
    let Some(end) = state::archive_end(repository, system_id).await? else {
        return Ok(None);
    };
    let own = local.state(node).await?;
    // A successor may have its own copy of the database, whose writes the target does not show.
    let is_restored_copy = local.is_copy && !local.is_superseded;
    let is_successor = |owner: &String| *owner != local.incarnation && !local.former_incarnations.contains(owner);
    let has_successor_run =
        !is_restored_copy && owner.is_some_and(is_successor) && end.timeline > own.setting_or_default(&BACKUP_TIMELINE);
    let is_behind = has_successor_run || state::count_outdated(repository, system_id, &own).await? > 0;
    Ok(is_behind.then_some(NewerWrites {
        timeline: end.timeline,
        until: Some(end.time),
    }))
}

/// A restored copy claims the target that it came from. The primary's node then takes the other one over.
fn claimed_role(command: &ClaimCommand, local: &LocalCluster) -> TargetRole {
    let source = local.origin.as_ref().and_then(|origin| origin.target_id.as_ref());
    let is_from_second = local
        .target(TargetRole::Second)
        .is_some_and(|second| Some(&second.id) == source);
    match is_from_second && local.is_copy && !local.is_superseded {
        true => TargetRole::Second,
        false => command.target.role(),
    }
}

fn claimant<'a>(system_id: &'a str, local: &'a LocalCluster) -> Claimant<'a> {
    Claimant {
        system_id,
        owner: &local.incarnation,
        timeline: local.timeline,
        origin: local.origin.as_ref(),
    }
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

fn describe_newer_writes(newer: NewerWrites, local: &LocalCluster) -> String {
    // A cluster that has been the production one has run since its restore.
    let origin = local
        .origin
        .as_ref()
        .filter(|_| !local.is_superseded && !local.is_reverted());
    let timeline = newer.timeline;
    let until = newer
        .until
        .map(|until| format!(", up to {until:.0}"))
        .unwrap_or_default();
    let comparison = match origin.and_then(|origin| origin.last_commit) {
        Some(last_commit) => format!("This cluster was restored only up to {last_commit:.0}"),
        None => "This cluster is not known to have them".to_owned(),
    };
    format!("the backup target has newer writes on timeline {timeline}{until}. {comparison}")
}
