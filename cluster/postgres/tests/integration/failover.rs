//! Tests three real PostgreSQL servers under a real Raft group: adding nodes, losing the primary, and rejoining it.

use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_postgres::coordinator::Role;

use crate::node::{Node, primary_of, start_cluster, wait};

#[test]
fn failover_keeps_acknowledged_commits_and_old_primary_rejoins() {
    let (_root, [mut one, mut two, mut three]) = start_cluster();

    let mut acknowledged = Vec::new();
    let put = |node: &Node, n: i64| node.execute(&format!("INSERT INTO t VALUES ({n}) RETURNING n")).is_ok();
    for n in 0..50 {
        let node = if n % 2 == 0 { &one } else { &two };
        assert!(put(node, n), "a healthy cluster takes writes through any node");
        acknowledged.push(n);
    }
    one.kill();
    let mut n = 1000;
    wait("writes through a survivor", || put(&two, 999));
    acknowledged.push(999);
    assert_ne!(primary_of(&two), Some(NodeId(1)));
    while n < 1020 {
        if put(&three, n) {
            acknowledged.push(n);
        }
        n += 1;
    }

    let dir = one.dir.clone();
    let ports = one.ports;
    drop(one);
    let one = Node::start(dir, ports);
    wait("the old primary to stream", || one.is_streaming());
    let rows = one.execute("SELECT n FROM t ORDER BY n").unwrap();
    let missing: Vec<_> = acknowledged.iter().filter(|n| !rows.contains(n)).collect();
    assert!(missing.is_empty(), "acknowledged and lost: {missing:?}");

    // An isolated primary writes commits that no standby acknowledges. They are discarded when it rejoins.
    let mut one = one;
    let old = primary_of(&one).unwrap();
    for node in [&mut one, &mut two, &mut three] {
        if node.consensus.me() != old {
            node.kill();
        }
    }
    let isolated = [&one, &two, &three]
        .into_iter()
        .find(|node| node.consensus.me() == old)
        .unwrap();
    for n in 5000..5003 {
        let statement = format!("INSERT INTO t VALUES ({n})");
        assert!(
            isolated.execute_within(&statement, Duration::from_millis(700)).is_err(),
            "no standby can acknowledge {n}"
        );
    }
    for node in [&mut one, &mut two, &mut three] {
        if node.consensus.me() == old {
            node.kill();
        }
    }
    let restart = |node: &mut Node| {
        let dir = node.dir.clone();
        let ports = node.ports;
        *node = Node::start(dir, ports);
    };
    for node in [&mut one, &mut two, &mut three] {
        if node.consensus.me() != old {
            restart(node);
        }
    }
    let survivor = if old == NodeId(2) { &three } else { &two };
    wait("writes without the old primary", || put(survivor, 6000));
    acknowledged.push(6000);
    for node in [&mut one, &mut two, &mut three] {
        if node.consensus.me() == old {
            restart(node);
        }
    }
    let returned = [&one, &two, &three]
        .into_iter()
        .find(|node| node.consensus.me() == old)
        .unwrap();
    wait("the second old primary to stream", || {
        let status = returned.database.status();
        status.observation.role == Role::Standby && status.observation.streaming && status.healthy
    });
    let lost_writes = returned.database.status().lost_writes;
    assert!(lost_writes.is_empty(), "unacknowledged commits are not lost writes");
    assert!(!returned.dir.join("postgres/data.old").exists(), "a rewind is enough");
    let rows = returned.execute("SELECT n FROM t ORDER BY n").unwrap();
    let missing: Vec<_> = acknowledged.iter().filter(|n| !rows.contains(n)).collect();
    assert!(missing.is_empty(), "acknowledged and lost: {missing:?}");
    assert!(
        rows.iter().all(|n| !(5000..6000).contains(n)),
        "unacknowledged commits were discarded"
    );
}
