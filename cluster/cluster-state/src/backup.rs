//! What the cluster remembers about its backups. Each of these types is the value of a setting.

use conclave_types::TargetRole;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::ClusterState;
use crate::database::Lsn;
use crate::settings::{self, Setting, secrets_key};

/// The settings in which the cluster remembers one backup target.
pub struct TargetSettings {
    pub known: Setting<KnownTarget>,
    pub progress: Setting<BackupProgress>,
    pub verification: Setting<BackupVerification>,
    pub prune_error: Setting<String>,
    pub cleanup: Setting<BackupCleanup>,
    pub discard_consent: Setting<bool>,
}

impl TargetSettings {
    pub fn of(role: TargetRole) -> Self {
        Self {
            known: role.pick(settings::BACKUP_TARGET, settings::SECOND_TARGET),
            progress: role.pick(settings::BACKUP_PROGRESS, settings::SECOND_PROGRESS),
            verification: role.pick(settings::BACKUP_VERIFICATION, settings::SECOND_VERIFICATION),
            prune_error: role.pick(settings::BACKUP_PRUNE_ERROR, settings::SECOND_PRUNE_ERROR),
            cleanup: role.pick(settings::BACKUP_CLEANUP, settings::SECOND_CLEANUP),
            discard_consent: role.pick(settings::DISCARD_CONSENT, settings::SECOND_DISCARD_CONSENT),
        }
    }
}

/// Returns the commands that record an operator's decision to continue with this cluster's data. Without them, a
/// cluster that finds newer writes in a target is held.
pub fn consent_to_discard() -> [crate::Command; 2] {
    TargetRole::ALL.map(|role| TargetSettings::of(role).discard_consent.put(&true))
}

/// The cluster's backup target. A node writes only to a target that matches this.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownTarget {
    /// The random ID that is stored in the target.
    pub id: String,
    /// A digest of the passphrase that is keyed with the cluster key, if there is a passphrase.
    pub passphrase_fingerprint: Option<String>,
    /// The key of an encrypted target, encrypted with the cluster key and encoded as hex. With it, an operator can
    /// replace a lost passphrase.
    pub sealed_key: Option<String>,
}

/// An instant to which the database, the files and the keys can all be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryPoint {
    pub time: Timestamp,
    /// The end of the WAL that a restore to `time` needs.
    pub lsn: Lsn,
}

/// How far the backups reach. The primary's node records it, so that every node can report it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupProgress {
    pub target_id: String,
    pub system_id: String,
    /// The completion time of the newest base backup.
    pub backup_created_at: Option<Timestamp>,
    pub recovery_point: Option<RecoveryPoint>,
    /// The end of the archived WAL. Standbys retain the WAL after it.
    #[serde(default)]
    pub archived_until: Lsn,
    /// The age from which the recovery point counts as late.
    pub max_lag_seconds: i64,
}

/// The result of a trial restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupVerification {
    pub target_id: String,
    pub at: Timestamp,
    /// The name of the node that ran it.
    pub node: String,
    pub passed: bool,
}

/// An operator's request that the primary's node removes archived files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupCleanup {
    pub id: uuid::Uuid,
    /// The replication epoch in which the request is valid.
    pub epoch: u64,
    pub scope: CleanupScope,
    pub outcome: Option<CleanupOutcome>,
}

/// The objects that a cleanup removes. The contents of the current files always stay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CleanupScope {
    /// The files that no restore of the remaining backups needs.
    Unused,
    /// Also the files that were created after the newest backup.
    FileHistory,
    /// The whole archive, if no backup remains.
    Everything,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CleanupOutcome {
    Removed { chunks: usize },
    Failed { error: String },
}

/// The point in an archive from which the database was last restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreOrigin {
    pub target_id: Option<String>,
    pub system_id: String,
    /// The archived timeline that the restore followed.
    pub source_timeline: u32,
    /// The end of the archived WAL that the restore used. It is zero for an external database.
    pub wal_until: Lsn,
    /// For an external database, this is the time of the restored files.
    pub last_commit: Option<Timestamp>,
    /// The timeline that the restore began. It is zero for an external database.
    pub new_timeline: u32,
}

/// Keeps a restored cluster from starting anything automatically.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreHold {
    /// A random ID, which differs for each restore.
    pub id: String,
    pub since: Timestamp,
}

/// The reason why a cluster leaves the backups, the virtual IP, the agents and the webhooks to another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Unclaimed {
    /// It was restored on a new node, and its original may still run.
    Restored,
    /// A copy of it has claimed its backups.
    Superseded,
}

/// Returns the number that replaces PostgreSQL's system identifier in the backups of a cluster with an external
/// database. It is the FNV-1a hash of the cluster's ID, so it stays the same when the database moves.
pub fn external_archive_id(cluster_id: &str) -> String {
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    for byte in cluster_id.bytes() {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    }
    hash.to_string()
}

impl ClusterState {
    /// Returns the system identifier under which a backup target stores this cluster.
    pub fn archive_id(&self, is_database_external: bool) -> Option<String> {
        if is_database_external {
            return self.facts().map(|facts| external_archive_id(&facts.cluster_id));
        }
        self.database().system_id.clone()
    }

    /// Returns the target that the cluster uses in a role.
    ///
    /// # Errors
    /// Fails if the setting cannot be decoded, which must not pass for having no target.
    pub fn known_target(&self, role: TargetRole) -> Result<Option<KnownTarget>, settings::SettingError> {
        self.setting(&TargetSettings::of(role).known)
    }

    /// Returns the role of the target with this ID.
    pub fn target_role(&self, id: &str) -> Option<TargetRole> {
        TargetRole::ALL
            .into_iter()
            .find(|role| self.is_backup_target(*role, id))
    }

    /// Returns the progress of the backups of the current database in a current target.
    pub fn backup_progress(&self, role: TargetRole) -> Option<BackupProgress> {
        let progress = self.setting(&TargetSettings::of(role).progress).ok()??;
        let is_external = self.database().system_id.is_none();
        let is_current_database = self.archive_id(is_external)? == progress.system_id;
        (is_current_database && self.is_backup_target(role, &progress.target_id)).then_some(progress)
    }

    /// Returns the latest time to which some target can restore everything.
    pub fn recovery_point(&self) -> Option<Timestamp> {
        let time_in = |role| Some(self.backup_progress(role)?.recovery_point?.time);
        TargetRole::ALL.into_iter().filter_map(time_in).max()
    }

    /// Returns the last trial restore from a current target.
    pub fn backup_verification(&self, role: TargetRole) -> Option<BackupVerification> {
        let verification = self.setting(&TargetSettings::of(role).verification).ok()??;
        self.is_backup_target(role, &verification.target_id)
            .then_some(verification)
    }

    fn is_backup_target(&self, role: TargetRole, id: &str) -> bool {
        matches!(self.known_target(role), Ok(Some(target)) if target.id == id)
    }

    /// Returns the names of the settings that hold the encryption keys of secrets.
    pub fn secrets_key_names(&self) -> Vec<String> {
        let prefix = secrets_key::<()>().prefix();
        let names = self.settings().range(prefix.to_owned()..).map(|(name, _)| name);
        names.take_while(|name| name.starts_with(prefix)).cloned().collect()
    }
}
