//! The steps of a restore for an external database.
//!
//! The files, the keys and the cluster state are compared with the database as it is. Only the hold is written to it,
//! after all checks have passed.

use anyhow::{Context, Result, bail, ensure};
use conclave_backup::state::{self, FilesAtTime, Snapshot};
use conclave_cluster_state::backup::{RestoreOrigin, external_archive_id};
use conclave_cluster_state::database::Lsn;
use conclave_cluster_state::settings::{DATABASE_LINEAGE, RESTORE_ORIGIN};
use conclave_config::{ExternalDatabaseSection, NodeConfig};
use conclave_consensus::{MemberResponses, RecoveredCluster, StoppedNode};
use conclave_database_identity::FilePlan;
use conclave_filesync::summarize_files;
use conclave_node::{ExternalConnection, unfinished_restore_file};
use conclave_runtime::durable;
use conclave_store::{DatabaseIdentity, RecoveredStore};

use crate::procedure::{Database, Description, Restore, Source, hold};
use crate::stopped_node::identity;
use crate::{DatabaseOutcome, ExternalOutcome, RestoreRequest};

pub(crate) struct ExternalDatabase {
    cluster_id: String,
    connection: ExternalConnection,
    archived: FilesAtTime,
    origin: RestoreOrigin,
    quarantined: Vec<String>,
}

/// Connects to the database.
///
/// # Errors
/// Fails if it is another cluster's, or a manager still uses it.
pub async fn connect(section: &ExternalDatabaseSection, cluster_id: &str) -> Result<ExternalConnection> {
    let database = ExternalConnection::open(section).await?;
    if let Some(owner) = database.cluster_id().filter(|owner| *owner != cluster_id) {
        bail!("the external database belongs to cluster {owner}, not to {cluster_id}: check `external_database`");
    }
    check_unused(&database).await?;
    Ok(database)
}

async fn check_unused(database: &ExternalConnection) -> Result<()> {
    let managers = database.store.active_managers().await?;
    ensure!(
        managers.is_empty(),
        "these managers are still using the external database: {}. Stop them and wait 15 seconds, or use a copy of \
         the database for a rehearsal",
        managers.join(", ")
    );
    Ok(())
}

/// Keeps a node from starting until its restore has finished.
///
/// # Errors
/// Fails if the marker cannot be written.
pub fn block_start(config: &NodeConfig) -> Result<()> {
    let file = unfinished_restore_file(config);
    if let Some(directory) = file.parent() {
        std::fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
    }
    durable::write(&file, b"", 0o600).with_context(|| format!("write {}", file.display()))
}

/// Holds the database and the cluster that `conclave cluster restore` has created on this node.
///
/// # Errors
/// Fails if the database or the node's state cannot be written.
pub async fn finish_state_restore(config: &NodeConfig, database: &ExternalConnection) -> Result<()> {
    let mut stopped = StoppedNode::open(&config.data_dir).await?;
    hold(&mut stopped)?;
    store(config, database, stopped).await.map(drop)
}

/// Holds the database, and stores the node's state. The node accepts the database at its next start. Its start must be
/// blocked, because the previous state would end the hold.
async fn store(
    config: &NodeConfig,
    database: &ExternalConnection,
    mut stopped: StoppedNode,
) -> Result<RecoveredCluster> {
    let mut fingerprint = None;
    if database.cluster_id().is_some() {
        // No database has this lineage, so the acceptance always runs. A lost node that returns then finds another
        // lineage in the database, and starts no work.
        stopped.apply(DATABASE_LINEAGE.put(&uuid::Uuid::now_v7()))?;
        fingerprint = Some(database.identity.fingerprint());
    }
    if database.identity != DatabaseIdentity::Empty {
        database.store.hold_external().await?;
        database.store.mark_agents_restored().await?;
    }
    let peer_address = conclave_net::host_port(&config.node.address, config.ports.peer);
    let recovered = stopped
        .recover_with_external_database(&peer_address, fingerprint)
        .await?;
    let file = unfinished_restore_file(config);
    std::fs::remove_file(&file).with_context(|| format!("remove {}", file.display()))?;
    Ok(recovered)
}

fn section(config: &NodeConfig) -> Result<&ExternalDatabaseSection> {
    config
        .external_database
        .as_ref()
        .context("`external_database` is not set")
}

fn check_options(request: &RestoreRequest) -> Result<()> {
    let database_options = [
        ("--to-lsn", request.to_lsn.is_some()),
        ("--database", request.database.is_some()),
        ("--database-only", request.database_only),
        ("--replace-database", request.replace_database),
    ];
    for (option, is_given) in database_options {
        ensure!(
            !is_given,
            "{option} does not apply to an external database: restore that with its own tools"
        );
    }
    ensure!(
        request.backup.is_none() || request.to_time.is_none() && request.timeline.is_none(),
        "with an external database, --backup selects the time and the timeline: omit --to-time and --timeline"
    );
    Ok(())
}

