//! Tests real servers whose disk goes back in time.

use std::path::{Path, PathBuf};
use std::process::Command;

use conclave_cluster_state::settings::FAILOVER_PAUSED;
use conclave_consensus::{IrreversibleStep, StepKind, identity_dir};
use conclave_net::NodeIdentity;
use conclave_postgres::{LostWrites, programs_dir, superuser_password};
use conclave_runtime::account::Account;
use nix::sys::signal::{Signal, kill};

use crate::failover::switch_over;
use crate::node::{Node, Setup, primary_of, start_cluster, start_cluster_with, wait, wait_until_healthy};

/// Stops the manager and all processes of the server without a checkpoint.
fn power_off(node: &mut Node) {
    node.kill_manager();
    kill(node.postmaster().unwrap(), Signal::SIGQUIT).unwrap();
    wait("the exit of PostgreSQL", || node.postmaster().is_none());
}

/// Starts the server before its manager, which then adopts a running primary without an election.
fn start_as_primary(node: &mut Node) {
    start_server(node);
    node.start_manager();
}

fn start_server(node: &Node) {
    let mut command = tokio::process::Command::new(programs_dir(&node.dir, None).unwrap().join("pg_ctl"));
    command
        .current_dir("/")
        .arg("start")
        .arg("--pgdata")
        .arg(node.postgres_data());
    command.arg("--log").arg(node.dir.join("postgres/postgres.log"));
    Account::for_children("postgres").unwrap().apply(&mut command);
    assert!(command.as_std_mut().status().unwrap().success());
}

fn take_image(dir: &Path) -> PathBuf {
    let image = dir.with_extension("image");
    assert!(
        Command::new("cp")
            .arg("-a")
            .arg(dir)
            .arg(&image)
            .status()
            .unwrap()
            .success()
    );
    image
}

#[expect(clippy::disallowed_methods, reason = "the test deletes its own files")]
fn revert(dir: &Path, image: &Path) {
    std::fs::remove_dir_all(dir).unwrap();
    std::fs::rename(image, dir).unwrap();
}

fn insert(node: &Node, number: i64) {
    let statement = format!("INSERT INTO t VALUES ({number}) ON CONFLICT (n) DO UPDATE SET n = excluded.n");
    wait(&statement, || node.execute(&statement).is_ok());
}

fn rows(node: &Node) -> Vec<i64> {
    node.execute("SELECT n FROM t ORDER BY n").unwrap()
}

fn pause_failover(node: &Node) {
    let pausing = node.consensus.propose(FAILOVER_PAUSED.put(&true));
    node.runtime().block_on(pausing).unwrap();
}

fn assert_never_replaced(node: &Node) {
    assert!(!node.dir.join("postgres/data.old").exists());
    assert_eq!(node.database.status().lost_writes, Vec::<String>::new());
}

#[test]
fn a_reverted_primary_loses_no_writes_while_failover_is_paused() {
    let (_root, [mut one, two, three]) = start_cluster();
    pause_failover(&one);
    power_off(&mut one);
    let image = take_image(&one.dir);
    one.start_manager();
    insert(&two, 1);
    wait_until_healthy([&one, &two, &three]);
    assert_eq!(primary_of(&two), Some(one.consensus.me()));
    assert!(
        one.database.status().observation.timeline > 1,
        "the start was no election"
    );

    power_off(&mut one);
    revert(&one.dir, &image);
    one.start_manager();
    insert(&two, 2);
    wait_until_healthy([&one, &two, &three]);
    assert_eq!(rows(&one), [1, 2]);
    for node in [&one, &two, &three] {
        assert_never_replaced(node);
    }
}

/// The manager finds a running primary with old data, as in a virtual machine that was reverted with its memory.
#[test]
fn standbys_that_are_ahead_depose_a_running_primary() {
    let (_root, [mut one, two, three]) = start_cluster();
    pause_failover(&one);
    power_off(&mut one);
    let postgres_dir = one.dir.join("postgres");
    let image = take_image(&postgres_dir);
    start_as_primary(&mut one);
    insert(&two, 1);
    let end = one
        .execute("SELECT (pg_current_wal_flush_lsn() - '0/0')::bigint")
        .unwrap()[0]
        .unsigned_abs();
    for standby in [&two, &three] {
        wait("the replication", || standby.database.status().observation.lsn.0 >= end);
        assert_eq!(standby.database.status().observation.timeline, 1);
    }

    power_off(&mut one);
    revert(&postgres_dir, &image);
    start_as_primary(&mut one);
    insert(&two, 2);
    wait_until_healthy([&one, &two, &three]);
    assert_eq!(rows(&one), [1, 2]);
    assert_never_replaced(&two);
    assert_never_replaced(&three);
    assert_eq!(one.database.status().lost_writes, Vec::<String>::new());
}

