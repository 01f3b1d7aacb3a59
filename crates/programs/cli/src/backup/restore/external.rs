//! `conclave backup restore` for a cluster with an external database.
//!
//! The command restores the files, the keys and the cluster state, and compares them with the database as it is. It
//! writes only the hold to the database, after all checks have passed.

use anyhow::{Context, Result, ensure};
use conclave_backup::BackupRepository;
use conclave_backup::state::{self, FilesAtTime};
use conclave_cluster_state::backup::external_archive_id;
use conclave_config::{ExternalDatabaseSection, NodeConfig};
use conclave_consensus::{IrreversibleStep, StepKind, StoppedNode, cluster_incarnation, identity_dir};
use conclave_filesync::{StoppedChunkStore, summarize_files};
use conclave_net::NodeIdentity;
use conclave_node::database_identity::FilePlan;
use conclave_node::{DataDirectoryLock, ExternalConnection, describe_missing_files, describe_undecryptable};
use serde_json::json;

use super::{RestoreCommand, describe_hold, ensure_cluster_stopped};
use crate::backup::restore_keys::{self, KeyArchive};
use crate::backup::{configured_target, progress};
use crate::cluster::{external_restore, identity, lock_new_data_dir, lock_stopped_data_dir, settings};

struct ExternalRestore<'a> {
    command: &'a RestoreCommand,
    config: &'a NodeConfig,
    repository: BackupRepository,
    system_id: String,
    warnings: Vec<String>,
}

impl ExternalRestore<'_> {
    /// Fails with a description of lost files, or turns it into a warning if the operator has allowed that loss.
    fn report_lost_files(&mut self, problem: String) -> Result<()> {
        ensure!(
            self.command.allow_missing_files,
            "{problem}. To restore everything else, add --allow-missing-files"
        );
        self.warnings.push(problem);
        Ok(())
    }

    async fn read_archive(&mut self) -> Result<FilesAtTime> {
        let mut time = self.command.to_time;
        let mut timeline = self.command.timeline;
        if let Some(id) = &self.command.backup {
            let backups = self.repository.base_backups(&self.system_id).await?.inventory.backups;
            let backup = backups
                .get(id)
                .with_context(|| format!("the target has no backup {id}"))?;
            time = Some(backup.ended_at);
            timeline = Some(backup.timeline);
        }
        let archived = state::files_at(&self.repository, &self.system_id, time, timeline).await?;
        if !archived.is_complete {
            self.report_lost_files(format!(
                "records of the files are missing after {:.0}",
                archived.reached
            ))?;
        } else if time.is_some_and(|time| time > archived.reached) {
            self.warnings
                .push("the archive ends before the requested time".to_owned());
        }
        Ok(archived)
    }

    /// Makes a new node the only member of the archived cluster.
    async fn initialize(&mut self) -> Result<DataDirectoryLock> {
        let config = self.config;
        ensure!(
            self.repository.has_passphrase(),
            "the cluster's keys are needed first: set `backup.passphrase_file`, or run `conclave cluster restore`"
        );
        let keys = state::read_keys(&self.repository, &self.system_id).await?;
        if keys.skipped > 0 {
            self.warnings.push(restore_keys::describe_skipped(keys.skipped));
        }
        let responses = keys.backup.contact_members().await?;
        if !self.command.rehearsal {
            responses.check_all_stopped(
                "Stop all of its nodes first. To test the backup with a copy of the database, add --rehearsal",
            )?;
        }
        let lock = lock_new_data_dir(config).await?;
        external_restore::begin(config)?;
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
        Ok(lock)
    }

    /// Downloads the contents, and changes the state of `stopped` in memory. Returns the files without contents.
    async fn restore_files(&mut self, archived: &mut FilesAtTime, stopped: &mut StoppedNode) -> Result<Vec<String>> {
        let config = self.config;
        let snapshot = &mut archived.snapshot;
        // A node that has never run has no contents for the files in a state from `conclave cluster restore`.
        let is_new = conclave_node::unfinished_restore_file(config).exists() || !config.data_dir.join("files").exists();
        if is_new {
            // A node keeps each content in its chunk store, and again as a file.
            conclave_backup::check_space(&config.data_dir, 2 * snapshot.content_bytes(), "restoring the files")?;
            external_restore::begin(config)?;
            stopped.forget_files();
        }
        let store = Some(StoppedChunkStore::open(&config.data_dir)?);
        let report = progress::printer(&self.command.node);
        let missing = state::fetch_files(&self.repository, &self.system_id, snapshot, store, &*report).await?;
        if !missing.is_empty() {
            self.report_lost_files(describe_missing_files(&missing))?;
        }
        snapshot.remove_files(&missing);
        for command in snapshot.commands(stopped.state()) {
            stopped.apply(command)?;
        }
        Ok(missing.iter().map(ToString::to_string).collect())
    }

    async fn compare_files(&mut self, database: &ExternalConnection, stopped: &StoppedNode) -> Result<FilePlan> {
        let references = database.store.file_references().await?;
        let plan = FilePlan::new(stopped.state().files(), &references);
        if !plan.missing.is_empty() {
            self.report_lost_files(format!(
                "the database needs files that the archive lacks at that point: {}. If the database was restored, \
                 give its time with --to-time",
                summarize_files(&plan.missing)
            ))?;
        }
        if !plan.quarantined.is_empty() {
            let files = summarize_files(&plan.quarantined);
            self.warnings.push(format!(
                "files that the database does not know move into quarantine: {files}"
            ));
        }
        Ok(plan)
    }

    /// Describes the values that the keys cannot decrypt.
    async fn check_secrets(
        &mut self,
        database: &ExternalConnection,
        timeline: u32,
        stopped: &mut StoppedNode,
    ) -> Result<Vec<String>> {
        let archive = KeyArchive {
            repository: &self.repository,
            system_id: &self.system_id,
            timeline,
        };
        let cluster_key = identity(self.config)?.cluster_key;
        let lost = restore_keys::check(&database.store, &archive, stopped, &cluster_key).await?;
        if !lost.is_empty() {
            let problem = describe_undecryptable(&lost);
            ensure!(
                self.command.allow_missing_keys,
                "{problem}. To restore everything else, add --allow-missing-keys"
            );
            self.warnings.push(format!("{problem}. Set them again"));
        }
        Ok(lost)
    }
}

