//! `conclave backup restore`.
//!
//! Everything is first downloaded and verified without touching the node's data. Only then are the cluster state and
//! the database replaced. If the command is interrupted between the two replacements, the node does not start, and the
//! command can be repeated.

mod external;

use std::io::ErrorKind;

use anyhow::{Context, Result, bail};
use conclave_backup::plan::Target;
use conclave_backup::{RecoveredServer, RestoreOptions, RestoreSource, RestoredDatabase, state};
use conclave_cluster_state::backup::RestoreHold;
use conclave_cluster_state::database::Lsn;
use conclave_cluster_state::settings::{
    BACKUP_CLEANUP, BACKUP_PROGRESS, BACKUP_PRUNE_ERROR, RESTORE_HOLD, RESTORE_ORIGIN,
};
use conclave_config::NodeConfig;
use conclave_consensus::{IrreversibleStep, MemberResponses, StepKind, StoppedNode, cluster_incarnation};
use conclave_net::{NetError, NodeIdentity};
use conclave_node::{DataDirectoryLock, describe_missing_files, describe_undecryptable};
use conclave_postgres::{REPLICATION_USER, SUPERUSER, StoppedDatabase};
use conclave_runtime::account::Account;
use conclave_runtime::clock;
use conclave_store::RecoveredStore;
use serde_json::json;

use super::restore_files::RestoredFiles;
use super::{choose_database, configured_target, progress, restore_keys};
use crate::cluster::{NodeArgs, identity, lock_new_data_dir, lock_stopped_data_dir, settings};

/// A cluster that archives commits every few seconds, so a longer pause means that it was down or that WAL was lost.
const MAX_COMMIT_PAUSE: jiff::SignedDuration = jiff::SignedDuration::from_secs(15);

#[derive(clap::Args)]
pub(crate) struct RestoreCommand {
    #[command(flatten)]
    pub(super) node: NodeArgs,
    /// Restore up to this time by the primary's clock, such as 2026-11-27T12:00:00Z [default: the latest point].
    #[arg(long, conflicts_with = "to_lsn")]
    to_time: Option<jiff::Timestamp>,
    /// Restore up to this WAL position, such as 16/B374D848.
    #[arg(long)]
    to_lsn: Option<Lsn>,
    /// Start from this base backup [default: the latest one before the target].
    #[arg(long)]
    backup: Option<String>,
    /// Follow this timeline [default: the one that was current at --to-time, or else the newest].
    #[arg(long)]
    timeline: Option<u32>,
    /// System identifier of the database, if the backup target holds several.
    #[arg(long)]
    database: Option<String>,
    /// Confirm that this node's database is replaced. The old one is kept in `postgres/data.old`, with a number
    /// appended if that exists.
    #[arg(long)]
    replace_database: bool,
    /// Confirm that the other nodes' data is discarded. They must be wiped before they join again.
    #[arg(long)]
    give_up_other_nodes: bool,
    /// Restore only the database, and leave the files and Consul keys as they are.
    #[arg(long)]
    pub(super) database_only: bool,
    /// Restore even if some files are missing or damaged in the backup target. They are left out.
    #[arg(long)]
    pub(super) allow_missing_files: bool,
    /// Restore even if the keys cannot decrypt some secrets. Their values must be set again.
    #[arg(long)]
    allow_missing_keys: bool,
    /// With an external database, restore on a new node although the original cluster runs. `external_database` must
    /// name a copy of the database.
    #[arg(long)]
    rehearsal: bool,
}

/// A restore that is complete in the working directory and in memory, and has not changed the node yet.
struct Prepared {
    database: RestoredDatabase,
    files: RestoredFiles,
    /// Descriptions of the values that the keys cannot decrypt.
    lost_values: Vec<String>,
}

