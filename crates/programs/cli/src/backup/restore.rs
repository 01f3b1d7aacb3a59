//! `conclave backup restore`.
//!
//! Everything is first downloaded and verified without touching the node's data. Only then are the cluster state and
//! the database replaced. If the command is interrupted between the two replacements, the node does not start, and the
//! command can be repeated.

use std::io::ErrorKind;

use anyhow::{Context, Result, bail};
use conclave_backup::plan::{Inventory, RestorePlan, Target};
use conclave_backup::state::{self, ArchivedState, RestorePoint};
use conclave_backup::{BackupRepository, Manifest, Programs, RestoreOptions, RestoredDatabase};
use conclave_cluster_state::database::Lsn;
use conclave_config::NodeConfig;
use conclave_consensus::{StoppedNode, cluster_incarnation};
use conclave_filesync::{FilePath, PACKS_DIR, StoppedChunkStore};
use conclave_net::{NetError, NodeIdentity};
use conclave_node::DataDirectoryLock;
use conclave_postgres::{REPLICATION_USER, SUPERUSER, StoppedDatabase};
use conclave_runtime::account::Account;
use serde_json::json;

use super::{choose_database, open_repository};
use crate::cluster::{NodeArgs, identity, lock_new_data_dir, lock_stopped_data_dir};

#[derive(clap::Args)]
pub(crate) struct RestoreCommand {
    #[command(flatten)]
    node: NodeArgs,
    /// Restore up to this time by the primary's clock, such as 2026-11-27T12:00:00Z [default: the latest point].
    #[arg(long, conflicts_with = "to_lsn")]
    to_time: Option<jiff::Timestamp>,
    /// Restore up to this WAL position, such as 16/B374D848.
    #[arg(long)]
    to_lsn: Option<Lsn>,
    /// Start from this base backup [default: the latest one before the target].
    #[arg(long)]
    backup: Option<String>,
    /// Follow this timeline [default: the newest one that continues the backup].
    #[arg(long)]
    timeline: Option<u32>,
    /// System identifier of the database, if the backup target holds several.
    #[arg(long)]
    database: Option<String>,
    /// Confirm that this node's database is replaced. The old one is kept in `postgres/data.old`.
    #[arg(long)]
    replace_database: bool,
    /// Confirm that the other nodes' data is discarded. They must be wiped before they join again.
    #[arg(long)]
    give_up_other_nodes: bool,
    /// Restore only the database, and leave the files and Consul keys as they are.
    #[arg(long)]
    database_only: bool,
    /// Restore even if some files are missing or damaged in the backup target. They are left out.
    #[arg(long)]
    allow_missing_files: bool,
}

/// The backup and the WAL that a restore uses.
pub(super) struct RestoreSource {
    pub(super) repository: BackupRepository,
    pub(super) system_id: String,
    pub(super) plan: RestorePlan,
    inventory: Inventory,
    target: Target,
}

impl RestoreSource {
    pub(super) async fn plan(
        repository: BackupRepository,
        system_id: String,
        target: Target,
        backup: Option<&str>,
        timeline: Option<u32>,
    ) -> Result<Self> {
        let contents = repository.contents(&system_id).await?;
        if let Some((id, reason)) = backup.and_then(|id| contents.unusable.get_key_value(id)) {
            bail!("backup {id} cannot be used: {reason}");
        }
        let (plan, inventory) = (contents.inventory.plan(target, backup, timeline)?, contents.inventory);
        Ok(Self {
            repository,
            system_id,
            plan,
            inventory,
            target,
        })
    }

    pub(super) fn manifest(&self) -> Result<&Manifest> {
        self.inventory
            .backups
            .get(&self.plan.backup)
            .context("the planned backup is not listed")
    }

    /// Recovers the database in a separate directory.
    pub(super) async fn recover(&self, node: &NodeArgs, options: &RestoreOptions) -> Result<RestoredDatabase> {
        if !node.is_json() {
            let (backup, segments) = (&self.plan.backup, self.plan.segments.len());
            eprintln!(
                "recovering backup {backup} and {segments} WAL segments in {} …",
                options.work.display()
            );
        }
        Ok(conclave_backup::restore(&self.repository, self.manifest()?, &self.plan, options).await?)
    }

    /// Returns the files and Consul keys for the point in time that the restored database has reached.
    pub(super) async fn state(&self, restored: &RestoredDatabase) -> Result<Option<ArchivedState>> {
        let time = if let Target::Time(time) = self.target {
            Some(time)
        } else {
            None
        };
        let point = RestorePoint {
            lsn: restored.reached,
            time,
        };
        Ok(state::state_at(
            &self.repository,
            &self.inventory,
            &self.system_id,
            self.plan.timeline,
            point,
        )
        .await?)
    }
}

fn is_pack(path: &FilePath) -> bool {
    path.first_component() == PACKS_DIR.as_bytes()
}

