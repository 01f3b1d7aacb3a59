//! The PostgreSQL settings that the driver manages (docs/operations/database.md#fixed-and-supported-parameters).
//!
//! They are stored in one file. The driver rewrites it before each start, because base backups and `pg_rewind` copy the
//! source's file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use conclave_cluster_state::NodeId;
use conclave_cluster_state::database::ReplicationConfig;
use conclave_runtime::FailureTimeout;

use super::layout::{LOCAL_PORT, UPSTREAM_PORT};
use super::programs::Programs;
use crate::DatabaseError;

/// Time without a message after which either side closes a replication connection.
const REPLICATION_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(5);

pub(super) const FILE: &str = "conclave.conf";

/// The synchronous quorum: the standbys that can acknowledge a commit, and how many of them must do so.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SyncQuorum {
    pub(crate) count: u32,
    pub(crate) names: Vec<String>,
}

impl SyncQuorum {
    /// Computes the quorum for the primary `me`. Together with the primary, the acknowledging standbys are a majority
    /// of `quorum_members`. While the members change, they are also a majority of `old_members`.
    ///
    /// PostgreSQL supports only one list and one count. For a given list, the count is chosen so that any subset of
    /// that size contains enough nodes of both member sets. The union, the intersection and any other list are all safe
    /// with such a count. This function takes the first candidate that the `connected` standbys can satisfy, because a
    /// node is usually removed because it is dead.
    pub(crate) fn compute(
        me: NodeId,
        quorum_members: &BTreeSet<NodeId>,
        old_members: Option<&BTreeSet<NodeId>>,
        connected: &BTreeSet<String>,
        name: impl Fn(NodeId) -> Option<String>,
    ) -> Self {
        let old_members = old_members.unwrap_or(quorum_members);
        let union: BTreeSet<NodeId> = quorum_members.union(old_members).copied().collect();
        let both: BTreeSet<NodeId> = quorum_members.intersection(old_members).copied().collect();
        // If `n` nodes of `list` are outside a member set, any `count` nodes of `list` include at least `count - n`
        // members.
        let quorum_from = |list: &BTreeSet<NodeId>| {
            let others: BTreeSet<NodeId> = list.iter().copied().filter(|id| *id != me).collect();
            let required_acks =
                |quorum_members: &BTreeSet<NodeId>| match ReplicationConfig::required_acks(quorum_members.len()) {
                    0 => 0,
                    acks => acks + others.difference(quorum_members).count() as u32,
                };
            let count = required_acks(quorum_members).max(required_acks(old_members));
            let names: Vec<String> = others.iter().filter_map(|id| name(*id)).collect();
            (count as usize <= others.len()).then_some(Self { count, names })
        };
        // If any subset of the connected standbys can form a quorum, the list of all connected standbys can.
        let connected_members: BTreeSet<NodeId> = union
            .iter()
            .copied()
            .filter(|id| name(*id).is_some_and(|name| connected.contains(&name)))
            .collect();
        let lists = [&union, &both, quorum_members, old_members, &connected_members];
        let mut candidates: Vec<Self> = lists.into_iter().filter_map(quorum_from).collect();
        let first = candidates
            .iter()
            .position(|candidate| candidate.is_satisfied_by(connected))
            .unwrap_or(0);
        if candidates.is_empty() {
            return Self::unsatisfiable();
        }
        candidates.swap_remove(first)
    }

    /// Returns whether `standbys` contains enough of the listed standbys.
    pub(crate) fn is_satisfied_by(&self, standbys: &BTreeSet<String>) -> bool {
        self.names.iter().filter(|name| standbys.contains(*name)).count() >= self.count as usize
    }

    /// Returns a quorum that no standby can satisfy, so that commits wait. A server uses it until it is given its real
    /// quorum.
    pub(crate) fn unsatisfiable() -> Self {
        Self {
            count: 1,
            names: vec!["conclave nobody".into()],
        }
    }

    /// Returns the value of `synchronous_standby_names`. It lists standbys by name and never uses `*`, which any
    /// replication client would satisfy.
    pub(crate) fn setting(&self) -> String {
        if self.count == 0 {
            return String::new();
        }
        let names: Vec<String> = self.names.iter().map(|name| format!("\"{name}\"")).collect();
        format!("ANY {} ({})", self.count, names.join(", "))
    }
}