async fn read_archive(restore: &mut Restore<'_>, system_id: &str) -> Result<FilesAtTime> {
    let mut time = restore.request.to_time;
    let mut timeline = restore.request.timeline;
    if let Some(id) = &restore.request.backup {
        let backups = restore.repository.base_backups(system_id).await?.inventory.backups;
        let backup = backups
            .get(id)
            .with_context(|| format!("the target has no backup {id}"))?;
        time = Some(backup.ended_at);
        timeline = Some(backup.timeline);
    }
    let archived = state::files_at(&restore.repository, system_id, time, timeline).await?;
    if !archived.is_complete {
        restore.report_lost_files(format!(
            "records of the files are missing after {:.0}",
            archived.reached
        ))?;
    } else if time.is_some_and(|time| time > archived.reached) {
        restore
            .warnings
            .push("the archive ends before the requested time".to_owned());
    }
    Ok(archived)
}

impl Database for ExternalDatabase {
    async fn check(restore: &Restore<'_>) -> Result<()> {
        check_options(restore.request)?;
        check_unused(&ExternalConnection::open(section(restore.config)?).await?).await
    }

    async fn plan(restore: &mut Restore<'_>, stopped: Option<&StoppedNode>) -> Result<(Self, Source)> {
        let connection = ExternalConnection::open(section(restore.config)?).await?;
        let cluster_id = connection.cluster_id().map(str::to_owned).context(
            "the external database is empty or has no cluster ID, and backups do not contain it: restore it with its \
             own tools first, or check `external_database`",
        )?;
        let system_id = external_archive_id(&cluster_id);
        ensure!(
            restore.repository.databases().await?.contains(&system_id),
            "the backup target has nothing of cluster {cluster_id}, which owns the external database: check \
             `backup.target` and `external_database`"
        );
        ensure!(
            stopped.is_none() || identity(restore.config)?.cluster_id == cluster_id,
            "this node does not belong to cluster {cluster_id}, which owns the external database: restore on a new \
             node, and do not run `conclave cluster init` there"
        );
        let archived = read_archive(restore, &system_id).await?;
        let origin = RestoreOrigin {
            target_id: restore.repository.id().map(str::to_owned),
            system_id: system_id.clone(),
            source_timeline: archived.timeline,
            wal_until: Lsn(0),
            last_commit: Some(archived.reached),
            new_timeline: 0,
        };
        let source = Source {
            system_id,
            timeline: archived.timeline,
        };
        let database = Self {
            cluster_id,
            connection,
            archived,
            origin,
            quarantined: Vec::new(),
        };
        Ok((database, source))
    }

    fn admit_new_node(restore: &Restore<'_>, responses: &MemberResponses) -> Result<()> {
        if !restore.request.rehearsal {
            responses.check_all_stopped(
                "Stop all of its nodes first. To test the backup with a copy of the database, add --rehearsal",
            )?;
        }
        Ok(())
    }

    fn block_start(config: &NodeConfig) -> Result<()> {
        block_start(config)
    }

    /// A node that has never run has no contents for the files in a state from `conclave cluster restore`.
    fn lacks_file_contents(config: &NodeConfig) -> Result<bool> {
        Ok(unfinished_restore_file(config).try_exists()? || !config.data_dir.join("files").try_exists()?)
    }

    async fn recover(&mut self, _: &Restore<'_>, _: &StoppedNode) -> Result<&RecoveredStore> {
        Ok(&self.connection.store)
    }

    async fn files(&mut self, restore: &mut Restore<'_>) -> Result<Option<Snapshot>> {
        // The download creates the file store, so only the marker tells a repeated restore that the node is new.
        if Self::lacks_file_contents(restore.config)? {
            block_start(restore.config)?;
        }
        Ok(Some(std::mem::take(&mut self.archived.snapshot)))
    }

    async fn finish(&mut self, restore: &mut Restore<'_>, stopped: &StoppedNode) -> Result<Description> {
        self.connection = connect(section(restore.config)?, &self.cluster_id).await?;
        let references = self.connection.store.file_references().await?;
        let plan = FilePlan::new(stopped.state().files(), &references);
        if !plan.missing.is_empty() {
            restore.report_lost_files(format!(
                "the database needs files that the archive lacks at that point: {}. If the database was restored, \
                 give its time with --to-time",
                summarize_files(&plan.missing)
            ))?;
        }
        if !plan.quarantined.is_empty() {
            let files = summarize_files(&plan.quarantined);
            let warning = format!("files that the database does not know move into quarantine: {files}");
            restore.warnings.push(warning);
        }
        restore.missing_files.extend(plan.missing);
        self.quarantined = plan.quarantined;
        Ok(Description {
            action: format!("restored the files and keys of {:.0}", self.archived.reached),
            evidence: "no manager was using the external database",
        })
    }

    async fn commit(
        self,
        config: &NodeConfig,
        mut stopped: StoppedNode,
    ) -> Result<(RecoveredCluster, DatabaseOutcome)> {
        stopped.apply(RESTORE_ORIGIN.put(&self.origin))?;
        let cluster = store(config, &self.connection, stopped).await?;
        let outcome = ExternalOutcome {
            files_until: self.archived.reached,
            quarantined: self.quarantined,
        };
        Ok((cluster, DatabaseOutcome::External(outcome)))
    }

    async fn discard(self) -> Result<()> {
        Ok(())
    }
}