impl RestoreCommand {
    async fn source(&self, config: &NodeConfig, own_database: Option<&str>) -> Result<RestoreSource> {
        let target = match (self.to_time, self.to_lsn) {
            (Some(time), _) => Target::Time(time),
            (None, Some(lsn)) => Target::Lsn(lsn),
            (None, None) => Target::Latest,
        };
        let repository = configured_target(config)?.open().await?;
        let system_id = choose_database(&repository, self.database.clone(), own_database).await?;
        Ok(RestoreSource::plan(repository, &system_id, target, self.backup.as_deref(), self.timeline).await?)
    }

    /// Makes a new node the only member of the archived cluster. It does not start until the restore has finished. Also
    /// returns the number of newer versions of the keys that could not be used.
    async fn initialize(&self, config: &NodeConfig) -> Result<(DataDirectoryLock, usize)> {
        let passphrase_file = config
            .backup
            .as_ref()
            .and_then(|backup| backup.passphrase_file.as_ref());
        passphrase_file.filter(|_| !self.database_only).context(
            "this node must be initialized before it is restored: set `backup.passphrase_file` to restore the archived \
             keys, or run `conclave cluster restore` or `conclave cluster init` first, and do not start the node yet",
        )?;
        let source = self.source(config, None).await?;
        conclave_node::programs_for(config, &source.manifest)?;
        let keys = state::read_keys(&source.repository, source.system_id()).await?;
        let dir = lock_new_data_dir(config).await?;
        // A rehearsal beside the original cluster is allowed, because the restored cluster is held.
        let responses = keys.backup.contact_members().await?;
        if let Some(running) = responses.running() {
            eprintln!(
                "warning: the original cluster is still running: {running} responded. Use this copy only for a \
                 rehearsal, and do not run `conclave backup claim`"
            );
        }
        open_database(config)?.begin_replacing()?;
        let address = config.node.address.to_string();
        let ports = conclave_node::advertised_ports(config);
        conclave_consensus::restore(
            &config.data_dir,
            &config.node.name,
            &address,
            ports,
            keys.backup,
            &responses,
        )
        .await?;
        Ok((dir, keys.skipped))
    }

    fn check_replacement(&self, config: &NodeConfig, database: &StoppedDatabase) -> Result<()> {
        if database.has_data() && !database.is_being_replaced() && !self.replace_database {
            bail!(
                "this node already has a database. To replace it, add --replace-database; the old one is kept in {}",
                config
                    .data_dir
                    .join("postgres")
                    .join(database.unused_kept_name())
                    .display()
            );
        }
        Ok(())
    }

    fn check_confirmed(&self, config: &NodeConfig, stopped: &StoppedNode) -> Result<()> {
        let others = stopped.other_nodes();
        if !others.is_empty() && !self.give_up_other_nodes {
            bail!(
                "{} are in this cluster and may have newer data. A restore turns this node into a single-node cluster: \
                 the other nodes must be stopped, and wiped before they join again. To confirm, \
                 add --give-up-other-nodes",
                others.join(", ")
            );
        }
        if let Some(worker) = conclave_worker::worker_processes(&config.data_dir).first() {
            bail!(
                "a management worker is still running operations on this node: stop it with `kill {}`",
                worker.pid
            );
        }
        Ok(())
    }

    /// Checks the secrets of the recovered database, and keeps its work from starting automatically.
    async fn adapt_database(
        &self,
        server: &RecoveredServer,
        source: &RestoreSource,
        stopped: &mut StoppedNode,
        identity: &NodeIdentity,
    ) -> Result<Vec<String>> {
        let client = server.connect(conclave_postgres::DATABASE).await?;
        let store = RecoveredStore(client.context("the backup has no database of a manager")?);
        let archive = restore_keys::KeyArchive {
            repository: &source.repository,
            system_id: source.system_id(),
            timeline: source.plan.timeline,
        };
        let lost = restore_keys::check(&store, &archive, stopped, &identity.cluster_key).await?;
        // A node from `conclave cluster init` is known to lack the keys.
        let should_have_keys = identity.cluster_id == source.manifest.cluster_id;
        if !lost.is_empty() && should_have_keys && !self.allow_missing_keys {
            bail!(
                "{}. Wipe data_dir, and start again with a newer state backup or with the right passphrase. To restore \
                 everything else, add --allow-missing-keys",
                describe_undecryptable(&lost)
            );
        }
        let agents = store.agent_endpoints().await?;
        crate::cluster::stranded_agents::warn_about_single_node(&self.node.load()?, agents);
        store.mark_agents_restored().await?;
        store.hold(conclave_postgres::USER).await?;
        Ok(lost)
    }

