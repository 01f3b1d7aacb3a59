//! The cluster version, and the features that wait for one (docs/development/stored-data.md).

/// The newest cluster version that this build supports (docs/operations/upgrades.md). Each release that stores anything
/// new increases it. Code asks for a [`Feature`] and never compares with this constant, which would disable the feature
/// again during the next upgrade.
pub const CLUSTER_VERSION: u32 = 6;

/// A behaviour that must wait until no node can go back to an earlier release. Each comment says what that release
/// would do wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// A node would store directories outside the database, or take a snapshot without them.
    DirectoryTrees,
    /// A node would let a linked user set a password, and create tokens that never expire.
    SingleSignOn,
    /// A node would ignore the hold when it applies a finalization.
    UpgradeHold,

    /// A manager would respond to a heartbeat with the addresses of the default network.
    AgentNetworks,
    /// A node cannot create a snapshot of a directory with a name that is not UTF-8.
    BinaryFileNames,
    /// A node would not apply the stored configuration.
    ClusterSettings,
    /// A node cannot decode the commands that change a setting or remove a node only under a condition.
    ConditionalCommands,
    /// A node would not mark its database.
    DatabaseIdentity,
    /// A standby would stream from a candidate without comparing its WAL.
    EarlyFollowing,
    /// A node would treat a previous version without contents as damage.
    FileHistoryRelease,
    /// A leader would not maintain the counts of deployments by status.
    HealthCounts,
    /// A node would not record its start or its join request, so an interrupted join cannot be recognized.
    JoinRecords,
    /// A node would return every value of a secrets provider as a string.
    JsonSecretValues,
    /// A node would ignore the link between an account and its LDAP entry.
    LdapLinks,
    /// A node would assume WAL segments of 16 MiB.
    SmallWalSegments,
    /// A node cannot restore a snapshot that has directories only as trees.
    SnapshotTrees,
    /// A node would read only the unsigned copy of a drill's report.
    SignedDrillReports,
    /// A node cannot list a webhook in the format `teams`, and would ignore `ca_cert`.
    TeamsAndCaWebhooks,
    /// A node cannot decode the command that skips timelines.
    TimelineSkips,
    /// A node would record only some of the secrets that a deployment has used.
    UsedSecretRecords,
    /// A node would not keep the sessions that wait on its standby for a promotion.
    WarmSessions,

    /// A node would reject the named tokens of the Consul API.
    ConsulTokens,
    /// A node cannot decode the commands that keep its Consul services in discovery during a restart.
    ConsulRestarts,
    /// A leader would demote one of an even number of voters, and cannot decode the command that adds a quorum member.
    DataNodes,
    /// A node would not report the server of its external database, so no other server could get a majority.
    DatabaseServer,
    /// A node would not record the times of changes to the resource files.
    FileChangeTimes,
}

impl Feature {
    /// Returns the first cluster version with this feature. A released number never changes.
    pub const fn since(self) -> u32 {
        match self {
            Self::DirectoryTrees | Self::SingleSignOn | Self::UpgradeHold => 4,
            Self::AgentNetworks
            | Self::BinaryFileNames
            | Self::ClusterSettings
            | Self::ConditionalCommands
            | Self::DatabaseIdentity
            | Self::EarlyFollowing
            | Self::FileHistoryRelease
            | Self::HealthCounts
            | Self::JoinRecords
            | Self::JsonSecretValues
            | Self::LdapLinks
            | Self::SignedDrillReports
            | Self::SmallWalSegments
            | Self::SnapshotTrees
            | Self::TeamsAndCaWebhooks
            | Self::TimelineSkips
            | Self::UsedSecretRecords
            | Self::WarmSessions => 5,
            Self::ConsulRestarts
            | Self::ConsulTokens
            | Self::DataNodes
            | Self::DatabaseServer
            | Self::FileChangeTimes => 6,
        }
    }

    pub const fn is_enabled_in(self, cluster_version: u32) -> bool {
        cluster_version >= self.since()
    }
}
