//! The metrics of Raft and of the replicated state.

use conclave_cluster_state::ClusterState;
use conclave_consensus::{Consensus, Role};
use conclave_telemetry::metrics::Samples;

const ROLES: [Role; 5] = [
    Role::Leader,
    Role::Follower,
    Role::Candidate,
    Role::Learner,
    Role::Stopped,
];

pub(super) fn sample(samples: &mut Samples, consensus: &Consensus) {
    let raft = consensus.raft_status();
    for role in ROLES {
        let help = "1 for the Raft role that this node has, and 0 for the other roles.";
        samples.flag(
            "conclave_raft_role",
            help,
            &[("role", role.as_str())],
            role == raft.role,
        );
    }
    let leadership = consensus.leadership().borrow().clone();
    let mut flag = |name, help, is_set| samples.flag(name, help, &[], is_set);
    flag(
        "conclave_raft_is_leader",
        "1 if this node is the Raft leader.",
        leadership.is_leader,
    );
    flag(
        "conclave_raft_has_leader",
        "1 if this node knows of a Raft leader.",
        leadership.leader.is_some(),
    );
    let help = "1 if this node is connected to a majority of the cluster.";
    flag("conclave_raft_has_quorum", help, leadership.has_quorum);

    let mut index = |name, help, index: Option<u64>| samples.gauge(name, help, &[], index.unwrap_or(0) as f64);
    index("conclave_raft_term", "The current Raft term.", Some(raft.term));
    index(
        "conclave_raft_last_log_index",
        "Index of the last entry in the Raft log.",
        raft.last_log_index,
    );
    index(
        "conclave_raft_commit_index",
        "Index of the last committed Raft entry.",
        raft.committed,
    );
    index(
        "conclave_raft_applied_index",
        "Index of the last Raft entry applied to the state.",
        raft.applied,
    );
    let snapshot = raft.snapshot.map(|(index, _)| index);
    index(
        "conclave_raft_snapshot_index",
        "Index of the last entry in the Raft snapshot.",
        snapshot,
    );

    let contact = raft.last_contact.map_or(f64::INFINITY, |contact| contact.as_secs_f64());
    samples.gauge(
        "conclave_raft_last_contact_seconds",
        "Time since the last contact with the leader.",
        &[],
        contact,
    );
    let state = consensus.state().borrow().clone();
    sample_state(samples, &state);
}

fn sample_state(samples: &mut Samples, state: &ClusterState) {
    let files = state.files();
    samples.gauge(
        "conclave_files_version",
        "Version of the file manifest.",
        &[],
        files.version() as f64,
    );
    samples.gauge(
        "conclave_files_entries",
        "Number of paths in the file manifest.",
        &[],
        files.len() as f64,
    );
    for node in state.nodes().values() {
        let help = "1 if the leader considers the node alive.";
        samples.flag("conclave_node_alive", help, &[("node", &node.name)], node.alive);
    }
    let Some(config) = &state.database().replication_config else {
        return;
    };
    let help = "Epoch of the current PostgreSQL replication configuration.";
    samples.gauge("conclave_database_epoch", help, &[], config.epoch as f64);
    let help = "Timeline of the current PostgreSQL primary.";
    samples.gauge("conclave_database_timeline", help, &[], config.timeline.into());
    for node in state.nodes().values() {
        let help = "1 for the node that is the PostgreSQL primary.";
        samples.flag(
            "conclave_database_primary",
            help,
            &[("node", &node.name)],
            node.id == config.primary,
        );
    }
}
