//! What the backup commands need to know about this node's cluster.

use anyhow::{Context, Result, ensure};
use conclave_backup::{BackupError, BackupRepository, BackupTarget, TargetUser};
use conclave_cluster_state::ClusterState;
use conclave_cluster_state::backup::{KnownTarget, RestoreHold, RestoreOrigin, TargetSettings, external_archive_id};
use conclave_cluster_state::database::DatabaseState;
use conclave_cluster_state::settings::{FORMER_INCARNATIONS, RESTORE_HOLD, RESTORE_ORIGIN};
use conclave_config::NodeConfig;
use conclave_consensus::{AdminClient, cluster_incarnation};
use conclave_net::NodeIdentity;
use conclave_types::TargetRole;

use crate::cluster::{NodeArgs, identity, lock_stopped_data_dir};
use crate::state_copy::fetch_state;

pub(super) struct LocalCluster {
    pub(super) identity: NodeIdentity,
    /// The name under which the cluster owns backups.
    pub(super) incarnation: String,
    /// Its names from before a recovery, under which it may still own them.
    pub(super) former_incarnations: Vec<String>,
    pub(super) system_id: Option<String>,
    first_target: Option<KnownTarget>,
    second_target: Option<KnownTarget>,
    pub(super) hold: Option<RestoreHold>,
    /// Whether the cluster is a copy that no operator has claimed.
    pub(super) is_copy: bool,
    /// Whether another cluster has taken this one's claim, which holds it even without `hold`.
    pub(super) is_superseded: bool,
    pub(super) origin: Option<RestoreOrigin>,
    /// The primary's timeline, or zero before there is a database.
    pub(super) timeline: u32,
    /// The connection to the node, unless it is stopped.
    pub(super) admin: Option<AdminClient>,
    /// The state in the data directory, if the node is stopped.
    stopped_state: Option<ClusterState>,
}

fn timeline(database: &DatabaseState) -> u32 {
    database.replication_config.as_ref().map_or(0, |config| config.timeline)
}

impl LocalCluster {
    /// Queries the running node.
    pub(super) async fn running(node: &NodeArgs) -> Result<Self> {
        let (config, admin) = node.connect()?;
        let inspection = admin.inspect().await?;
        let external_id = config
            .external_database
            .as_ref()
            .map(|_| external_archive_id(&inspection.cluster_id));
        Ok(Self {
            identity: identity(&config)?,
            incarnation: inspection.incarnation,
            former_incarnations: inspection.former_incarnations,
            origin: inspection.restore_origin,
            timeline: timeline(&inspection.database),
            system_id: external_id.or(inspection.database.system_id),
            first_target: inspection.backup_target,
            second_target: inspection.second_target,
            hold: inspection.restore_hold,
            is_copy: inspection.is_copy,
            is_superseded: inspection.is_superseded,
            admin: Some(admin),
            stopped_state: None,
        })
    }

    /// Queries the running node, or reads its data directory if it is stopped.
    pub(super) async fn read(node: &NodeArgs, config: &NodeConfig) -> Result<Self> {
        let unavailable = match Self::running(node).await {
            Ok(running) => return Ok(running),
            Err(error) => error,
        };
        // This fails if the manager is running but unresponsive, because it still holds the directory lock.
        let Ok(_dir) = lock_stopped_data_dir(config).await else {
            return Err(unavailable);
        };
        let stopped = crate::cluster::salvage_state(config).await?;
        let state = stopped.state();
        Ok(Self {
            identity: identity(config)?,
            incarnation: cluster_incarnation(state),
            former_incarnations: state.setting(&FORMER_INCARNATIONS)?.unwrap_or_default(),
            origin: state.setting(&RESTORE_ORIGIN)?,
            timeline: timeline(state.database()),
            system_id: state.archive_id(config.external_database.is_some()),
            first_target: state.known_target(TargetRole::First)?,
            second_target: state.known_target(TargetRole::Second)?,
            hold: state.setting(&RESTORE_HOLD)?,
            is_copy: state.is_copy(),
            is_superseded: state.is_superseded(),
            admin: None,
            stopped_state: Some(state.clone()),
        })
    }

    /// Returns the whole cluster state, which is expensive on a running node.
    pub(super) async fn state(&self, node: &NodeArgs) -> Result<ClusterState> {
        match &self.stopped_state {
            Some(state) => Ok(state.clone()),
            None => fetch_state(node).await,
        }
    }

    pub(super) fn target(&self, role: TargetRole) -> Option<&KnownTarget> {
        role.pick(&self.first_target, &self.second_target).as_ref()
    }

    pub(super) fn is_held(&self) -> bool {
        self.hold.is_some() || self.is_superseded
    }

    /// Returns whether the cluster is held, because a target has its later writes.
    pub(super) fn is_reverted(&self) -> bool {
        self.hold.as_ref().is_some_and(RestoreHold::is_after_revert)
    }

    /// Fails if a change of the backups would prefer this cluster's data to its later writes.
    pub(super) fn check_not_reverted(&self) -> Result<()> {
        ensure!(!self.is_reverted(), BackupError::Reverted);
        Ok(())
    }

    pub(super) fn admin(&self) -> Result<&AdminClient> {
        self.admin.as_ref().context("this node is not running")
    }

    pub(super) fn user(&self) -> Result<TargetUser<'_>> {
        let system_id = self.system_id.as_deref();
        Ok(TargetUser {
            cluster_key: &self.identity.cluster_key,
            system_id: system_id.context("the cluster has no database yet: wait until it has started")?,
            owner: &self.incarnation,
        })
    }

    /// Opens a target if it is the cluster's, or if the cluster has none.
    pub(super) async fn open(&self, target: &BackupTarget, role: TargetRole) -> Result<BackupRepository> {
        Ok(match self.target(role) {
            Some(known) => target.open_known(known, &self.identity.cluster_key).await?,
            None => target.open().await?,
        })
    }

    /// Makes the cluster remember a target. Returns whether that is a change.
    pub(super) async fn remember(&mut self, role: TargetRole, target: KnownTarget) -> Result<bool> {
        let is_other = self.target(role.other()).is_some_and(|other| other.id == target.id);
        ensure!(
            !is_other,
            "this is the cluster's other target, or a copy of that: choose an empty one"
        );
        // The sealed key differs each time that it is encrypted.
        let is_same = |known: &KnownTarget| {
            known.id == target.id && known.passphrase_fingerprint == target.passphrase_fingerprint
        };
        let is_changed = !self.target(role).is_some_and(is_same);
        self.admin()?
            .propose(TargetSettings::of(role).known.put(&target))
            .await?;
        *role.pick(&mut self.first_target, &mut self.second_target) = Some(target);
        Ok(is_changed)
    }
}
