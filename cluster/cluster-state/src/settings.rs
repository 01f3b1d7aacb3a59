//! The typed keys of all cluster settings.
//!
//! Settings are stored as JSON, which every release applies in the same way. A key names the type of its value, so a
//! value that cannot be decoded is an error and is never mistaken for an absent one. Where another crate owns that
//! type, a function declares the key and the owner binds it to the type.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::marker::PhantomData;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::backup::{
    BackupCleanup, BackupProgress, BackupVerification, KnownTarget, RestoreHold, RestoreOrigin, Unclaimed,
};
use crate::configuration::{NodeRetention, StoredConfiguration};
use crate::consul::NamedToken;
use crate::database_identity::{DatabaseAcceptance, DatabaseToken};
use crate::origin::RecordedRequest;
use crate::planned::{PlannedStop, PlannedSwitchover, PlannedTransfer};
use crate::{
    ClientFacingCa, ClusterState, Command, JoinAttempt, JoinLock, MemberGeneration, NodeCondition, NodeId, NodeMove,
    StoredReusableToken,
};

/// The password hash of the first administrator.
pub const ADMIN_PASSWORD_HASH: Setting<String> = Setting::new("admin_password_hash");
/// Whether the Consul API needs a token: `enabled` or `disabled`.
pub const CONSUL_ACL: Setting<String> = Setting::new("consul_acl");
/// The named tokens of the Consul API, by name.
pub const CONSUL_TOKEN: SettingFamily<NamedToken> = SettingFamily::new("consul_token.");
/// The ID of the restore or the recovery from which this cluster descends.
pub const CLUSTER_INCARNATION: Setting<String> = Setting::new("cluster.life");
/// The names that this cluster had before it gave up nodes, until it owns its backups under the new one.
pub const FORMER_INCARNATIONS: Setting<Vec<String>> = Setting::new("cluster.former_lives");
/// The node and the time of the last automatic repair of a Raft log.
pub const LAST_REPAIR: Setting<String> = Setting::new("cluster.last_healed");
/// The term and the index of the first Raft entry after each recent skip of terms.
pub const RAFT_TERM_SKIPS: Setting<BTreeSet<(u64, u64)>> = Setting::new("history.term_skips");
/// Additional subject alternative names for the client-facing certificates of all nodes.
pub const EXTRA_CERTIFICATE_NAMES: Setting<Vec<String>> = Setting::new("certificates.further_names");
/// Each node's address in the networks of agents, by network.
pub const NODE_NETWORKS: SettingFamily<BTreeMap<String, String>> = SettingFamily::new("networks.");
/// The MAC addresses of each node, which tell its responses for the virtual IP from those of other machines.
pub const NODE_MAC_ADDRESSES: SettingFamily<BTreeSet<String>> = SettingFamily::new("virtual_ip.mac_addresses.");
/// The latest join request with a valid token, by node name.
pub const JOIN_ATTEMPT: SettingFamily<JoinAttempt> = SettingFamily::new("history.join_attempt.");
/// The latest join with a reusable token that was allowed to change the members.
pub const JOIN_LOCK: Setting<JoinLock> = Setting::new("history.join_lock");
/// The reusable join tokens, by ID. A revoked one stays as null.
pub const REUSABLE_TOKEN: SettingFamily<StoredReusableToken> = SettingFamily::new("join_token.");
/// Whether each node has yet to copy the files after its join.
pub const COPYING_FILES: SettingFamily<bool> = SettingFamily::new("members.copying_files.");
/// The node that each node has joined to replace.
pub const REPLACED_NODE: SettingFamily<NodeId> = SettingFamily::new("members.replaces.");
/// The last node that had to stop counting before its removal.
pub const LEAVING_NODE: Setting<NodeId> = Setting::new("members.leaving");
/// The latest generation of member keys.
pub const MEMBER_GENERATION: Setting<MemberGeneration> = Setting::new("members.generation");
/// The ID of the generation that each node has.
pub const NODE_GENERATION: SettingFamily<String> = SettingFamily::new("members.has.");
/// The CA that signs client-facing certificates, once the original one has been replaced.
pub const CLIENT_FACING_CA: Setting<ClientFacingCa> = Setting::new("users.authority");
/// The ID of the generation whose CA should become the client-facing CA.
pub const CLIENT_FACING_CA_REQUEST: Setting<String> = Setting::new("users.order");
/// Whether an operator has paused automatic failover.
pub const FAILOVER_PAUSED: Setting<bool> = Setting::new("failover.paused");
/// The last change of each node's address.
pub const NODE_MOVE: SettingFamily<NodeMove> = SettingFamily::new("moved.");
/// The condition that each node has last reported.
pub const NODE_CONDITION: SettingFamily<NodeCondition> = SettingFamily::new("condition.");
/// Whether an operator has drained each node.
pub const NODE_DRAINED: SettingFamily<bool> = SettingFamily::new("drained.");
/// The ID of the latest request to rebuild each node's database.
pub const DATABASE_REBUILD: SettingFamily<String> = SettingFamily::new("database.rebuild.");
/// The configuration keys that an operator has set for all nodes.
pub const CONFIGURATION: Setting<StoredConfiguration> = Setting::new("configuration");
/// The retention settings in each node's configuration file.
pub const NODE_RETENTION: SettingFamily<NodeRetention> = SettingFamily::new("retention.node.");
/// The PostgreSQL parameters that an operator has set, by name.
pub const POSTGRES_PARAMETER: SettingFamily<String> = SettingFamily::new("postgres.parameter.");
/// The ID of the latest request to rotate the secrets encryption key.
pub const SECRETS_ROTATION: Setting<uuid::Uuid> = Setting::new("secrets.rotation");
/// The ID of the rolling restart that an operator has cancelled.
pub const ROLLING_RESTART_CANCELLED: Setting<String> = Setting::new("rolling_restart.cancelled");
/// The last history event that each webhook has received, by a digest of its URL.
pub const WEBHOOK_POSITION: SettingFamily<u64> = SettingFamily::new("history.webhook.");
/// The ID of the latest irreversible step that the event history contains, by kind and subject.
pub const STEP_IN_HISTORY: SettingFamily<uuid::Uuid> = SettingFamily::new("history.confirmed_step.");
/// The ID of the last event in the history's archive.
pub const HISTORY_ARCHIVED: Setting<u64> = Setting::new("history.archived");
/// The origin of the latest request for each topic.
pub const REQUEST_ORIGIN: SettingFamily<RecordedRequest> = SettingFamily::new("history.request.");
/// The slots of the recent requests to move the primary.
pub const PLANNED_SWITCHOVER: SettingFamily<PlannedSwitchover> = SettingFamily::new("history.planned_switchover.");
/// The latest request to move the leadership.
pub const PLANNED_TRANSFER: Setting<PlannedTransfer> = Setting::new("history.planned_transfer");
/// The latest clean stop of each node.
pub const PLANNED_STOP: SettingFamily<PlannedStop> = SettingFamily::new("history.planned_stop.");
/// The time from which the outage history is complete.
pub const OUTAGES_SINCE: Setting<jiff::Timestamp> = Setting::new("history.outages_since");
/// The ID of the latest drill, and whether it passed.
pub const LATEST_DRILL: Setting<(u64, bool)> = Setting::new("drill.latest");
/// The backup target that the cluster uses.
pub const BACKUP_TARGET: Setting<KnownTarget> = Setting::new("backup.target");
/// How far the backups reach.
pub const BACKUP_PROGRESS: Setting<BackupProgress> = Setting::new("backup.status.progress");
/// The latest trial restore.
pub const BACKUP_VERIFICATION: Setting<BackupVerification> = Setting::new("backup.status.verification");
/// The error of the last attempt to remove old backups, until an attempt succeeds.
pub const BACKUP_PRUNE_ERROR: Setting<String> = Setting::new("backup.status.prune_error");
/// With an external database, the position that replaces the WAL position in the archive. Each backup advances it.
pub const BACKUP_MARKER: Setting<u64> = Setting::new("backup.status.marker");
/// With an external database, the last timeline of the archive that a leader has reserved.
pub const BACKUP_TIMELINE: Setting<u32> = Setting::new("backup.status.timeline");
/// The latest request to remove archived files, with its outcome.
pub const BACKUP_CLEANUP: Setting<BackupCleanup> = Setting::new("backup.status.cleanup");
/// The second backup target that the cluster uses.
pub const SECOND_TARGET: Setting<KnownTarget> = Setting::new("backup.second.target");
/// How far the backups in the second target reach.
pub const SECOND_PROGRESS: Setting<BackupProgress> = Setting::new("backup.status.second.progress");
/// The latest trial restore from the second target.
pub const SECOND_VERIFICATION: Setting<BackupVerification> = Setting::new("backup.status.second.verification");
/// The error of the last attempt to remove old backups from the second target, until an attempt succeeds.
pub const SECOND_PRUNE_ERROR: Setting<String> = Setting::new("backup.status.second.prune_error");
/// The latest request to remove archived files from the second target, with its outcome.
pub const SECOND_CLEANUP: Setting<BackupCleanup> = Setting::new("backup.status.second.cleanup");
/// Whether an operator has given up the writes that only the first target has. It ends when the cluster archives there.
pub const DISCARD_CONSENT: Setting<bool> = Setting::new("backup.status.discard_consent");
/// The same consent for the second target.
pub const SECOND_DISCARD_CONSENT: Setting<bool> = Setting::new("backup.status.second.discard_consent");
/// The highest epoch of a claim that the cluster has seen in any backup target.
pub const CLAIM_EPOCH: Setting<i64> = Setting::new("backup.claim_epoch");
/// The point from which the database was last restored.
pub const RESTORE_ORIGIN: Setting<RestoreOrigin> = Setting::new("restore.origin");
/// The hold of a restored cluster, until an operator releases it.
pub const RESTORE_HOLD: Setting<RestoreHold> = Setting::new("restore.hold");
/// The reason why another cluster may be the production one, until an operator runs `conclave backup claim`.
pub const UNCLAIMED: Setting<Unclaimed> = Setting::new("restore.unclaimed");
/// The server process that has the external database.
pub const DATABASE_SERVER: Setting<String> = Setting::new("database.server");
/// The server process in which each node has last found the external database.
pub const NODE_DATABASE_SERVER: SettingFamily<String> = SettingFamily::new("database.server_of.");
/// The newest token that the database is known to have committed.
pub const DATABASE_TOKEN: Setting<DatabaseToken> = Setting::new("database.token");
/// The ID of the last acceptance of a database that the leader has carried out.
pub const DATABASE_LINEAGE: Setting<uuid::Uuid> = Setting::new("database.lineage");
/// The acceptance of a database that the leader has not finished yet.
pub const DATABASE_ACCEPTANCE: Setting<DatabaseAcceptance> = Setting::new("database.acceptance");
/// The version whose formats the nodes may write.
pub const CLUSTER_VERSION: Setting<u32> = Setting::new("version.cluster");
/// The newest cluster version that each node supports.
pub const NODE_VERSION: SettingFamily<u32> = SettingFamily::new("version.node.");
/// Whether an operator keeps the next upgrade from being finalized.
pub const UPGRADE_HELD: Setting<bool> = Setting::new("version.held");