/// Writes the settings and `pg_hba.conf`, which the server reads at its next start or reload. `parameters` are the
/// operator's settings.
pub(crate) fn write(
    programs: &Programs,
    node_name: &str,
    quorum: &SyncQuorum,
    parameters: &BTreeMap<String, String>,
) -> Result<(), DatabaseError> {
    let layout = &programs.layout;
    let text = render(programs, node_name, quorum, parameters);
    write_if_changed(programs, &layout.data.join(FILE), &text)?;
    write_if_changed(programs, &layout.data.join("pg_hba.conf"), PG_HBA)?;
    // Values left by `ALTER SYSTEM` would override the driver's settings.
    write_if_changed(
        programs,
        &layout.data.join("postgresql.auto.conf"),
        "# Conclave's settings are in conclave.conf.\n",
    )?;
    write_if_changed(
        programs,
        &layout.data.join("postgresql.conf"),
        "include 'conclave.conf'\n",
    )
}

const PG_HBA: &str = "# Written by Conclave. The server listens on a Unix socket in a protected folder only.\n\
    local all all scram-sha-256\nlocal replication all scram-sha-256\n";

fn write_if_changed(programs: &Programs, path: &Path, text: &str) -> Result<(), DatabaseError> {
    if std::fs::read_to_string(path).is_ok_and(|old| old == text) {
        return Ok(());
    }
    std::fs::write(path, text).map_err(DatabaseError::file("write", path))?;
    // `pg_rewind` runs under the server's account and overwrites these files.
    Ok(programs.account.chown(path)?)
}