    async fn prepare(
        &self,
        config: &NodeConfig,
        source: &RestoreSource,
        stopped: &mut StoppedNode,
        database: &StoppedDatabase,
    ) -> Result<Prepared> {
        let segment_size = source.manifest.segment_size;
        if !segment_size.is_supported_by(stopped.state().cluster_version()) {
            bail!(
                "backup {} has WAL segments of {} MiB, which version 0.4 cannot use, and this cluster still admits \
                 that version. Finalize its upgrade first, or restore on a new node",
                source.manifest.id,
                segment_size.mebibytes()
            );
        }
        let identity = identity(config)?;
        let options = RestoreOptions {
            programs: conclave_node::programs_for(config, &source.manifest)?,
            work: database.work_dir(),
            socket_dir: database.socket_dir().to_owned(),
            passwords: vec![
                (SUPERUSER.into(), conclave_postgres::superuser_password(&identity)),
                (
                    REPLICATION_USER.into(),
                    conclave_postgres::replication_password(&identity),
                ),
            ],
            above_timeline: stopped.state().database().last_timeline,
            reserved_bytes: 0,
            report: progress::printer(&self.node),
        };
        let server = conclave_backup::recover(source, &options).await?;
        let lost_values = self.adapt_database(&server, source, stopped, &identity).await;
        let restored = server.finish().await?;
        let lost_values = lost_values?;
        let files = self
            .restore_files(config, source, &restored, stopped, !database.has_data())
            .await?;
        let data = std::fs::File::open(&restored.data)?;
        nix::unistd::syncfs(data).context("write the restored database to disk")?;
        // The download can take hours, during which a node may have started.
        let responses = ensure_cluster_stopped(config, stopped).await?;
        let name = &config.node.name;
        let action = format!(
            "{name} restored backup {} up to {}",
            source.plan.backup, restored.reached
        );
        let evidence = format!(
            "the operator's chosen backup was recovered and checked; {}",
            responses.describe()
        );
        stopped.apply(IrreversibleStep::new(StepKind::BackupRestored, name, &action, &evidence).command())?;
        Ok(Prepared {
            database: restored,
            files,
            lost_values,
        })
    }
}

async fn ensure_cluster_stopped(config: &NodeConfig, stopped: &StoppedNode) -> Result<MemberResponses> {
    let responses = stopped.contact_members(&identity(config)?).await?;
    responses.check_all_stopped("Stop all nodes first, because the restore would create a second cluster")?;
    Ok(responses)
}

pub(crate) fn open_database(config: &NodeConfig) -> Result<StoppedDatabase> {
    let account = Account::for_children(&config.accounts.postgres)?;
    Ok(StoppedDatabase::open(
        &config.data_dir,
        config.postgres_bin_dir.as_deref(),
        account,
    )?)
}

pub(super) async fn run(command: RestoreCommand) -> Result<()> {
    let node = &command.node;
    let config = node.load()?;
    settings::warn_about_ignored_target(node, &config)?;
    match &config.external_database {
        Some(section) => external::run(&command, &config, section).await,
        None => restore_with_database(command, config).await,
    }
}