fn check_options(command: &RestoreCommand) -> Result<()> {
    let database_options = [
        ("--to-lsn", command.to_lsn.is_some()),
        ("--database", command.database.is_some()),
        ("--database-only", command.database_only),
        ("--replace-database", command.replace_database),
    ];
    for (option, is_given) in database_options {
        ensure!(
            !is_given,
            "{option} does not apply to an external database: restore that with its own tools"
        );
    }
    ensure!(
        command.backup.is_none() || command.to_time.is_none() && command.timeline.is_none(),
        "with an external database, --backup selects the time and the timeline: omit --to-time and --timeline"
    );
    Ok(())
}

/// Returns the ID of the cluster that owns the database.
async fn read_cluster_id(section: &ExternalDatabaseSection) -> Result<String> {
    let database = ExternalConnection::open(section).await?;
    let cluster_id = database.cluster_id().context(
        "the external database is empty or has no cluster ID, and backups do not contain it: restore it with its own \
         tools first, or check `external_database`",
    )?;
    Ok(cluster_id.to_owned())
}

pub(super) async fn run(
    command: &RestoreCommand,
    config: &NodeConfig,
    section: &ExternalDatabaseSection,
) -> Result<()> {
    check_options(command)?;
    let node = &command.node;
    let repository = configured_target(config)?.open().await?;
    let cluster_id = read_cluster_id(section).await?;
    let system_id = external_archive_id(&cluster_id);
    ensure!(
        repository.databases().await?.contains(&system_id),
        "the backup target has nothing of cluster {cluster_id}, which owns the external database: check \
         `backup.target` and `external_database`"
    );
    external_restore::connect(section, &cluster_id).await?;
    let owner = repository.owner(&system_id).await?;
    let mut restore = ExternalRestore {
        command,
        config,
        repository,
        system_id,
        warnings: Vec::new(),
    };
    let mut archived = restore.read_archive().await?;
    let _lock = if NodeIdentity::exists(&identity_dir(&config.data_dir)) {
        lock_stopped_data_dir(config).await?
    } else {
        restore.initialize().await?
    };
    ensure!(
        identity(config)?.cluster_id == cluster_id,
        "this node does not belong to cluster {cluster_id}, which owns the external database: restore on a new node, \
         and do not run `conclave cluster init` there"
    );
    let mut stopped = crate::cluster::salvage_state(config).await?;
    command.check_confirmed(config, &stopped)?;
    let other_owner = owner.filter(|owner| *owner != cluster_incarnation(stopped.state()));
    let cluster_settings = settings::for_restored_node(node, &mut stopped)?;
    let mut missing = restore.restore_files(&mut archived, &mut stopped).await?;

    // The download can take hours, during which a node may have started.
    let responses = ensure_cluster_stopped(config, &stopped).await?;
    let database = external_restore::connect(section, &cluster_id).await?;
    let plan = restore.compare_files(&database, &stopped).await?;
    missing.extend(plan.missing);
    let lost_values = restore
        .check_secrets(&database, archived.timeline, &mut stopped)
        .await?;
    let name = &config.node.name;
    let action = format!("{name} restored the files and keys of {:.0}", archived.reached);
    let evidence = format!("no manager was using the external database; {}", responses.describe());
    stopped.apply(IrreversibleStep::new(StepKind::BackupRestored, name, &action, &evidence).command())?;
    conclave_worker::discard_results(&config.data_dir).context("remove the undelivered results of operations")?;
    let recovered = external_restore::finish(config, &database, stopped).await?;
    cluster_settings.write_copy(&config.data_dir)?;

    let files = archived.snapshot.files().count();
    let value = json!({
        "system_id": restore.system_id, "node_id": recovered.node, "given_up": recovered.removed_nodes,
        "backups_belong_to": other_owner, "held": true, "files": files, "files_until": archived.reached,
        "missing_files": missing, "quarantined": plan.quarantined, "undecryptable_values": lost_values,
        "warnings": restore.warnings,
    });
    let mut lines = vec![format!(
        "restored {files} files and the Consul keys as of {:.0}; the external database keeps its data",
        archived.reached
    )];
    lines.extend(restore.warnings.iter().map(|warning| format!("warning: {warning}")));
    lines.push("this node is now the only member; other nodes must be wiped before they join again".to_owned());
    lines.push(format!(
        "start this node with `conclave manager --config {}`, and check the data",
        node.config_file().display()
    ));
    lines.push(describe_hold(other_owner));
    node.print_result(&value, &lines.join("\n"));
    Ok(())
}