fn render(programs: &Programs, node_name: &str, quorum: &SyncQuorum, parameters: &BTreeMap<String, String>) -> String {
    let layout = &programs.layout;
    let replication_timeout = format!("{}s", REPLICATION_TIMEOUT.get().as_secs());
    let archive_timeout = programs.archive_timeout.get().map_or(0, |age| age.as_secs());
    let conninfo = format!(
        "host={socket} port={UPSTREAM_PORT} user=conclave_replication passfile={passfile} application_name={node_name} \
         connect_timeout=5",
        socket = layout.socket_dir.display(),
        passfile = layout.passfile().display(),
    );
    let mut settings = BTreeMap::from([
        ("listen_addresses", String::new()),
        ("port", LOCAL_PORT.to_string()),
        ("unix_socket_directories", layout.socket_dir.display().to_string()),
        ("unix_socket_permissions", "0700".into()),
        ("cluster_name", node_name.to_owned()),
        ("primary_conninfo", conninfo),
        ("synchronous_commit", "on".into()),
        ("synchronous_standby_names", quorum.setting()),
        ("wal_level", "replica".into()),
        ("wal_log_hints", "on".into()),
        ("hot_standby", "on".into()),
        ("hot_standby_feedback", "off".into()),
        ("full_page_writes", "on".into()),
        ("fsync", "on".into()),
        ("max_wal_senders", "20".into()),
        ("max_replication_slots", "20".into()),
        // This is for Conclave's own WAL archiver. PostgreSQL's archiver stays disabled.
        ("archive_timeout", format!("{archive_timeout}s")),
        ("wal_keep_size", "512MB".into()),
        ("max_slot_wal_keep_size", "2GB".into()),
        ("wal_receiver_timeout", replication_timeout.clone()),
        ("wal_sender_timeout", replication_timeout),
        // A standby without a manager forks and logs at this rate. A promotion does not wait for it: see `promote`.
        ("wal_retrieve_retry_interval", "100ms".into()),
        // A promotion would rename and sync every recycled segment.
        ("wal_recycle", "off".into()),
        ("recovery_target_timeline", "latest".into()),
        ("restart_after_crash", "off".into()),
        ("client_connection_check_interval", "1s".into()),
        // A client that connects and never sends a password occupies a server process for this long.
        ("authentication_timeout", "10s".into()),
        ("max_connections", "200".into()),
        ("shared_buffers", "64MB".into()),
        // The managers' queries are small and read from memory or an SSD, so JIT compilation takes longer than running
        // the plan.
        ("random_page_cost", "1.1".into()),
        ("jit", "off".into()),
        // Inlining reads the server's own code from files, which a package update replaces.
        ("jit_inline_above_cost", "-1".into()),
        // A cached plan may have been created for a table that had ten rows and now has a million.
        ("plan_cache_mode", "force_custom_plan".into()),
        // One workflow can grow a table a hundredfold, and list queries are slow until the table is analysed.
        ("autovacuum_naptime", "10s".into()),
        ("min_wal_size", "128MB".into()),
        ("max_wal_size", "1GB".into()),
        ("password_encryption", "scram-sha-256".into()),
        ("timezone", "UTC".into()),
        ("log_timezone", "UTC".into()),
        ("log_line_prefix", "%m [%p] %a ".into()),
        ("logging_collector", "off".into()),
    ]);
    for (name, value) in parameters {
        settings.insert(name, value.clone());
    }
    let lines = settings
        .iter()
        .map(|(key, value)| format!("{key} = '{}'\n", value.replace('\'', "''")));
    std::iter::once("# Written by Conclave before each start; changes are lost.\n".to_owned())
        .chain(lines)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_lists_quoted_standby_names() {
        let two = SyncQuorum {
            count: 1,
            names: vec!["node2".into(), "node-3".into()],
        };
        assert_eq!(two.setting(), "ANY 1 (\"node2\", \"node-3\")");
        assert_eq!(SyncQuorum::default().setting(), "");
    }

    #[test]
    fn member_change_requires_majority_of_old_and_new_members() {
        let set = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let name = |id: NodeId| Some(format!("n{id}"));
        let setting_for = |quorum_members: &[u64], old_members: Option<&[u64]>| {
            let old_members = old_members.map(set);
            let connected = (2..=5).map(|id| format!("n{id}")).collect();
            SyncQuorum::compute(NodeId(1), &set(quorum_members), old_members.as_ref(), &connected, name).setting()
        };
        assert_eq!(setting_for(&[1, 2, 3], None), "ANY 1 (\"n2\", \"n3\")");
        assert_eq!(setting_for(&[1, 2, 3], Some(&[1])), "ANY 1 (\"n2\", \"n3\")");
        // Any three of the four standbys include two of the five new members besides the primary, and one of nodes 2
        // and 3.
        let growing = setting_for(&[1, 2, 3, 4, 5], Some(&[1, 2, 3]));
        assert_eq!(growing, "ANY 3 (\"n2\", \"n3\", \"n4\", \"n5\")");
        // One node replaces another.
        assert_eq!(
            setting_for(&[1, 2, 4], Some(&[1, 2, 3])),
            "ANY 2 (\"n2\", \"n3\", \"n4\")"
        );
        assert_eq!(setting_for(&[1], Some(&[1, 2, 3])), "ANY 1 (\"n2\", \"n3\")");
    }

    #[test]
    fn a_dead_node_can_be_removed() {
        let set = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let setting_for = |quorum_members: &[u64], old_members: &[u64], connected: &[u64]| {
            let connected = connected.iter().map(|id| format!("n{id}")).collect();
            let name = |id: NodeId| Some(format!("n{id}"));
            SyncQuorum::compute(
                NodeId(1),
                &set(quorum_members),
                Some(&set(old_members)),
                &connected,
                name,
            )
            .setting()
        };
        assert_eq!(
            setting_for(&[1, 2, 3], &[1, 2, 3, 4, 5], &[2, 3]),
            "ANY 2 (\"n2\", \"n3\")"
        );
        assert_eq!(setting_for(&[1, 2], &[1, 2, 3], &[2]), "ANY 1 (\"n2\")");
        // Two of the old members are dead, and a new node replaces one of them.
        let all = setting_for(&[1, 4, 6], &[1, 2, 3, 4, 5], &[4, 5, 6]);
        assert_eq!(all, "ANY 3 (\"n4\", \"n5\", \"n6\")");
        // One of the new members is down, so old members must make up the count.
        let some = setting_for(&[1, 2, 3], &[1, 2, 3, 4, 5], &[2, 4, 5]);
        assert_eq!(some, "ANY 3 (\"n2\", \"n3\", \"n4\", \"n5\")");
    }

    proptest::proptest! {
        #[test]
        fn any_satisfying_set_is_majority_of_old_and_new_members(
            cohort in proptest::collection::btree_set(2..8u64, 0..6),
            leaving in proptest::collection::btree_set(2..8u64, 0..6),
            connected in proptest::collection::btree_set(2..8u64, 0..7),
            acknowledging in proptest::collection::btree_set(2..8u64, 0..7),
        ) {
            let with_me = |ids: &BTreeSet<u64>| ids.iter().copied().chain([1]).map(NodeId).collect::<BTreeSet<_>>();
            let cohort = with_me(&cohort);
            let leaving = with_me(&leaving);
            let name = |id: NodeId| Some(format!("n{id}"));
            let names = |ids: &BTreeSet<u64>| ids.iter().map(|id| format!("n{id}")).collect::<BTreeSet<_>>();
            let way = SyncQuorum::compute(NodeId(1), &cohort, Some(&leaving), &names(&connected), name);
            let named = way.names.iter().filter(|name| names(&acknowledging).contains(*name)).count();
            if named >= way.count as usize {
                let holders = with_me(&acknowledging);
                for cohort in [&cohort, &leaving] {
                    proptest::prop_assert!(cohort.intersection(&holders).count() > cohort.len() / 2);
                }
            }
        }
    }
}