#[test]
fn a_late_primary_is_rewound_and_keeps_only_its_last_wal() {
    let (_root, [mut one, mut two, mut three]) = start_cluster();
    insert(&one, 1);
    wait("the primary's record of its acknowledged WAL", || {
        one.dir.join("postgres/acknowledged.json").exists()
    });
    for node in [&mut one, &mut two, &mut three] {
        power_off(node);
    }
    // The recovery writes WAL that no standby has.
    start_server(&one);
    kill(one.postmaster().unwrap(), Signal::SIGQUIT).unwrap();
    wait("the exit of PostgreSQL", || one.postmaster().is_none());
    two.start_manager();
    three.start_manager();
    insert(&two, 2);

    one.start_manager();
    wait_until_healthy([&one, &two, &three]);
    assert_eq!(rows(&one), [1, 2]);
    assert_never_replaced(&one);
    assert!(!one.dir.join("postgres/uncertain-writes").exists());
    let kept = one.database.status().uncertain_wal.expect("the status names the WAL");
    let segments = one.dir.join("postgres").join(kept).read_dir().unwrap().count();
    assert!(segments > 0);
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the test deletes its own files")]
fn a_record_from_before_a_copy_is_no_evidence_of_lost_writes() {
    let (_root, [one, two, mut three]) = start_cluster();
    switch_over([&one, &two, &three], &two);
    insert(&two, 1);
    let record_file = three.dir.join("postgres/acknowledged.json");
    // A standby that has not heard of an acknowledgement records the start of the WAL.
    let is_on_a_later_timeline = |record: &str| !record.contains(r#""timeline":1,"#) && !record.contains(r#""lsn":0}"#);
    wait("a record on a later timeline", || {
        std::fs::read_to_string(&record_file).is_ok_and(|record| is_on_a_later_timeline(&record))
    });
    let old_record = std::fs::read(&record_file).unwrap();
    switch_over([&one, &two, &three], &one);
    power_off(&mut three);
    std::fs::remove_dir_all(three.postgres_data()).unwrap();
    three.start_manager();
    wait_until_healthy([&one, &two, &three]);

    // The node fails before it has stored a record for its copy, and then needs another repair.
    power_off(&mut three);
    std::fs::write(&record_file, old_record).unwrap();
    std::fs::write(three.postgres_data().join("global/pg_control"), [0; 8192]).unwrap();
    three.start_manager();
    wait("the second copy to stream", || three.is_streaming());
    assert_eq!(three.database.status().lost_writes, Vec::<String>::new());
}

#[test]
fn a_late_third_node_keeps_and_reports_lost_writes() {
    check_lost_writes(Setup::default());
}

#[test]
#[ignore = "extended suite `full`; the test above covers small segments"]
fn lost_writes_with_large_segments_are_kept() {
    check_lost_writes(Setup::large_segments());
}

fn check_lost_writes(setup: Setup) {
    const LOST_ROW: i64 = 424_242;
    let (root, [mut one, mut two, mut three]) = start_cluster_with(setup);
    insert(&one, 1);
    pause_failover(&one);
    power_off(&mut two);
    power_off(&mut one);
    let postgres_dir = one.dir.join("postgres");
    let image = take_image(&postgres_dir);
    start_as_primary(&mut one);
    insert(&one, LOST_ROW);
    wait("the third node to record that it acknowledges commits", || {
        let record = std::fs::read_to_string(three.dir.join("postgres/acknowledged.json"));
        record.is_ok_and(|text| text.contains(r#""covers_timeline":true"#))
    });
    power_off(&mut three);
    power_off(&mut one);

    revert(&postgres_dir, &image);
    one.start_manager();
    two.start_manager();
    insert(&two, 2);
    three.start_manager();
    wait_until_healthy([&one, &two, &three]);
    assert_eq!(rows(&three), [1, 2]);
    let names = three.database.status().lost_writes;
    assert_eq!(names.len(), 1, "{names:?}");
    wait("the record for the history", || {
        let state = one.consensus.state().borrow().clone();
        IrreversibleStep::pending(&state).any(|step| step.unwrap().kind == StepKind::DatabaseWritesLost.name())
    });

    let kept = LostWrites::open(&three.dir, None, Account::for_children("postgres").unwrap()).unwrap();
    let password = superuser_password(&NodeIdentity::load(&identity_dir(&three.dir)).unwrap());
    let file = root.path().join("lost.sql");
    let dumping = kept.dump(&names[0], password, std::fs::File::create(&file).unwrap());
    three.runtime().block_on(dumping).unwrap();
    let sql = std::fs::read_to_string(file).unwrap();
    assert!(sql.lines().any(|line| line == LOST_ROW.to_string()), "{sql}");

    for name in ["data", "", &format!("{}/../data", names[0])] {
        let error = three.runtime().block_on(kept.release(name)).unwrap_err();
        assert!(error.to_string().contains("keeps no directory"), "{error}");
    }
    three.runtime().block_on(kept.release(&names[0])).unwrap();
    assert_eq!(three.database.status().lost_writes, Vec::<String>::new());
    assert!(three.is_streaming());
}