/// The encryption keys of secrets, by ID.
pub const fn secrets_key<T>() -> SettingFamily<T> {
    SettingFamily::new("secrets.key.")
}

/// The node that may hold the virtual IP.
pub const fn virtual_ip_assignment<T>() -> Setting<T> {
    Setting::new("virtual_ip.assignment")
}

/// Each node's result of requesting the virtual IP.
pub const fn virtual_ip_probe<T>() -> SettingFamily<T> {
    SettingFamily::new("virtual_ip.probe.")
}

/// The combined result of those probes.
pub const fn virtual_ip_reachability<T>() -> Setting<T> {
    Setting::new("virtual_ip.reachability")
}

/// The latest restart request for each node.
pub const fn restart_request<T>() -> SettingFamily<T> {
    SettingFamily::new("restart.")
}

/// The state of the latest rolling restart.
pub const fn rolling_restart<T>() -> Setting<T> {
    Setting::new("rolling_restart")
}

/// The end of the event history.
pub const fn history_head<T>() -> Setting<T> {
    Setting::new("history.head")
}

/// The latest irreversible step, by kind and subject.
pub const fn irreversible_step<T>() -> SettingFamily<T> {
    SettingFamily::new("history.step.")
}

/// The slots of the event history.
pub const fn history_event<T>() -> SettingFamily<T> {
    SettingFamily::new("history.event.")
}

