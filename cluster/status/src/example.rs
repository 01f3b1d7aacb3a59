//! An example cluster, for the OpenAPI document and for tests.

use std::collections::BTreeSet;

use conclave_cluster_state::database::{Lsn, ReplicationConfig};
use conclave_cluster_state::{DataNodes, NodeId, NodePorts, NodeRecord};
use jiff::Timestamp;

use crate::details::{ManagedPostgres, Observation, PostgresDetails, RaftDetails, RaftRole, Role, StoreDetails};
use crate::{
    Assessment, ClusterStatus, Component, ComponentHealth, Components, Health, LeaderStatus, NodeReport, NodeStatus,
};

/// Returns a healthy component.
pub fn component<D>(details: D) -> Option<Component<D>> {
    let health = ComponentHealth {
        healthy: true,
        cause: None,
        code: None,
        since: Timestamp::UNIX_EPOCH,
        last_success: Some(Timestamp::UNIX_EPOCH),
    };
    Some(Component {
        health,
        details: Some(details),
    })
}

pub fn record(id: u64) -> NodeRecord {
    NodeRecord {
        id: NodeId(id),
        name: format!("node{id}"),
        address: format!("192.0.2.1{id}"),
        ports: NodePorts::default(),
        joined_at: Timestamp::UNIX_EPOCH,
        alive: true,
        down_since: None,
    }
}

/// Returns the report of a healthy node. The first node is the leader and the primary.
pub fn report(id: u64) -> NodeReport {
    let is_active = id == 1;
    let raft = RaftDetails {
        role: if is_active {
            RaftRole::Leader
        } else {
            RaftRole::Follower
        },
        term: 1,
        leader: Some(1),
        ..RaftDetails::default()
    };
    let observation = Observation {
        role: if is_active { Role::Primary } else { Role::Standby },
        timeline: 1,
        streaming: !is_active,
        serving: is_active.then_some(2),
        ..Observation::default()
    };
    let postgres = ManagedPostgres {
        healthy: true,
        observation,
        ..ManagedPostgres::default()
    };
    NodeReport {
        node: NodeId(id),
        name: format!("node{id}"),
        version: "0.5.0".into(),
        max_cluster_version: Some(5),
        pid: 4711,
        started_at: Some(Timestamp::UNIX_EPOCH),
        clock: Timestamp::UNIX_EPOCH,
        ready: true,
        replaced_programs: Vec::new(),
        missing_agents: crate::MissingAgents::default(),
        parts: Components {
            raft: component(raft),
            postgres: component(PostgresDetails::Managed(postgres.into())),
            store: component(StoreDetails::default()),
            ..Components::default()
        },
    }
}

/// Returns the assessed status of a healthy cluster, after applying `change`.
pub fn assessed(size: u64, change: impl FnOnce(&mut ClusterStatus, &mut Assessment)) -> ClusterStatus {
    let voters: BTreeSet<NodeId> = (1..=size).map(NodeId).collect();
    let node = |id| NodeStatus::from_report(&record(id), Ok(report(id)), None, id == 1);
    let mut status = ClusterStatus {
        cluster_id: "51de3e69-1198-4921-8b72-e703d7ba2fee".into(),
        status: Health::Healthy,
        answered_by: "node1".into(),
        minority: false,
        failure_tolerance: 0,
        failover_paused: false,
        held: false,
        unclaimed: false,
        recovery_point: None,
        upgrade: Some(crate::UpgradeStatus {
            cluster_version: 5,
            upgraded_nodes: Vec::new(),
            held: false,
            rollback_possible: false,
        }),
        leader: Some(LeaderStatus {
            id: NodeId(1),
            name: "node1".into(),
        }),
        term: 1,
        database: Some(ReplicationConfig {
            epoch: 2,
            primary: NodeId(1),
            acks: ReplicationConfig::required_acks(voters.len()),
            quorum_members: voters.clone(),
            timeline: 1,
            switch_lsn: Lsn(0),
        }),
        virtual_ip: None,
        drill: None,
        last_drills: Vec::new(),
        stopped_nodes: std::collections::BTreeMap::new(),
        files_version: 0,
        causes: Vec::new(),
        nodes: (1..=size).map(node).collect(),
    };
    let mut assessment = Assessment {
        data_nodes: DataNodes {
            holders: voters.clone(),
            ..DataNodes::default()
        },
        voters: Some(voters),
        is_switching_over: false,
        reachability: crate::Reachability::default(),
        hold: None,
    };
    change(&mut status, &mut assessment);
    assessment.apply_to(&mut status);
    status
}

/// Makes a node of the status unreachable.
pub fn stop(status: &mut ClusterStatus, id: u64) {
    let record = NodeRecord {
        alive: false,
        down_since: Some(Timestamp::UNIX_EPOCH),
        ..record(id)
    };
    for node in status.nodes.iter_mut().filter(|node| node.id == record.id) {
        *node = NodeStatus::from_report(&record, Err("connection refused".into()), None, false);
    }
}
