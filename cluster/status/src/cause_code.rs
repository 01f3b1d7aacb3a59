//! The stable codes of status causes, with their severities and remedies. Codes are never renamed or reused.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How urgent a cause is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Everything works, but the cluster is at risk until an operator acts.
    Warning,
    /// A node or a component does not work, but the cluster accepts writes.
    #[default]
    Error,
    /// Writes fail.
    Critical,
}

impl Severity {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Error => "error",
            Self::Critical => "critical",
        }
    }
}

macro_rules! cause_codes {
    ($($(#[$attribute:meta])* $variant:ident = $name:literal, $severity:ident,
        $summary:literal, $remedy:literal;)*) => {
        /// The kind of a problem. Later releases may add codes.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
        pub enum CauseCode {
            $(#[doc = $summary] #[serde(rename = $name)] $(#[$attribute])* $variant,)*
        }

        impl CauseCode {
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            pub fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            pub fn severity(self) -> Severity {
                match self { $(Self::$variant => Severity::$severity,)* }
            }

            /// Returns what the code means.
            pub fn summary(self) -> &'static str {
                match self { $(Self::$variant => $summary,)* }
            }

            /// Returns what an operator should do.
            pub fn remedy(self) -> &'static str {
                match self { $(Self::$variant => $remedy,)* }
            }
        }
    };
}