/// The archived events, by their date in UTC.
pub const fn history_day<T>() -> SettingFamily<T> {
    SettingFamily::new("history.day.")
}

/// The write outages, by the date in UTC on which they ended.
pub const fn outage_day<T>() -> SettingFamily<T> {
    SettingFamily::new("history.outages.")
}

/// The slots of the recent changes of the primary.
pub const fn primary_change<T>() -> SettingFamily<T> {
    SettingFamily::new("history.primary_change.")
}

/// The slots of the triggers of recent failovers.
pub const fn failover_trigger<T>() -> SettingFamily<T> {
    SettingFamily::new("history.failover_trigger.")
}

/// The slots of the signed drill reports.
pub const fn drill_record<T>() -> SettingFamily<T> {
    SettingFamily::new("drill.record.")
}

/// The slots of the drill reports in the format of release 0.4.
pub const fn drill_report<T>() -> SettingFamily<T> {
    SettingFamily::new("drill.report.")
}

/// The drill that may inject faults.
pub const fn drill_lock<T>() -> Setting<T> {
    Setting::new("drill.lock")
}

/// Returns whether a setting is a record that the cluster keeps, and not something that configures it.
pub fn is_record(key: &str) -> bool {
    key.starts_with("history.") || key.starts_with("drill.") || is_backup_status(key) || key == DATABASE_TOKEN.key()
}

