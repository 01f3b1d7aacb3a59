//! The steps of a restore for a database that the nodes run. It is recovered in a working directory.

use anyhow::{Context, Result, bail};
use conclave_backup::state::Snapshot;
use conclave_backup::{RecoveredServer, RestoreOptions, RestoreSource, RestoredDatabase};
use conclave_cluster_state::database::Lsn;
use conclave_cluster_state::settings::RESTORE_ORIGIN;
use conclave_config::NodeConfig;
use conclave_consensus::{MemberResponses, RecoveredCluster, StoppedNode};
use conclave_postgres::{REPLICATION_USER, SUPERUSER, replication_password, superuser_password};
use conclave_store::RecoveredStore;

use crate::procedure::{Database, Description, Restore, Source};
use crate::stopped_node::{identity, open_database};
use crate::target::{choose_database, later_database};
use crate::{DatabaseOutcome, ManagedOutcome};

const NOT_RECOVERED: &str = "the database has not been recovered";

pub(crate) struct ManagedDatabase {
    source: RestoreSource,
    work_dir: Option<std::path::PathBuf>,
    /// The temporary server, while it runs.
    server: Option<(RecoveredServer, RecoveredStore)>,
    restored: Option<RestoredDatabase>,
    files_end_at: Option<Lsn>,
    files_uncertain_until: Option<jiff::Timestamp>,
}

fn check_replacement(restore: &Restore<'_>) -> Result<()> {
    let database = open_database(restore.config)?;
    if database.has_data() && !database.is_being_replaced() && !restore.request.replace_database {
        let kept = restore
            .config
            .data_dir
            .join("postgres")
            .join(database.unused_kept_name());
        bail!(
            "this node already has a database. To replace it, add --replace-database; the old one is kept in {}",
            kept.display()
        );
    }
    Ok(())
}

impl ManagedDatabase {
    /// Keeps the recovered work from starting automatically, and stops the temporary server.
    async fn hold_and_stop(&mut self) -> Result<RestoredDatabase> {
        let (_, store) = self.server.as_ref().context(NOT_RECOVERED)?;
        store.mark_agents_restored().await?;
        store.hold(conclave_postgres::USER).await?;
        let (server, _) = self.server.take().context(NOT_RECOVERED)?;
        Ok(self.restored.insert(server.finish().await?).clone())
    }
}

impl Database for ManagedDatabase {
    async fn check(_: &Restore<'_>) -> Result<()> {
        Ok(())
    }

    async fn plan(restore: &mut Restore<'_>, stopped: Option<&StoppedNode>) -> Result<(Self, Source)> {
        let request = restore.request;
        if stopped.is_some() {
            check_replacement(restore)?;
        }
        let target = request.recovery_target();
        let repository = restore.repository.clone();
        let own_database = stopped.and_then(|stopped| stopped.state().database().system_id.as_deref());
        let system_id = choose_database(&repository, request.database.clone(), own_database).await?;
        if request.database.is_none()
            && let Some(later) = later_database(&repository, &system_id).await?
        {
            bail!(
                "this node has database {system_id}, but the cluster has newer backups of database {later}: \
                 use --database to choose one"
            );
        }
        let backup = request.backup.as_deref();
        let source = RestoreSource::plan(repository, &system_id, target, backup, request.timeline).await?;
        conclave_node::programs_for(restore.config, &source.manifest)?;
        let chosen = Source {
            system_id,
            timeline: source.plan.timeline,
        };
        let database = Self {
            source,
            work_dir: None,
            server: None,
            restored: None,
            files_end_at: None,
            files_uncertain_until: None,
        };
        Ok((database, chosen))
    }

    /// A rehearsal beside the original cluster needs no option, because the copy has its own database.
    fn admit_new_node(restore: &Restore<'_>, responses: &MemberResponses) -> Result<()> {
        if let Some(running) = responses.running() {
            (restore.request.warn)(&format!(
                "the original cluster is still running: {running} responded. Use this copy only for a rehearsal, and \
                 do not run `conclave backup claim`"
            ));
        }
        Ok(())
    }

    #[expect(clippy::disallowed_methods, reason = "this is part of the step `BackupRestored`")]
    fn block_start(config: &NodeConfig) -> Result<()> {
        Ok(open_database(config)?.begin_replacing()?)
    }

