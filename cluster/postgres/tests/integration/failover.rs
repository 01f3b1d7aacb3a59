//! Tests three real PostgreSQL servers under a real Raft group: adding nodes, losing the primary, and rejoining it.

use std::time::Duration;

use conclave_cluster_state::database::DatabaseCommand;
use conclave_cluster_state::{Command, NodeId};
use conclave_postgres::coordinator::Role;

use crate::node::{Node, Setup, primary_of, start_cluster, start_cluster_with, wait, wait_until_healthy};

const SEGMENT_BYTES_SQL: &str = "SELECT setting FROM pg_settings WHERE name = 'wal_segment_size'";

#[test]
fn warm_sessions_run_statements_only_after_the_switchover() {
    let (_root, [one, two, three]) = start_cluster();
    wait_until_healthy([&one, &two, &three]);
    let runtime = one.runtime();
    let mut sessions = Vec::new();
    for node in [&two, &three] {
        runtime.block_on(async {
            let reading = node.warm_session(&two).await;
            reading.query("SELECT n FROM t", &[]).await.unwrap_err();
            let activated_too_early = node.warm_session(&two).await;
            activated_too_early.batch_execute("").await.unwrap_err();

            let session = node.warm_session(&two).await;
            let insert = session.prepare("INSERT INTO t VALUES ($1)").await.unwrap();
            sessions.push((session, insert));
        });
    }

    let segment_sql = "SELECT div(pg_current_wal_lsn() - '0/0', 1 << 20)";
    let segment_before = one.execute(segment_sql).unwrap();
    switch_over([&one, &two, &three], &two);

    for (row, (session, insert)) in (1_i64..).zip(sessions) {
        runtime.block_on(session.batch_execute("")).unwrap();
        runtime.block_on(session.execute(&insert, &[&row])).unwrap();
    }
    assert_eq!(one.execute("SELECT n FROM t ORDER BY n").unwrap(), [1, 2]);

    // A switchover on a slow machine continues without a new segment.
    let mut retries = [&three, &one].into_iter();
    while one.execute(segment_sql).unwrap() == segment_before {
        let target = retries.next().expect("no switchover has started a new segment");
        switch_over([&one, &two, &three], target);
    }
}

pub(crate) fn switch_over(nodes: [&Node; 3], target: &Node) {
    let to = target.consensus.me();
    let epoch = || target.consensus.state().borrow().database().last_epoch;
    while primary_of(target) != Some(to) {
        let before = epoch();
        let switchover = Command::Database(DatabaseCommand::Switchover { to });
        target.runtime().block_on(target.consensus.propose(switchover)).unwrap();
        wait("the start of the switchover", || epoch() > before);
        wait_until_healthy(nodes);
    }
}

#[test]
fn failover_keeps_acknowledged_commits_and_old_primary_rejoins() {
    let (_root, nodes) = start_cluster();
    assert_eq!(nodes[0].execute(SEGMENT_BYTES_SQL).unwrap(), [1 << 20]);
    check_failovers(nodes);
}

#[test]
fn a_cluster_with_large_segments_fails_over() {
    let (_root, nodes) = start_cluster_with(Setup::large_segments());
    assert_eq!(nodes[0].execute(SEGMENT_BYTES_SQL).unwrap(), [16 << 20]);
    check_failovers(nodes);
}

fn check_failovers([mut one, mut two, mut three]: [Node; 3]) {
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