/// Returns whether a setting describes the backups, and so changes with every archived WAL segment.
pub fn is_backup_status(key: &str) -> bool {
    key.starts_with("backup.status.")
}

/// The key of a setting whose value is a `T`.
#[derive(Debug)]
pub struct Setting<T> {
    key: Cow<'static, str>,
    value: PhantomData<fn() -> T>,
}

/// Settings of one type whose keys differ in a suffix, such as a node ID.
#[derive(Debug)]
pub struct SettingFamily<T> {
    prefix: &'static str,
    value: PhantomData<fn() -> T>,
}

/// A stored value that does not have its setting's type.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the cluster setting {key:?} cannot be decoded: {reason}")]
pub struct SettingError {
    pub key: String,
    reason: String,
}

impl<T> Setting<T> {
    const fn new(key: &'static str) -> Self {
        Self {
            key: Cow::Borrowed(key),
            value: PhantomData,
        }
    }

    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the command that resets the setting to absent.
    pub fn clear(&self) -> Command {
        Command::PutSetting {
            key: self.key.to_string(),
            value: Value::Null,
        }
    }
}

impl<T: Serialize> Setting<T> {
    /// Returns the key and the value as they are stored.
    pub fn entry(&self, value: &T) -> (String, Value) {
        (self.key.to_string(), serde_json::json!(value))
    }

    /// Returns the command that stores a value.
    pub fn put(&self, value: &T) -> Command {
        let (key, value) = self.entry(value);
        Command::PutSetting { key, value }
    }

    /// Returns the command that stores a value if the setting still has the `expected` one.
    pub fn swap(&self, expected: Option<&T>, value: &T) -> Command {
        Command::SwapSetting {
            key: self.key.to_string(),
            expected: serde_json::json!(expected),
            value: serde_json::json!(value),
        }
    }