    fn lacks_file_contents(config: &NodeConfig) -> Result<bool> {
        Ok(!open_database(config)?.has_data())
    }

    async fn recover(&mut self, restore: &Restore<'_>, stopped: &StoppedNode) -> Result<&RecoveredStore> {
        let config = restore.config;
        let backup = &self.source.manifest;
        let identity = identity(config)?;
        let database = open_database(config)?;
        let options = RestoreOptions {
            programs: conclave_node::programs_for(config, backup)?,
            work: self.work_dir.insert(database.work_dir()).clone(),
            socket_dir: database.socket_dir().to_owned(),
            passwords: vec![
                (SUPERUSER.into(), superuser_password(&identity)),
                (REPLICATION_USER.into(), replication_password(&identity)),
            ],
            above_timeline: stopped.state().database().last_timeline,
            reserved_bytes: 0,
            report: restore.request.report.clone(),
        };
        let server = conclave_backup::recover(&self.source, &options).await?;
        let Some(client) = server.connect(conclave_postgres::DATABASE).await? else {
            server.finish().await?;
            bail!("the backup has no database of a manager");
        };
        Ok(&self.server.insert((server, RecoveredStore(client))).1)
    }

    async fn files(&mut self, restore: &mut Restore<'_>) -> Result<Option<Snapshot>> {
        let request = restore.request;
        let restored = self.hold_and_stop().await?;
        let archived = match self.source.state(&restored).await {
            Err(error) if request.database_only && request.allow_missing_files => {
                (request.warn)(&format!("the directories of deployments may be incomplete: {error:#}"));
                None
            }
            archived => archived?,
        };
        let Some(archived) = archived else { return Ok(None) };
        if request.database_only {
            return Ok(Some(archived.snapshot));
        }
        if let Some(end) = archived.ends_early_at.filter(|_| !request.allow_missing_files) {
            bail!(
                "the database reaches {}, but files are archived only up to {end}: restore to that position with \
                 `--to-lsn {end}`, or add --allow-missing-files",
                restored.reached
            );
        }
        self.files_end_at = archived.ends_early_at;
        self.files_uncertain_until = archived.uncertain_until;
        Ok(Some(archived.snapshot))
    }

    async fn finish(&mut self, _: &mut Restore<'_>, _: &StoppedNode) -> Result<Description> {
        let restored = self.restored.as_ref().context(NOT_RECOVERED)?;
        let data = std::fs::File::open(&restored.data)?;
        nix::unistd::syncfs(data).context("write the restored database to disk")?;
        Ok(Description {
            action: format!("restored backup {} up to {}", self.source.plan.backup, restored.reached),
            evidence: "the operator's chosen backup was recovered and checked",
        })
    }

    #[expect(clippy::disallowed_methods, reason = "this is part of the step `BackupRestored`")]
    async fn commit(
        self,
        config: &NodeConfig,
        mut stopped: StoppedNode,
    ) -> Result<(RecoveredCluster, DatabaseOutcome)> {
        let restored = self.restored.context(NOT_RECOVERED)?;
        stopped.apply(RESTORE_ORIGIN.put(&self.source.origin(&restored)))?;
        let database = open_database(config)?;
        let kept_name = database.unused_kept_name();
        let kept_path = config.data_dir.join("postgres").join(&kept_name);
        let kept_database = database.has_data().then_some(kept_path);
        let peer_address = conclave_net::host_port(&config.node.address, config.ports.peer);
        let system_id = self.source.system_id().to_owned();
        let cluster = stopped
            .recover_with_database(&peer_address, system_id, restored.timeline)
            .await?;
        database.replace_keeping(&restored.data, &kept_name)?;
        conclave_backup::clear(&database.work_dir())?;
        let outcome = ManagedOutcome {
            source: self.source,
            restored,
            kept_database,
            files_end_at: self.files_end_at,
            files_uncertain_until: self.files_uncertain_until,
        };
        Ok((cluster, DatabaseOutcome::Managed(Box::new(outcome))))
    }

    async fn discard(self) -> Result<()> {
        let stopped = match self.server {
            Some((server, _)) => server.finish().await.map(drop),
            None => Ok(()),
        };
        if let Some(work_dir) = &self.work_dir {
            conclave_backup::clear(work_dir)?;
        }
        Ok(stopped?)
    }
}
