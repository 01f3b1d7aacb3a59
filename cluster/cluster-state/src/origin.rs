//! The origin of a change: its trigger, and the account or the drill behind it (docs/reference/status-api.md#history).
//!
//! An origin only labels the history and the availability. No decision of the cluster depends on it.

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::settings::{
    DATABASE_ACCEPTANCE, DATABASE_REBUILD, FAILOVER_PAUSED, NODE_DRAINED, POSTGRES_PARAMETER, REQUEST_ORIGIN,
    RESTORE_HOLD, REUSABLE_TOKEN, ROLLING_RESTART_CANCELLED, Setting, UNCLAIMED,
};
use crate::{ClusterState, Command, TokenId};

/// Settings cannot be deleted, so the origins of all join tokens share this many slots.
const TOKEN_SLOTS: u32 = 251;

/// The kind of thing that caused a change. Later releases may add triggers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Trigger {
    /// A `conclave` command on a node.
    Command,
    /// A request to the REST API, which the console and `cfy` also use.
    RestApi,
    /// A request to the Consul API.
    ConsulApi,
    /// A step of a rolling restart.
    RollingRestart,
    /// A manual or scheduled drill.
    Drill,
    /// A signal that stops or reloads a manager, as `systemctl` sends it.
    Signal,
    /// The cluster acted automatically, for example to repair a node.
    Automatic,
    /// A health check found a problem that no planned work explains, or its end.
    HealthCheck,
    /// A node or its database failed.
    Failure,
    /// No trigger was recorded.
    #[default]
    #[serde(other)]
    Unknown,
}

impl Trigger {
    /// Returns whether an operator has requested the change, directly or through a schedule.
    pub fn is_planned(self) -> bool {
        matches!(
            self,
            Self::Command | Self::RestApi | Self::ConsulApi | Self::RollingRestart | Self::Drill | Self::Signal
        )
    }
}

/// The trigger of a change, and the account or the drill behind it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Origin {
    pub trigger: Trigger,
    /// The operating system's account for a command, or the user for a request to the REST API.
    pub account: Option<String>,
    /// Whether the account is a user of the REST API. The status API names such a user only to administrators.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_api_user: bool,
    /// The ID of the drill.
    pub drill: Option<u64>,
    /// Details for people, such as the command and its node, or the observation behind a failover.
    pub reason: Option<String>,
}

impl Origin {
    pub fn new(trigger: Trigger) -> Self {
        Self {
            trigger,
            ..Self::default()
        }
    }

    pub fn rest_api(user: &str) -> Self {
        Self {
            is_api_user: true,
            ..Self::new(Trigger::RestApi).by(user)
        }
    }

    /// Attributes this change to the account behind an earlier request.
    #[must_use]
    pub fn by_account_of(self, request: &Self) -> Self {
        Self {
            account: request.account.clone(),
            is_api_user: request.is_api_user,
            ..self
        }
    }

    /// Removes what a reader without a login must not see: the name of a user is half of its credentials.
    pub fn redact(&mut self) {
        if self.is_api_user {
            self.account = None;
        }
    }

    #[must_use]
    pub fn by(mut self, account: &str) -> Self {
        self.account = Some(account.to_owned());
        self
    }

    #[must_use]
    pub fn because(mut self, reason: impl Into<String>) -> Self {
        self.reason = Some(reason.into());
        self
    }

    pub fn is_planned(&self) -> bool {
        self.trigger.is_planned()
    }