    /// Returns the command that stores a value unless the setting has changed since `state`.
    pub fn put_if_unchanged(&self, state: &ClusterState, value: &T) -> Command {
        Command::SwapSetting {
            key: self.key.to_string(),
            expected: state.settings().get(self.key()).cloned().unwrap_or_default(),
            value: serde_json::json!(value),
        }
    }
}

impl<T: DeserializeOwned> Setting<T> {
    /// Decodes a stored value. Null counts as absent, because settings cannot be deleted.
    ///
    /// # Errors
    /// Fails if the value has another type. The error omits the value, which can be secret.
    pub fn decode(&self, stored: Option<&Value>) -> Result<Option<T>, SettingError> {
        self.decode_part(stored)
    }

    /// Like [`Self::decode`], for a field of the stored value.
    pub(crate) fn decode_part<P: DeserializeOwned>(&self, stored: Option<&Value>) -> Result<Option<P>, SettingError> {
        let Some(stored) = stored else { return Ok(None) };
        serde::Deserialize::deserialize(stored).map_err(|_: serde_json::Error| self.format_error())
    }

    /// Returns the error for a stored value that has another type.
    pub fn format_error(&self) -> SettingError {
        SettingError {
            key: self.key.to_string(),
            reason: "it has an unknown format; upgrade this node if a newer release wrote it".into(),
        }
    }
}

impl<T> SettingFamily<T> {
    const fn new(prefix: &'static str) -> Self {
        Self {
            prefix,
            value: PhantomData,
        }
    }

    pub fn prefix(&self) -> &'static str {
        self.prefix
    }

    /// Returns the key of one member of the family.
    pub fn of(&self, suffix: impl Display) -> Setting<T> {
        Setting {
            key: format!("{}{suffix}", self.prefix).into(),
            value: PhantomData,
        }
    }
}

impl ClusterState {
    /// Returns the value of a setting, or `None` if it is absent.
    ///
    /// # Errors
    /// Fails if the stored value has another type.
    pub fn setting<T: DeserializeOwned>(&self, setting: &Setting<T>) -> Result<Option<T>, SettingError> {
        setting.decode(self.settings().get(setting.key()))
    }

    /// Returns whether a setting has been reset to absent, as opposed to never having been stored.
    pub fn is_cleared<T>(&self, setting: &Setting<T>) -> bool {
        self.settings().get(setting.key()).is_some_and(Value::is_null)
    }

    /// Returns the value of a setting for a caller that must go on without it. The setting must be one that
    /// [`Self::setting_errors`] checks, so that the status reports a value that cannot be decoded.
    pub fn setting_or_default<T: DeserializeOwned + Default>(&self, setting: &Setting<T>) -> T {
        self.setting(setting).ok().flatten().unwrap_or_default()
    }