pub(super) fn describe_missing(missing: &[FilePath]) -> String {
    const MAX_LISTED: usize = 5;
    let names: Vec<String> = missing.iter().take(MAX_LISTED).map(ToString::to_string).collect();
    let more = if missing.len() > MAX_LISTED { ", …" } else { "" };
    let note = match missing.iter().any(is_pack) {
        true => " (a pack holds files of deployments, whose operations fail without it)",
        false => "",
    };
    format!(
        "the contents of {} files are missing or damaged in the backup target: {}{more}{note}",
        missing.len(),
        names.join(", ")
    )
}

/// The result of restoring the files.
#[derive(Default)]
struct RestoredFiles {
    /// Number of restored files, or `None` if the files were left unchanged.
    restored: Option<usize>,
    missing: Vec<FilePath>,
    ends_early_at: Option<Lsn>,
}

impl RestoreCommand {
    async fn source(&self, config: &NodeConfig, own_database: Option<&str>) -> Result<RestoreSource> {
        let target = match (self.to_time, self.to_lsn) {
            (Some(time), _) => Target::Time(time),
            (None, Some(lsn)) => Target::Lsn(lsn),
            (None, None) => Target::Latest,
        };
        let repository = open_repository(config)?;
        let system_id = choose_database(&repository, self.database.clone(), own_database).await?;
        RestoreSource::plan(repository, system_id, target, self.backup.as_deref(), self.timeline).await
    }

    /// Makes a new node the only member of the archived cluster. It does not start until the restore has finished.
    async fn initialize(&self, config: &NodeConfig) -> Result<DataDirectoryLock> {
        let passphrase_file = config
            .backup
            .as_ref()
            .and_then(|backup| backup.passphrase_file.as_ref());
        let passphrase_file = passphrase_file.filter(|_| !self.database_only).context(
            "this node must be initialized before it is restored: set `backup.passphrase_file` to restore the archived \
             keys, or run `conclave cluster restore` or `conclave cluster init` first, and do not start the node yet",
        )?;
        let source = self.source(config, None).await?;
        let backup = state::read_keys(&source.repository, &source.system_id, passphrase_file).await?;
        let dir = lock_new_data_dir(config).await?;
        open_database(config)?.begin_replacing()?;
        let (address, ports) = (config.node.address.to_string(), conclave_node::advertised_ports(config));
        conclave_consensus::restore(&config.data_dir, &config.node.name, &address, ports, backup).await?;
        Ok(dir)
    }