    /// Returns a phrase such as "planned by alice: conclave cluster drain on node1". An unplanned change without a
    /// reason has none.
    pub fn describe(&self) -> Option<String> {
        if !self.is_planned() && self.reason.is_none() {
            return None;
        }
        let mut text = match (self.trigger, self.drill) {
            (Trigger::Command | Trigger::Signal, _) => "planned".to_owned(),
            (Trigger::RestApi, _) => "planned through the REST API".to_owned(),
            (Trigger::ConsulApi, _) => "planned through the Consul API".to_owned(),
            (Trigger::RollingRestart, _) => "rolling restart".to_owned(),
            (Trigger::Drill, Some(id)) => format!("drill {id}"),
            (Trigger::Drill, None) => "drill".to_owned(),
            (Trigger::Automatic, _) => "automatic".to_owned(),
            (Trigger::HealthCheck | Trigger::Failure | Trigger::Unknown, _) => "unplanned".to_owned(),
        };
        if let Some(account) = &self.account {
            text = format!("{text} by {account}");
        }
        if let Some(reason) = &self.reason {
            text = format!("{text}: {reason}");
        }
        Some(text)
    }
}

/// The thing that a request changes. The cluster keeps the origin of the latest request for each topic.
#[derive(Debug, Clone, Copy)]
pub enum RequestTopic<'a> {
    /// The cluster setting with this key.
    Setting(&'a str),
    JoinToken(&'a TokenId),
    ClusterCreation,
    MaintenanceMode,
    /// A reload of the configuration of the node with this name.
    Reload(&'a str),
}

impl<'a> RequestTopic<'a> {
    /// Returns the topic of a command whose effect appears in the history.
    pub fn of(command: &'a Command) -> Option<Self> {
        match command {
            Command::CreateToken(token) => Some(Self::JoinToken(&token.id)),
            Command::PutSetting { key, .. } | Command::SwapSetting { key, .. } if appears_in_history(key) => {
                Some(Self::Setting(key))
            }
            _ => None,
        }
    }

    fn name(self) -> String {
        match self {
            Self::Setting(key) => format!("setting.{key}"),
            Self::JoinToken(id) => format!("token.{}", id.0),
            Self::ClusterCreation => "cluster_creation".to_owned(),
            Self::MaintenanceMode => "maintenance_mode".to_owned(),
            Self::Reload(node) => format!("reload.{node}"),
        }
    }

    fn setting(self) -> Setting<RecordedRequest> {
        let Self::JoinToken(id) = self else {
            return REQUEST_ORIGIN.of(self.name());
        };
        let add_byte = |slot: u32, byte: u8| (slot * 31 + u32::from(byte)) % TOKEN_SLOTS;
        REQUEST_ORIGIN.of(format!("token.{}", id.0.bytes().fold(0, add_byte)))
    }

    /// Returns the setting that records a request, as its key and value.
    pub fn entry(self, origin: Origin, at: Timestamp) -> (String, serde_json::Value) {
        let topic = self.name();
        self.setting().entry(&RecordedRequest { topic, at, origin })
    }

    /// Returns the command that records a request. It must be committed before the change itself.
    pub fn record(self, origin: Origin, at: Timestamp) -> Command {
        let (key, value) = self.entry(origin, at);
        Command::PutSetting { key, value }
    }
}

fn appears_in_history(key: &str) -> bool {
    let families = [
        NODE_DRAINED.prefix(),
        POSTGRES_PARAMETER.prefix(),
        DATABASE_REBUILD.prefix(),
        REUSABLE_TOKEN.prefix(),
    ];
    families.iter().any(|prefix| key.starts_with(prefix))
        || key == FAILOVER_PAUSED.key()
        || key == ROLLING_RESTART_CANCELLED.key()
        || key == DATABASE_ACCEPTANCE.key()
        || key == RESTORE_HOLD.key()
        || key == UNCLAIMED.key()
}

/// The latest request for a [`RequestTopic`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedRequest {
    /// Tells the topics apart that share a slot.
    topic: String,
    pub at: Timestamp,
    pub origin: Origin,
}

impl ClusterState {
    /// Returns the latest request for a topic. One that cannot be decoded counts as absent, so that the history still
    /// records the change itself.
    pub fn latest_request(&self, topic: RequestTopic<'_>) -> Option<RecordedRequest> {
        let recorded = self.setting(&topic.setting()).ok().flatten();
        recorded.filter(|request| request.topic == topic.name())
    }
}