    /// Returns the errors of the settings that steer the cluster.
    pub fn setting_errors(&self) -> Vec<SettingError> {
        let mut errors = vec![
            self.setting(&CONSUL_ACL).err(),
            self.setting(&CONFIGURATION).err(),
            self.setting(&CLUSTER_INCARNATION).err(),
            self.setting(&FORMER_INCARNATIONS).err(),
            self.setting(&RAFT_TERM_SKIPS).err(),
            self.setting(&EXTRA_CERTIFICATE_NAMES).err(),
            self.virtual_ip().err(),
            self.virtual_ip_name().err(),
            self.setting(&MEMBER_GENERATION).err(),
            self.setting(&LEAVING_NODE).err(),
            self.setting(&CLIENT_FACING_CA).err(),
            self.setting(&CLIENT_FACING_CA_REQUEST).err(),
            self.setting(&FAILOVER_PAUSED).err(),
            self.setting(&SECRETS_ROTATION).err(),
            self.setting(&ROLLING_RESTART_CANCELLED).err(),
            self.setting(&LATEST_DRILL).err(),
            self.setting(&OUTAGES_SINCE).err(),
            self.setting(&BACKUP_TARGET).err(),
            self.setting(&BACKUP_PROGRESS).err(),
            self.setting(&BACKUP_VERIFICATION).err(),
            self.setting(&BACKUP_PRUNE_ERROR).err(),
            self.setting(&BACKUP_CLEANUP).err(),
            self.setting(&BACKUP_MARKER).err(),
            self.setting(&BACKUP_TIMELINE).err(),
            self.setting(&SECOND_TARGET).err(),
            self.setting(&SECOND_PROGRESS).err(),
            self.setting(&SECOND_VERIFICATION).err(),
            self.setting(&SECOND_PRUNE_ERROR).err(),
            self.setting(&SECOND_CLEANUP).err(),
            self.setting(&DISCARD_CONSENT).err(),
            self.setting(&SECOND_DISCARD_CONSENT).err(),
            self.setting(&CLAIM_EPOCH).err(),
            self.setting(&RESTORE_ORIGIN).err(),
            self.setting(&RESTORE_HOLD).err(),
            self.setting(&UNCLAIMED).err(),
            self.setting(&DATABASE_SERVER).err(),
            self.setting(&DATABASE_TOKEN).err(),
            self.setting(&DATABASE_LINEAGE).err(),
            self.setting(&DATABASE_ACCEPTANCE).err(),
            self.setting(&CLUSTER_VERSION).err(),
            self.setting(&UPGRADE_HELD).err(),
        ];
        errors.extend(self.nodes().keys().flat_map(|node| self.node_setting_errors(*node)));
        let parameters = self
            .settings()
            .keys()
            .filter_map(|key| key.strip_prefix(POSTGRES_PARAMETER.prefix));
        errors.extend(parameters.map(|name| self.setting(&POSTGRES_PARAMETER.of(name)).err()));
        errors.extend(self.consul_tokens().into_values().map(Result::err));
        errors.push(self.reusable_tokens().err());
        errors.into_iter().flatten().collect()
    }

    fn node_setting_errors(&self, node: NodeId) -> Vec<Option<SettingError>> {
        vec![
            self.setting(&NODE_NETWORKS.of(node)).err(),
            self.setting(&NODE_MAC_ADDRESSES.of(node)).err(),
            self.setting(&NODE_GENERATION.of(node)).err(),
            self.setting(&NODE_VERSION.of(node)).err(),
            self.setting(&NODE_RETENTION.of(node)).err(),
            self.setting(&NODE_MOVE.of(node)).err(),
            self.setting(&NODE_CONDITION.of(node)).err(),
            self.setting(&NODE_DRAINED.of(node)).err(),
            self.setting(&COPYING_FILES.of(node)).err(),
            self.setting(&REPLACED_NODE.of(node)).err(),
            self.setting(&DATABASE_REBUILD.of(node)).err(),
            self.setting(&NODE_DATABASE_SERVER.of(node)).err(),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Proposal, RequestId};

    fn apply(state: &mut ClusterState, index: u64, command: Command) {
        let request = RequestId(uuid::Uuid::from_u128(index.into()));
        state.apply(index, Proposal::new(request, jiff::Timestamp::UNIX_EPOCH, command));
    }

    #[test]
    fn a_value_of_another_type_is_an_error_and_not_absent() {
        let mut state = ClusterState::default();
        assert_eq!(state.setting(&FAILOVER_PAUSED), Ok(None));
        apply(&mut state, 1, FAILOVER_PAUSED.put(&true));
        assert_eq!(state.setting(&FAILOVER_PAUSED), Ok(Some(true)));
        apply(&mut state, 2, FAILOVER_PAUSED.clear());
        assert_eq!(state.setting(&FAILOVER_PAUSED), Ok(None));
        assert_eq!(state.setting_errors(), []);

        let damaged = Command::PutSetting {
            key: MEMBER_GENERATION.key().into(),
            value: "a secret".into(),
        };
        apply(&mut state, 3, damaged);
        let error = state.generation().unwrap_err();
        assert!(!error.to_string().contains("a secret"), "{error}");
        assert_eq!(state.setting_errors(), [error]);
        assert!(
            state.is_generation_due().is_err(),
            "new keys must not replace the unreadable ones"
        );
    }
}
