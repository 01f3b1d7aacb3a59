//! The steps of a restore, in their order.

use std::io::ErrorKind;

use anyhow::{Context, Result, bail, ensure};
use conclave_backup::BackupRepository;
use conclave_backup::state::{self, Snapshot};
use conclave_cluster_state::backup::{RestoreHold, TargetSettings, consent_to_discard};
use conclave_cluster_state::settings::RESTORE_HOLD;
use conclave_config::NodeConfig;
use conclave_consensus::{IrreversibleStep, MemberResponses, RecoveredCluster, StepKind, StoppedNode, identity_dir};
use conclave_net::{NetError, NodeIdentity};
use conclave_node::{DataDirectoryLock, describe_undecryptable};
use conclave_runtime::clock;
use conclave_store::{AgentEndpoints, RecoveredStore};
use conclave_types::TargetRole;

use crate::external::ExternalDatabase;
use crate::kept_state::other_owner;
use crate::keys::{self, KeyArchive};
use crate::managed::ManagedDatabase;
use crate::stopped_node::{identity, lock_new_data_dir, lock_stopped_data_dir, salvage_state};
use crate::target_choice::choose_target;
use crate::{DatabaseOutcome, Outcome, RestoreRequest, settings};

/// A restore in progress.
pub(crate) struct Restore<'a> {
    pub(crate) config: &'a NodeConfig,
    pub(crate) request: &'a RestoreRequest,
    pub(crate) repository: BackupRepository,
    /// The role of that repository in this node's configuration.
    pub(crate) role: TargetRole,
    pub(crate) missing_files: Vec<String>,
    pub(crate) warnings: Vec<String>,
}

/// The part of the archive that a restore uses.
pub(crate) struct Source {
    pub(crate) system_id: String,
    pub(crate) timeline: u32,
}