cause_codes! {
    NoQuorum = "no_quorum", Critical,
        "This node cannot reach a majority of the nodes.",
        "Start the nodes that are down, and check TCP port 8300 between the nodes. This node may only be cut \
         off, so run `conclave status` on the other machines. Use `conclave cluster recover` only if a majority of \
         them is permanently lost: beside a running majority, it would create a second cluster.";
    NoLeader = "no_leader", Critical,
        "The cluster has no Raft leader.",
        "An election takes about a second. If this persists, check the quorum, and the round-trip time against \
         `timeout_scale`.";
    NoPrimary = "no_primary", Critical,
        "No PostgreSQL primary accepts clients.",
        "A failover takes a few seconds. If this persists, check whether failover is paused, and read \
         `postgres/postgres.log` in each `data_dir`.";
    WrongDatabase = "wrong_database", Critical,
        "No node has this cluster's current database.",
        "Follow the remedy of the nodes' causes. `conclave database accept` shows the differences, and changes \
         nothing.";
    CommitsBlocked = "commits_blocked", Critical,
        "The primary has too few standbys to acknowledge a commit.",
        "Repair the other causes of the standbys, and allow TCP port 15432 from them to the primary.";
    PrimaryHung = "primary_hung", Critical,
        "The primary's disk or server has stopped making progress.",
        "A standby takes over within seconds. If this persists, check whether failover is paused, and repair the \
         storage that the cause names.";
    CommitsFailing = "commits_failing", Critical,
        "No node can commit to the database, although the primary is running.",
        "Read the primary's `postgres/postgres.log`, or check the external database. The other causes name a disk or \
         a server that hangs.";
    VirtualIpUnreachable = "virtual_ip_unreachable", Critical,
        "The other nodes no longer reach the REST API at the virtual IP.",
        "The cluster tries the address on each node. If this persists, check the switches and firewalls of the users' \
         network. The nodes' own addresses still work.";
    NodeUnreachable = "node_unreachable", Error,
        "A node does not respond.",
        "Check that its manager is running, and that TCP port 8300 is open. If the node is permanently lost, \
         replace it with `conclave setup --join ADDRESS --replace NODE` on a new machine.";
    NodeMarkedDown = "node_marked_down", Error,
        "A node responds, but the leader gets no Raft responses from it.",
        "Check TCP port 8300 from the leader to the node.";
    NodeStarting = "node_starting", Error,
        "A node is waiting for the database schema, or for the claim in the backup target.",
        "Wait. If this persists, look for a failed migration in the manager's log.";
    NodeWithoutQuorum = "node_without_quorum", Error,
        "Another node cannot reach a majority.",
        "Check TCP port 8300 between that node and the others.";
    LeaderUnreachable = "leader_unreachable", Error,
        "A node receives the leader's heartbeats, but cannot send it requests.",
        "Allow TCP port 8300 from the node to the leader.";
    MembershipChange = "membership_change", Error,
        "A node is being added, replaced or removed.",
        "Wait. If this persists, repair the other causes, such as a node that is down or an agent that is offline.";
    ReplicationChange = "replication_change", Error,
        "A failover, a switchover or a change of the synchronous quorum is in progress.",
        "Wait. `conclave cluster watch` shows each step.";
    StandbyNotStreaming = "standby_not_streaming", Error,
        "A standby receives no WAL.",
        "Allow TCP port 15432 from the node to the primary. A standby that has fallen too far behind is cloned \
         again automatically.";
    ReplicationLag = "replication_lag", Error,
        "A standby is more than 64 MB of WAL behind the primary.",
        "Check the standby's disk and network, or reduce the write load.";
    PostgresUnhealthy = "postgres_unhealthy", Error,
        "A node's PostgreSQL is not in its assigned role, or the external database does not respond.",
        "The node repairs its own PostgreSQL automatically. If this persists, read `postgres/postgres.log` in its \
         `data_dir`, or check the external database.";
    DatabaseEmpty = "database_empty", Error,
        "A node refuses an empty database, because the cluster has stored data before.",
        "Correct `external_database`, or restore the database. To start again without the data, run \
         `conclave database accept --confirm --force`.";
    DatabaseForeign = "database_foreign", Error,
        "A node refuses a database that does not have this cluster's ID.",
        "Give each cluster its own database in `external_database`. If no other cluster uses this one, run \
         `conclave database accept --confirm --force`.";
    DatabaseWentBack = "database_went_back", Error,
        "The database is an earlier state of this cluster's. The cluster rejects changes, and deletes nothing.",
        "Connect the current database. If the restore was deliberate, review its effects with \
         `conclave database accept`, and then add `--confirm`.";
    DatabaseDiffers = "database_differs", Error,
        "A node refuses its external database, because it is on another server than most nodes use.",
        "Give all nodes the same `external_database`, and check that its host name resolves equally on them.";
    DatabaseUnreachable = "database_unreachable", Error,
        "A node cannot query the primary.",
        "If other nodes can, allow TCP port 15432 from this node to the primary. They take over its executions in \
         the meantime.";
    DiskLow = "disk_low", Error,
        "A node's data disk is nearly out of space or inodes.",
        "Run `conclave files space` on the node to see what uses the disk, and free some space or inodes. The node \
         recovers automatically.";
    CommitWaiting = "commit_waiting", Error,
        "An operation has ended, but its files cannot be stored, so its result waits.",
        "Repair the reason that the cause names. If a disk is full, run `conclave files space` on its node, or cancel \
         the execution and delete the large files.";
    CheckpointFailing = "checkpoint_failing", Error,
        "The files of a running operation cannot be stored, and exist only on its node.",
        "Repair the reason that the cause names, and do not remove the node meanwhile. The checkpoint is retried \
         automatically.";
    DiskHung = "disk_hung", Error,
        "A node cannot write and sync a small file on its data disk.",
        "Check the kernel log and the storage of `data_dir`. The other nodes take over, and the node recovers \
         automatically when its disk does.";
    PostgresHung = "postgres_hung", Error,
        "A node's PostgreSQL is running, but does not respond or makes no progress with its WAL.",
        "The manager restarts it automatically. If this repeats, read `postgres/postgres.log` and the kernel log.";
    DatabaseDamaged = "database_damaged", Error,
        "A page in a node's copy of the database has failed its checksum.",
        "The node is rebuilt automatically from an intact one; check its disk. Without an intact node, stop the \
         cluster and run `conclave backup restore`.";
    DatabaseRepair = "database_repair", Error,
        "A node's copy of the database is being rewound or replaced, or is waiting for that.",
        "Wait. If the message says that an attempt failed, repair the error that it names.";
    DatabaseBehind = "database_behind", Error,
        "A node lacks acknowledged writes, and the election is waiting for a node that has them.",
        "Start the other nodes. Giving up a node that is down loses those writes.";
    DatabaseWritesLost = "database_writes_lost", Error,
        "A node has acknowledged writes that the cluster lost when another node's disk went back in time.",
        "On that node, read the writes with `conclave database lost-writes dump`. Repeat those that you need, and \
         then run `conclave database lost-writes release`.";
    ConnectionsExhausted = "connections_exhausted", Error,
        "More than 90 % of the database's connections are in use.",
        "Close the sessions that `pg_stat_activity` shows, or raise `max_connections`.";
    Overloaded = "overloaded", Error,
        "A node rejects REST requests with 503, or cannot serve them in time.",
        "Reduce the request rate, spread the clients over all nodes, or add CPU cores. Clients should honour \
         `Retry-After`.";
    InternalErrors = "internal_errors", Error,
        "REST requests to a node keep failing with an internal error.",
        "Search the manager's log for the routes that `conclave status` on a node names. If a restart is due, run \
         `conclave cluster restart --rolling`.";
    TaskStalled = "task_stalled", Error,
        "A component or a background task has not succeeded for too long.",
        "Repair the other causes first. If this one remains, look for the task's name in the manager's log, and \
         restart the manager.";
    RaftEntriesLost = "raft_entries_lost", Error,
        "The cluster has lost committed changes of its state, and one node has kept them.",
        "Repeat the changes of files, settings and Consul keys that were made after the image of the reverted node was \
         taken. Then move the directory that the cause names out of the node's `data_dir`.";
    DuplicateNode = "duplicate_node", Error,
        "Another machine runs with this node's identity.",
        "Stop the manager on this clone. To use the machine as a new node, wipe its `data_dir` and join it.";
    OlderRelease = "older_release", Error,
        "Another node runs a release that cannot work with this one.",
        "Install this release on the node that the cause names, and restart its manager.";
    SettingUndecodable = "setting_undecodable", Error,
        "A node cannot decode a cluster setting.",
        "Upgrade the node to the release that the others run. Otherwise, repeat the command that sets the value.";
    OperatorCertificateExpired = "operator_certificate_expired", Error,
        "The certificate in a node's `tls.certificate_file` has expired.",
        "Run `conclave cluster certificates install` with a new certificate, or replace the files that the node's \
         configuration file names.";
    FilesMissing = "files_missing", Error,
        "A node has lacked replicated files for more than 10 s.",
        "Check TCP port 22000 between the nodes. `conclave files status` shows the progress.";
    FilesLost = "files_lost", Error,
        "A node has found no intact copy of some files.",
        "Start all nodes, and run `conclave files scrub`, which names the files. Restore or delete them.";
    FilePortBlocked = "file_port_blocked", Error,
        "A node cannot send files to a majority.",
        "Allow TCP port 22000 from the node to the others. They take over its executions in the meantime.";
    FilesFailing = "files_failing", Error,
        "File replication has stopped on a node, or it cannot watch its files.",
        "Follow the advice in the cause. `conclave files status` shows the details.";
    NetworkLink = "network_link", Error,
        "Heartbeats between two running nodes do not arrive.",
        "Allow UDP and TCP port 8301, and check the routes in the direction that the cause names.";
    MtuBlackHole = "mtu_black_hole", Error,
        "Small packets pass between two nodes, but full-size packets are lost.",
        "Give the nodes an MTU that the whole path supports, and allow the ICMP messages of path MTU discovery.";
    BrokerUnavailable = "broker_unavailable", Error,
        "A node's RabbitMQ accepts no messages.",
        "The manager restarts it automatically. If this persists, check the node's memory and disk, and RabbitMQ's \
         log.";
    ConsumerDisconnected = "consumer_disconnected", Error,
        "No consumer reads the logs and events in a node's RabbitMQ.",
        "The consumer reconnects automatically. If this persists, read the manager's log.";
    MetricsUnavailable = "metrics_unavailable", Error,
        "A node cannot store metrics.",
        "Install InfluxDB, and keep more than 512 MiB free on the disk of `data_dir`.";
    LdapUnavailable = "ldap_unavailable", Error,
        "A node cannot reach any of the LDAP servers.",
        "Check the servers, and the route and the firewall from the node to them. The manager's log has the error. \
         Local users can still log in.";
    LdapAccountRejected = "ldap_account_rejected", Error,
        "The LDAP servers reject the search account.",
        "Log in as a local administrator, and run `cfy ldap set` with the account's current password.";
    ArchiveFailing = "archive_failing", Error,
        "The archive or the scheduled backup is failing.",
        "Check that the primary's node can write to `backup.target`, and follow the advice in the cause.";
    CertificateExpiring = "certificate_expiring", Error,
        "A node has failed to renew its certificate.",
        "Read the manager's log, then run `conclave cluster certificates rotate`.";
    VirtualIpConflict = "virtual_ip_conflict", Error,
        "Another machine uses the virtual IP.",
        "Remove the address from the machine that the cause names, or change `virtual_ip.address`. Until then, the \
         address cannot fail over.";
    VirtualIpUnavailable = "virtual_ip_unavailable", Error,
        "A node cannot hold the virtual IP.",
        "Correct the network interface, port or capability that the cause names. The node retries automatically.";
    VirtualIpImpaired = "virtual_ip_impaired", Error,
        "A port of the virtual IP no longer responds, or has a certificate that its clients reject.",
        "Open the port, or install a certificate for `virtual_ip.name`. If you have closed the port deliberately, run \
         `conclave cluster set-active` with the active node's name.";
    ClockSkew = "clock_skew", Error,
        "A node's clock differs from the others' by more than a second.",
        "Synchronize all nodes with NTP.";
    NoRedundancy = "no_redundancy", Warning,
        "The loss of one more node could stop the cluster.",
        "Repair the nodes that are down, or add nodes until there are three.";
    NoBaseBackup = "no_base_backup", Warning,
        "A backup target is configured, but it has no backup to restore.",
        "Run `conclave backup create`, and set `backup.schedule`.";
    BackupOverdue = "backup_overdue", Warning,
        "A scheduled backup has not been completed, or the newest backup is more than eight days old.",
        "Run `conclave backup create`, and set `backup.schedule`.";
    BackupTargetUnusable = "backup_target_unusable", Warning,
        "A node lacks the cluster's backup target or passphrase, so it archives nothing while it has the primary.",
        "Give the node the same `backup` section and passphrase as the others, and check the mount. To change either \
         deliberately, run `conclave backup change-target` or `conclave backup change-passphrase`. For the second \
         target, add `--second` to `change-target`.";
    RecoveryPointLate = "recovery_point_late", Warning,
        "Recent changes cannot be restored from the backups.",
        "Repair the other causes of the backups first. Otherwise, check the speed of the link to `backup.target`, and \
         run `conclave backup create`.";
    PruningFailing = "pruning_failing", Warning,
        "Old backups cannot be removed, so the backup target keeps growing.",
        "Allow the nodes to delete objects in `backup.target`. The primary's node retries every five minutes.";
    VerificationFailed = "verification_failed", Warning,
        "The last trial restore has failed.",
        "Run `conclave backup verify` for the reason. The warning ends when a trial restore passes.";
    SecretsUnreadable = "secrets_unreadable", Warning,
        "No key of this cluster can decrypt some secrets.",
        "The leader's log names them. Create them again, or repeat the restore with a backup that has their key.";
    LdapServerFailing = "ldap_server_failing", Warning,
        "A node cannot use one of the LDAP servers.",
        "Logins use the other servers. Repair the server that the manager's log names, or remove it from the settings.";
    LdapCheckIncomplete = "ldap_check_incomplete", Warning,
        "People who have left the LDAP directory may still have access.",
        "Check the directory, the search base and the search account's rights. If the users that the manager's log \
         names have really left, run `cfy users deactivate` for them.";
    RestoreHeld = "restore_held", Warning,
        "A backup or a foreign snapshot was restored, or the database went back in time. Nothing starts automatically.",
        "Review the work in `conclave backup hold list`. Then run `conclave backup hold release --all`, or \
         `conclave backup claim` if the backups' owner is permanently gone. For a database that went back, run \
         `conclave database accept`.";
    ClusterUnclaimed = "cluster_unclaimed", Warning,
        "Another cluster may be the production one, so this one serves no virtual IP, agents or webhooks.",
        "Do nothing in a rehearsal, and stop a cluster that was replaced. If the other cluster is permanently gone, \
         run `conclave backup claim`.";
    AgentsNotReturned = "agents_not_returned", Warning,
        "Some agents have not connected since the cluster was restored.",
        "Point the DNS record of `virtual_ip.name` to this cluster, and let the hosts reach ports 53333 and 5671. Run \
         `cfy agents install` for agents that do not know that name.";
    ReplacementWaitsForAgents = "replacement_waits_for_agents", Warning,
        "A replaced node cannot be removed, because some agents know no other node.",
        "Start the hosts of these agents. To continue without them, run `conclave cluster remove` with the node's \
         name and `--strand-agents`.";
    FrequentElections = "frequent_elections", Warning,
        "Running leaders were replaced at least five times in five minutes.",
        "Check `conclave_threads_starved_total` and the round-trip time. Add CPU cores, or raise `timeout_scale`.";
    PacketLoss = "packet_loss", Warning,
        "The network keeps losing packets between two nodes.",
        "Check the interfaces, cables and switches of the node that the causes have in common. The warning ends about \
         a minute after the loss.";
    NodeFlapping = "node_flapping", Warning,
        "A node has failed and returned at least three times in ten minutes.",
        "For restarts, read the manager's log and the kernel log. For disconnections, check the node's network, and \
         whether its machine is being paused.";
    RestartLoop = "restart_loop", Warning,
        "A node's PostgreSQL, RabbitMQ, InfluxDB or management worker has failed at least three times in a row.",
        "Correct the failure that the cause names, and check the node's memory and disk. The manager keeps retrying, \
         and the warning ends when the server has run for a minute.";
    RestartDue = "restart_due", Warning,
        "An update has replaced the files of a running program, and takes effect only after a restart.",
        "Run `conclave cluster restart --rolling`. With two nodes, run `systemctl restart conclave` on each in turn.";
    MaintenanceMode = "maintenance_mode", Warning,
        "Maintenance mode is on, so users' requests are rejected.",
        "Run `cfy maintenance-mode deactivate`.";
    ExecutionsStuck = "executions_stuck", Warning,
        "No manager has started a pending execution.",
        "Repair the other causes, and undrain the nodes. `cfy executions get` with its ID shows what it waits for.";
    LocksBlocking = "locks_blocking", Warning,
        "Statements of the managers have waited for a database lock for more than 5 s.",
        "End the transaction that holds the lock. Its user can do so with `pg_terminate_backend`. \
         `conclave database login remove` closes all sessions of a user, but also deletes that user.";
    AuthorityRenewed = "authority_renewed", Warning,
        "The cluster has renewed its CA, and the clients' copies of the previous certificate expire.",
        "Give all clients the new `ca.pem`, and run `conclave cluster certificates confirm-renewal`.";
    OperatorCertificateExpiring = "operator_certificate_expiring", Warning,
        "The certificate in a node's `tls.certificate_file` expires soon.",
        "Run `conclave cluster certificates install` with a new certificate, or replace the files that the node's \
         configuration file names.";
    SettingsDiffer = "settings_differ", Warning,
        "A configuration key that must be the same on all nodes has different values. If it is a retention \
         setting, nothing is deleted.",
        "Set the key for all nodes with `conclave cluster settings set`. `conclave cluster settings show` names the \
         source of a node's value.";
    SettingsNotApplied = "settings_not_applied", Warning,
        "A cluster setting needs a restart, or a node has failed to apply it and keeps its previous settings.",
        "If the node's log has an error of the task `cluster settings`, correct that. Then run \
         `conclave cluster restart --rolling`.";
    BackupFromFuture = "backup_from_future", Warning,
        "A backup is dated in the future, because a clock was ahead.",
        "Check the clocks, and run `conclave backup create`. The warning ends when `conclave backup prune` or the \
         schedule removes the misdated backup.";
    BackupUnreadable = "backup_unreadable", Warning,
        "A kept backup is damaged, lacks an object, or is in cold storage.",
        "Correct the bucket's lifecycle rules, and run `conclave backup create`. The warning ends when \
         `conclave backup prune` or the schedule removes that backup.";
    VirtualIpUnconfirmed = "virtual_ip_unconfirmed", Warning,
        "The nodes cannot confirm that the virtual IP works, because they do not reach it on its holder.",
        "Allow the nodes to connect to the address. Check that the network delivers its packets to every node.";
    VirtualIpAvoidsNode = "virtual_ip_avoids_node", Warning,
        "The virtual IP did not work on a node, so that node gets it last.",
        "Check the node's switch port and firewall. Then run `conclave cluster set-active` with its name, which tries \
         the address there again.";
    FailoverPaused = "failover_paused", Warning,
        "An operator has paused automatic failover.",
        "Run `conclave cluster failover resume`.";
    NodeDrained = "node_drained", Warning,
        "An operator has drained a node.",
        "Run `conclave cluster undrain` with the node's name.";
    WebhookFailing = "webhook_failing", Warning,
        "The leader cannot deliver events to a webhook.",
        "Check the receiver and the manager's log. Delivery is retried, in order.";
    #[default]
    #[serde(other)]
    ComponentUnhealthy = "component_unhealthy", Error,
        "A node of another release reports a problem without a known code.",
        "Follow the advice in the cause.";
}

impl CauseCode {
    /// Returns the location of the code's runbook entry in the manual.
    pub fn runbook(self) -> String {
        format!("operations/runbook.md#{}", self.as_str())
    }
}