async fn restore_with_database(command: RestoreCommand, config: NodeConfig) -> Result<()> {
    let node = &command.node;
    // Only a missing identity means a new node. An unreadable or damaged one is reported below.
    let (_dir, skipped_keys) = match NodeIdentity::load(&conclave_consensus::identity_dir(&config.data_dir)) {
        Err(NetError::File { source, .. }) if source.kind() == ErrorKind::NotFound => {
            command.initialize(&config).await?
        }
        _ => (lock_stopped_data_dir(&config).await?, 0),
    };
    let mut stopped = crate::cluster::salvage_state(&config).await?;
    let database = open_database(&config)?;
    command.check_confirmed(&config, &stopped)?;
    command.check_replacement(&config, &database)?;
    ensure_cluster_stopped(&config, &stopped).await?;
    let own_database = stopped.state().database().system_id.clone();
    let source = command.source(&config, own_database.as_deref()).await?;
    let owner = source.repository.owner(source.system_id()).await?;
    let other_owner = owner.filter(|owner| *owner != cluster_incarnation(stopped.state()));
    // Even the latest archived point can precede work that has already run.
    let hold = RestoreHold {
        id: uuid::Uuid::new_v4().to_string(),
        since: clock::now(),
    };
    stopped.apply(RESTORE_HOLD.put(&hold))?;
    stopped.apply(BACKUP_CLEANUP.clear())?;
    stopped.apply(BACKUP_PROGRESS.clear())?;
    stopped.apply(BACKUP_PRUNE_ERROR.clear())?;
    let cluster_settings = settings::for_restored_node(node, &mut stopped)?;
    let prepared = command.prepare(&config, &source, &mut stopped, &database).await;
    let prepared = prepared.inspect_err(|_| {
        if let Err(error) = conclave_backup::clear(&database.work_dir()) {
            eprintln!("warning: {error}");
        }
    })?;

    let restored = &prepared.database;
    stopped.apply(RESTORE_ORIGIN.put(&source.origin(restored)))?;
    let kept_name = database.unused_kept_name();
    let kept_path = config.data_dir.join("postgres").join(&kept_name);
    let kept_database = database.has_data().then(|| kept_path.display().to_string());
    database.begin_replacing()?;
    conclave_worker::discard_results(&config.data_dir).context("remove the undelivered results of operations")?;
    let peer_address = conclave_net::host_port(&config.node.address, config.ports.peer);
    let recovered = stopped
        .recover_with_database(&peer_address, source.system_id().to_owned(), restored.timeline)
        .await?;
    cluster_settings.write_copy(&config.data_dir)?;
    database.replace_keeping(&restored.data, &kept_name)?;
    conclave_backup::clear(&database.work_dir())?;

    let files = &prepared.files;
    let missing: Vec<String> = files.missing.iter().map(ToString::to_string).collect();
    let value = json!({
        "system_id": source.system_id(), "backup": source.plan.backup, "node_id": recovered.node,
        "given_up": recovered.removed_nodes, "timeline": restored.timeline, "reached_lsn": restored.reached.to_string(),
        "last_commit": restored.last_commit, "backups_belong_to": other_owner, "held": true,
        "source_timeline": source.plan.timeline, "kept_database": kept_database,
        "abandoned_timelines": source.abandoned_timelines(),
        "files": files.restored, "missing_files": missing,
        "files_end_at": files.ends_early_at.map(|end| end.to_string()),
        "files_uncertain_until": files.uncertain_until,
        "undecryptable_values": prepared.lost_values, "skipped_keys": skipped_keys,
    });
    let mut lines = report(&command, &source, &prepared);
    if let Some(kept) = kept_database {
        lines.push(format!(
            "the replaced database is in {kept}: delete it when you no longer need it"
        ));
    }
    lines.extend(recovered.damage_warning());
    if skipped_keys > 0 {
        lines.push(format!("warning: {}", restore_keys::describe_skipped(skipped_keys)));
    }
    if !recovered.removed_nodes.is_empty() {
        lines.push(format!(
            "this node is now a single-node cluster; {} must never start again with their old data: wipe them and \
             join them again. Clients of the Consul API will need the new `conclave consul token`",
            recovered.removed_nodes.join(", ")
        ));
    }
    lines.push(format!(
        "start this node with `conclave manager --config {}`, and check the data",
        node.config_file().display()
    ));
    lines.push(describe_hold(other_owner));
    node.print_result(&value, &lines.join("\n"));
    Ok(())
}