/// The steps that depend on the kind of database, in their order. Only [`Self::commit`] changes the database.
pub(crate) trait Database: Sized {
    /// Rejects what does not apply to this kind, before the node is locked.
    async fn check(restore: &Restore<'_>) -> Result<()>;
    /// Chooses what to restore. A new node has no state yet.
    async fn plan(restore: &mut Restore<'_>, stopped: Option<&StoppedNode>) -> Result<(Self, Source)>;
    /// Decides whether a new node may be restored, given the responses of the original's nodes.
    fn admit_new_node(restore: &Restore<'_>, responses: &MemberResponses) -> Result<()>;
    /// Keeps the node from starting until the restore has finished.
    fn block_start(config: &NodeConfig) -> Result<()>;
    /// Returns whether the node lacks the contents of the files in its state.
    fn lacks_file_contents(config: &NodeConfig) -> Result<bool>;
    /// Makes the database readable as it will be after the restore.
    async fn recover(&mut self, restore: &Restore<'_>, stopped: &StoppedNode) -> Result<&RecoveredStore>;
    /// Returns the files that belong to the recovered database, if any were archived.
    async fn files(&mut self, restore: &mut Restore<'_>) -> Result<Option<Snapshot>>;
    /// Runs the last checks, and describes the restore for the history.
    async fn finish(&mut self, restore: &mut Restore<'_>, stopped: &StoppedNode) -> Result<Description>;
    /// Holds the database, and stores it together with the node's state.
    async fn commit(self, config: &NodeConfig, stopped: StoppedNode) -> Result<(RecoveredCluster, DatabaseOutcome)>;
    /// Removes what [`Self::recover`] has prepared.
    async fn discard(self) -> Result<()>;
}

/// The entry of a restore in the cluster's history.
pub(crate) struct Description {
    pub(crate) action: String,
    pub(crate) evidence: &'static str,
}

/// The findings of a restore that is complete in memory and in its working directory.
struct Prepared {
    files: Option<usize>,
    lost_values: Vec<String>,
    agents: Vec<AgentEndpoints>,
}

/// Restores this node, which becomes a held single-node cluster.
///
/// # Errors
/// Fails if a node of the cluster runs, a confirmation is missing, or the backups lack something.
pub async fn restore(config: &NodeConfig, request: &RestoreRequest) -> Result<Outcome> {
    settings::warn_about_ignored_target(request, config)?;
    let (role, repository) = choose_target(config, request).await?;
    let restore = Restore {
        config,
        request,
        repository,
        role,
        missing_files: Vec::new(),
        warnings: Vec::new(),
    };
    match config.external_database {
        Some(_) => restore.run::<ExternalDatabase>().await,
        None => restore.run::<ManagedDatabase>().await,
    }
}

/// Keeps the cluster from starting anything automatically. Even the latest archived point can precede work that has
/// already run.
pub(crate) fn hold(stopped: &mut StoppedNode) -> Result<()> {
    let hold = RestoreHold {
        id: uuid::Uuid::new_v4().to_string(),
        since: clock::now(),
    };
    stopped.apply(RESTORE_HOLD.put(&hold))?;
    for settings in TargetRole::ALL.map(TargetSettings::of) {
        stopped.apply(settings.cleanup.clear())?;
        stopped.apply(settings.progress.clear())?;
        stopped.apply(settings.prune_error.clear())?;
    }
    for command in consent_to_discard() {
        stopped.apply(command)?;
    }
    Ok(())
}

/// Only a missing identity means a new node. An unreadable or damaged one is an error of a later step.
fn is_new_node(config: &NodeConfig) -> bool {
    let loaded = NodeIdentity::load(&identity_dir(&config.data_dir));
    matches!(loaded, Err(NetError::File { source, .. }) if source.kind() == ErrorKind::NotFound)
}

impl Restore<'_> {
    async fn run<D: Database>(mut self) -> Result<Outcome> {
        let config = self.config;
        D::check(&self).await?;
        let mut existing = None;
        if is_new_node(config) {
            self.check_keys_available()?;
        } else {
            let lock = lock_stopped_data_dir(config).await?;
            let stopped = salvage_state(config).await?;
            self.check_confirmed(&stopped)?;
            self.ensure_cluster_stopped(&stopped).await?;
            existing = Some((lock, stopped));
        }
        let (mut database, source) = D::plan(&mut self, existing.as_ref().map(|(_, stopped)| stopped)).await?;
        let mut skipped_keys = 0;
        let (_lock, mut stopped) = match existing {
            Some((lock, stopped)) => {
                self.check_kept_state(&source.system_id, stopped.state()).await?;
                (lock, stopped)
            }
            None => {
                let (lock, stopped) = self.initialize::<D>(&source, &mut skipped_keys).await?;
                self.ensure_cluster_stopped(&stopped).await?;
                (lock, stopped)
            }
        };
        let other_owner = other_owner(&self.repository, &source.system_id, stopped.state()).await?;
        let is_copy = stopped.state().is_copy();
        hold(&mut stopped)?;
        settings::follow_file_roles(&self, &mut stopped)?;
        let cluster_settings = settings::for_restored_node(&self.request.config_file, &mut stopped)?;
        self.warnings
            .extend(settings::describe_unread_target(config, stopped.state()));

        let prepared = match self.prepare(&mut database, &source, &mut stopped).await {
            Ok(prepared) => prepared,
            Err(error) => {
                if let Err(leftover) = database.discard().await {
                    (self.request.warn)(&format!("{leftover:#}"));
                }
                return Err(error);
            }
        };
        D::block_start(config)?;
        conclave_worker::discard_results(&config.data_dir).context("remove the undelivered results of operations")?;
        cluster_settings.write_copy(&config.data_dir)?;
        let (cluster, database) = database.commit(config, stopped).await?;
        Ok(Outcome {
            system_id: source.system_id,
            cluster,
            other_owner,
            is_copy,
            files: prepared.files,
            missing_files: self.missing_files,
            lost_values: prepared.lost_values,
            skipped_keys,
            agents: prepared.agents,
            warnings: self.warnings,
            database,
        })
    }

    fn check_keys_available(&self) -> Result<()> {
        ensure!(
            self.repository.has_passphrase(),
            "a restore on a new machine needs `backup.passphrase_file`. If these backups have no passphrase, see \
             docs/operations/recovery.md#backups-without-a-passphrase"
        );
        ensure!(
            !self.request.database_only,
            "--database-only needs a node that has the cluster's files: omit it on a new machine"
        );
        Ok(())
    }

    fn check_confirmed(&self, stopped: &StoppedNode) -> Result<()> {
        let others = stopped.other_nodes();
        if !others.is_empty() && !self.request.give_up_other_nodes {
            bail!(
                "{} are in this cluster and may have newer data. A restore turns this node into a single-node cluster: \
                 the other nodes must be stopped, and wiped before they join again. To confirm, \
                 add --give-up-other-nodes",
                others.join(", ")
            );
        }
        if let Some(worker) = conclave_worker::worker_processes(&self.config.data_dir).first() {
            bail!(
                "a management worker is still running operations on this node: stop it with `kill {}`",
                worker.pid
            );
        }
        Ok(())
    }

    /// Makes a new node the only member of the archived cluster.
    async fn initialize<D: Database>(
        &mut self,
        source: &Source,
        skipped_keys: &mut usize,
    ) -> Result<(DataDirectoryLock, StoppedNode)> {
        let config = self.config;
        let keys = state::read_keys(&self.repository, &source.system_id).await?;
        *skipped_keys = keys.skipped;
        if keys.skipped > 0 {
            self.warnings.push(keys::describe_skipped(keys.skipped));
        }
        let responses = keys.backup.contact_members().await?;
        D::admit_new_node(self, &responses)?;
        let lock = lock_new_data_dir(config).await?;
        D::block_start(config)?;
        let name = &config.node.name;
        let address = config.node.address.to_string();
        let ports = conclave_node::advertised_ports(config);
        conclave_consensus::restore(&config.data_dir, name, &address, ports, keys.backup, &responses).await?;
        Ok((lock, salvage_state(config).await?))
    }

    async fn ensure_cluster_stopped(&self, stopped: &StoppedNode) -> Result<MemberResponses> {
        let responses = stopped.contact_members(&identity(self.config)?).await?;
        responses.check_all_stopped("Stop all nodes first, because the restore would create a second cluster")?;
        Ok(responses)
    }

    async fn prepare<D: Database>(
        &mut self,
        database: &mut D,
        source: &Source,
        stopped: &mut StoppedNode,
    ) -> Result<Prepared> {
        let store = database.recover(self, stopped).await?;
        let lost_values = self.check_secrets(store, source, stopped).await?;
        let agents = store.agent_endpoints().await?;
        let files = match database.files(self).await? {
            Some(snapshot) => {
                let is_new = D::lacks_file_contents(self.config)?;
                self.restore_files(&source.system_id, snapshot, stopped, is_new).await?
            }
            None => None,
        };
        let Description { action, evidence } = database.finish(self, stopped).await?;
        // The download can take hours, during which a node may have started.
        let responses = self.ensure_cluster_stopped(stopped).await?;
        let name = &self.config.node.name;
        let action = format!("{name} {action}");
        let evidence = format!("{evidence}; {}", responses.describe());
        stopped.apply(IrreversibleStep::new(StepKind::BackupRestored, name, &action, &evidence).command())?;
        Ok(Prepared {
            files,
            lost_values,
            agents,
        })
    }

    /// Describes the values that the keys cannot decrypt, and fails unless the operator has allowed their loss.
    async fn check_secrets(
        &mut self,
        store: &RecoveredStore,
        source: &Source,
        stopped: &mut StoppedNode,
    ) -> Result<Vec<String>> {
        let identity = identity(self.config)?;
        let archive = KeyArchive {
            repository: &self.repository,
            system_id: &source.system_id,
            timeline: source.timeline,
            warn: self.request.warn,
        };
        let lost = keys::check(store, &archive, stopped, &identity.cluster_key).await?;
        if lost.is_empty() {
            return Ok(lost);
        }
        let problem = describe_undecryptable(&lost);
        ensure!(
            self.request.allow_missing_keys,
            "{problem}. Wipe data_dir, and start again with the right passphrase or with a newer state backup. To \
             restore everything else, add --allow-missing-keys"
        );
        self.warnings.push(format!("{problem}. Set them again"));
        Ok(lost)
    }
}