    fn check_confirmed(&self, config: &NodeConfig, stopped: &StoppedNode, database: &StoppedDatabase) -> Result<()> {
        let others = stopped.other_nodes();
        if !others.is_empty() && !self.give_up_other_nodes {
            bail!(
                "{} are in this cluster and may have newer data. A restore turns this node into a single-node cluster: \
                 the other nodes must be stopped, and wiped before they join again. To confirm, add --give-up-other-nodes",
                others.join(", ")
            );
        }
        if database.has_data() && !database.is_being_replaced() && !self.replace_database {
            bail!(
                "this node already has a database. To replace it, add --replace-database; the old one is kept in {}",
                config.data_dir.join("postgres/data.old").display()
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

    /// Downloads the files' contents, and changes the state of `stopped` in memory.
    async fn restore_files(
        &self,
        config: &NodeConfig,
        source: &RestoreSource,
        restored: &RestoredDatabase,
        stopped: &mut StoppedNode,
        is_new: bool,
    ) -> Result<RestoredFiles> {
        let archived = match source.state(restored).await {
            Err(error) if self.database_only && self.allow_missing_files => {
                eprintln!("warning: the directories of deployments may be incomplete: {error:#}");
                None
            }
            archived => archived?,
        };
        let Some(ArchivedState {
            mut snapshot,
            ends_early_at,
        }) = archived
        else {
            return Ok(RestoredFiles::default());
        };
        if self.database_only {
            // The restored database refers to the packs of its own time, which may have been collected since.
            snapshot.retain_files(is_pack);
        } else if let Some(end) = ends_early_at.filter(|_| !self.allow_missing_files) {
            bail!(
                "the database reaches {}, but files are archived only up to {end}: restore to that position with \
                 `--to-lsn {end}`, or add --allow-missing-files",
                restored.reached
            );
        }
        if !self.node.is_json() {
            eprintln!("restoring {} files …", snapshot.files().count());
        }
        let store = StoppedChunkStore::open(&config.data_dir)?;
        let missing = state::fetch_files(&source.repository, &source.system_id, &snapshot, Some(store)).await?;
        if !missing.is_empty() && !self.allow_missing_files {
            bail!(
                "{}. To restore everything else, add --allow-missing-files",
                describe_missing(&missing)
            );
        }
        snapshot.remove_files(&missing);
        if self.database_only {
            stopped.apply(snapshot.into_additions())?;
            return Ok(RestoredFiles {
                missing,
                ..RestoredFiles::default()
            });
        }
        if is_new {
            // A state from `conclave cluster restore` refers to file contents that this node does not have.
            stopped.forget_files();
        }
        for command in snapshot.commands(stopped.state()) {
            stopped.apply(command)?;
        }
        let restored = Some(snapshot.files().count());
        Ok(RestoredFiles {
            restored,
            missing,
            ends_early_at,
        })
    }
}

fn open_database(config: &NodeConfig) -> Result<StoppedDatabase> {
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
    // Only a missing identity means a new node. An unreadable or damaged one is reported below.
    let _dir = match NodeIdentity::load(&conclave_consensus::identity_dir(&config.data_dir)) {
        Err(NetError::File { source, .. }) if source.kind() == ErrorKind::NotFound => {
            command.initialize(&config).await?
        }
        _ => lock_stopped_data_dir(&config).await?,
    };
    let identity = identity(&config)?;
    let mut stopped = StoppedNode::open(&config.data_dir).await?;
    let database = open_database(&config)?;
    command.check_confirmed(&config, &stopped, &database)?;
    let current = stopped.state().database().clone();
    let source = command.source(&config, current.system_id.as_deref()).await?;
    let (system_id, incarnation) = (source.system_id.clone(), cluster_incarnation(stopped.state()));
    let owner = source
        .repository
        .owner(&system_id)
        .await?
        .filter(|owner| *owner != incarnation);
    let options = RestoreOptions {
        programs: Programs {
            bin: database.bin().to_owned(),
            account: Account::for_children(&config.accounts.postgres)?,
        },
        work: database.work_dir(),
        socket_dir: database.socket_dir().to_owned(),
        target: source.target,
        passwords: vec![
            (SUPERUSER.into(), conclave_postgres::superuser_password(&identity)),
            (
                REPLICATION_USER.into(),
                conclave_postgres::replication_password(&identity),
            ),
        ],
        above_timeline: current.last_timeline,
    };
    let restored = source.recover(node, &options).await?;
    let files = command
        .restore_files(&config, &source, &restored, &mut stopped, !database.has_data())
        .await;
    let files = files.or_else(|error| {
        conclave_backup::clear(&options.work)
            .map_err(Into::into)
            .and(Err(error))
    })?;

    database.begin_replacing()?;
    conclave_worker::discard_results(&config.data_dir).context("remove the undelivered results of operations")?;
    let peer_address = conclave_net::host_port(&config.node.address, config.ports.peer);
    let recovered = stopped
        .recover_with_database(&peer_address, system_id.clone(), restored.timeline)
        .await?;
    database.replace(&restored.data)?;
    conclave_backup::clear(&options.work)?;

    let missing: Vec<String> = files.missing.iter().map(ToString::to_string).collect();
    let value = json!({
        "system_id": system_id, "backup": source.plan.backup, "node_id": recovered.node, "given_up": recovered.removed_nodes,
        "timeline": restored.timeline, "reached_lsn": restored.reached.to_string(), "last_commit": restored.last_commit,
        "backups_belong_to": owner, "files": files.restored, "missing_files": missing,
        "files_end_at": files.ends_early_at.map(|end| end.to_string()),
    });
    let mut lines = report(&command, &source, &restored, &files);
    if !recovered.removed_nodes.is_empty() {
        lines.push(format!(
            "this node is now a single-node cluster; {} must never start again with their old data: wipe them and join them again",
            recovered.removed_nodes.join(", ")
        ));
    }
    lines.push(format!(
        "start this node with `conclave manager --config {}`, check the data, and create a new backup",
        node.config_file().display()
    ));
    if let Some(owner) = owner {
        lines.push(format!(
            "the backups belong to cluster {owner}, so this cluster can only read them. If that cluster is permanently \
             gone, run `conclave backup claim`; otherwise give this cluster its own backup.target"
        ));
    }
    node.print_result(&value, &lines.join("\n"));
    Ok(())
}

fn report(
    command: &RestoreCommand,
    source: &RestoreSource,
    restored: &RestoredDatabase,
    files: &RestoredFiles,
) -> Vec<String> {
    let last = match restored.last_commit {
        Some(at) => format!("its last commit is from {at}"),
        None => "it has no commit after the backup".to_owned(),
    };
    let (backup, reached, timeline) = (&source.plan.backup, restored.reached, restored.timeline);
    let mut lines = vec![format!(
        "restored the database from backup {backup}, up to {reached} on timeline {timeline}; {last}"
    )];
    lines.push(match (files.restored, files.ends_early_at) {
        (Some(count), None) => format!("restored {count} files and the Consul keys to the same point"),
        (Some(count), Some(end)) => format!("warning: restored {count} files and the Consul keys only up to {end}"),
        (None, _) if command.database_only => "the files and Consul keys were left as they are".to_owned(),
        (None, _) => {
            "warning: no files were archived at that point, so the files and Consul keys were left as they are"
                .to_owned()
        }
    });
    if !files.missing.is_empty() {
        lines.push(format!("warning: {}", describe_missing(&files.missing)));
    }
    lines
}