fn describe_hold(other_owner: Option<String>) -> String {
    match other_owner {
        Some(owner) => format!(
            "the backups belong to cluster {owner}, so this cluster only reads them, and is held: it resumes and \
             starts nothing automatically. If that cluster is permanently gone, run `conclave backup claim`. \
             `conclave backup hold list` shows the held work"
        ),
        None => "this cluster is held: it resumes and starts nothing automatically. Review the work in \
            `conclave backup hold list`, and stop what must not run again with `conclave backup hold cancel`. Then run \
            `conclave backup hold release --all`, and create a new backup"
            .to_owned(),
    }
}

fn describe_abandoned(timeline: u32) -> String {
    format!(
        "warning: timeline {timeline} was abandoned, for example by an earlier restore, and may have writes that this \
         restore lacks. To restore those instead, repeat this command with --timeline {timeline}"
    )
}

fn report(command: &RestoreCommand, source: &RestoreSource, prepared: &Prepared) -> Vec<String> {
    let restored = &prepared.database;
    let files = &prepared.files;
    let last = match restored.last_commit {
        Some(at) => format!("its last commit is from {at}"),
        None => "it has no commit after the backup".to_owned(),
    };
    let backup = &source.plan.backup;
    let reached = restored.reached;
    let timeline = restored.timeline;
    let mut lines = vec![format!(
        "restored the database from backup {backup}, up to {reached} on timeline {timeline}; {last}"
    )];
    let plan = &source.plan;
    let wants_latest = source.target == Target::Latest && command.timeline.is_none();
    if wants_latest {
        lines.extend(source.abandoned_timelines().into_iter().map(describe_abandoned));
    }
    if wants_latest && plan.timeline < plan.last_timeline {
        lines.push(format!(
            "warning: this is the end of timeline {}. Backup {backup} does not lead to the newer timeline {}",
            plan.timeline, plan.last_timeline
        ));
    }
    let last_commit = restored.last_commit.unwrap_or(source.manifest.ended_at);
    if let Some(time) = command.to_time.filter(|time| source.target != Target::Time(*time)) {
        lines.push(format!(
            "the cluster was idle from {last_commit:.0} until {time:.0}, so no change is missing"
        ));
    } else if let Some(time) = command
        .to_time
        .filter(|time| time.duration_since(last_commit) > MAX_COMMIT_PAUSE)
    {
        lines.push(format!(
            "warning: timeline {} has no commit between {last_commit:.0} and {time:.0}. The cluster was down, used \
             another timeline, or did not archive those writes: `conclave backup list` shows the timelines",
            source.plan.timeline
        ));
    }
    lines.push(match (files.restored, files.ends_early_at) {
        (Some(count), None) => format!("restored {count} files and the Consul keys to the same point"),
        (Some(count), Some(end)) => format!("warning: restored {count} files and the Consul keys only up to {end}"),
        (None, _) if command.database_only => "the files and Consul keys were left as they are".to_owned(),
        (None, _) => {
            "warning: no files were archived at that point, so the files and Consul keys were left as they are"
                .to_owned()
        }
    });
    if let Some(time) = files.uncertain_until {
        lines.push(format!(
            "warning: archiving was interrupted from before this point until {time:.3}. Files and Consul keys that \
             changed meanwhile have their values of that time, and those that were deleted meanwhile are back"
        ));
    }
    if !files.missing.is_empty() {
        lines.push(format!("warning: {}", describe_missing_files(&files.missing)));
    }
    if !prepared.lost_values.is_empty() {
        lines.push(format!(
            "warning: {}. Set them again",
            describe_undecryptable(&prepared.lost_values)
        ));
    }
    lines
}
