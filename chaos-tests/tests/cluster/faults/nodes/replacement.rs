//! Joins and replacements of machines, and clusters of two nodes.

use std::time::{Duration, Instant};

use conclave_chaos_tests::hosts::on_three_hosts;
use conclave_chaos_tests::ledger::{DatabaseAccess, Ledger};
use conclave_chaos_tests::{Quiet, TestCluster, database_only, wait_for};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(90);

async fn wipe(test: &TestCluster, number: u8) {
    test.cluster.kill(number);
    wait_for("the node's processes to exit", TIMEOUT, || async {
        (test.cluster.manager(number).is_none() && test.cluster.postmaster(number).is_none()).then_some(())
    })
    .await;
    for entry in test.cluster.node(number).data_dir.read_dir().unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => std::fs::remove_dir_all(path).unwrap(),
            false => std::fs::remove_file(path).unwrap(),
        }
    }
}

fn replace(test: &TestCluster, new: u8, member: u8, old: &str) -> Result<Value, String> {
    let created = test.conclave(member, &["cluster", "join-token", "create"])?;
    let token = created["token"].as_str().unwrap();
    let peer = test.cluster.node(member).address;
    test.conclave(
        new,
        &["cluster", "join", "--token", token, "--peer", &peer, "--replace", old],
    )
}

fn put_file(test: &TestCluster, number: u8, name: &str) -> Result<Value, String> {
    let source = test.dir().join(name);
    std::fs::write(&source, name).unwrap();
    let destination = format!("blueprints/{name}");
    test.conclave(number, &["files", "put", source.to_str().unwrap(), &destination])
}

fn has_file(test: &TestCluster, number: u8, name: &str) -> bool {
    let path = test
        .cluster
        .node(number)
        .data_dir
        .join("resources/blueprints")
        .join(name);
    std::fs::read_to_string(path).is_ok_and(|content| content == name)
}

fn voters(status: &Value) -> &Value {
    let own = status["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .find(|node| node["name"] == status["answered_by"]);
    &own.unwrap()["report"]["parts"]["raft"]["details"]["voters"]
}

async fn wait_for_members(test: &TestCluster, via_node: u8, ids: Value) {
    let is_settled = |status: &Value| status["database"]["cohort"] == ids && *voters(status) == ids;
    test.wait_for_status(via_node, "the members", is_settled).await;
}

async fn wait_for_remedy(test: &TestCluster, via_node: u8, command: &str) {
    let has_remedy = |status: &Value| status["causes"].to_string().contains(command);
    test.wait_for_status(via_node, command, has_remedy).await;
}

#[test]
fn a_dead_node_is_replaced_although_the_primary_fails_halfway() {
    on_three_hosts(json!({}), async |test, hosts| {
        let mut ledger = Ledger::open(DatabaseAccess::new(&test.cluster).await).await;
        put_file(test, 1, "before").unwrap();
        let consul_token = test.consul_token();
        wipe(test, 3).await;
        let command = format!("conclave setup --join {} --replace node3", test.cluster.node(1).address);
        wait_for_remedy(test, 1, &command).await;
        let typo = replace(test, 3, 1, "node9").unwrap_err();
        assert!(typo.contains("node1, node2, node3"), "{typo}");

        // The copy of the database cannot begin until the primary has failed.
        hosts.block(3, "output", "tcp dport 15432");
        for _ in 0..2 {
            let joined = replace(test, 3, 2, "node3").unwrap_or_else(|error| test.fail(&error));
            assert_eq!(joined["node_id"], 4);
        }
        test.cluster.start(3).await.unwrap();
        let has_vote = |status: &Value| *voters(status) == json!([1, 2, 4]);
        let status = test.wait_for_status(2, "the new node's vote", has_vote).await;
        assert_eq!(status["failure_tolerance"], 0);
        ledger.wait_for_writes(&[1, 2], Instant::now(), TIMEOUT).await.unwrap();
        put_file(test, 1, "during").unwrap();

        test.cluster.kill(1);
        test.assert_status_matches_writes(&[], &[2]).await;
        hosts.unblock(3);
        ledger
            .wait_for_writes(&[2, 3], Instant::now(), TIMEOUT)
            .await
            .unwrap_or_else(|error| test.fail(&error));
        assert_eq!(replace(test, 3, 2, "node3").unwrap()["is_complete"], true);
        assert!(has_file(test, 3, "before") && has_file(test, 3, "during"));
        put_file(test, 2, "after").unwrap();
        test.cluster.start(1).await.unwrap();
        test.wait_for_recovery(2).await;
        ledger.close().await.unwrap_or_else(|error| test.fail(&error));
        assert_ne!(test.consul_token(), consul_token, "the keys are rotated");
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn the_running_primary_is_replaced_while_the_cluster_tolerates_a_failure() {
    let test = TestCluster::minimal(4).await;
    wait_for_members(&test, 2, json!([1, 2, 3, 4])).await;
    test.conclave(2, &["cluster", "remove", "node4"])
        .unwrap_or_else(|error| test.fail(&error));
    wipe(&test, 4).await;
    put_file(&test, 1, "before").unwrap();

    // A replacement that never starts passes its task on to its own replacement.
    replace(&test, 4, 2, "node1").unwrap_or_else(|error| test.fail(&error));
    let other_name = replace(&test, 4, 2, "node2").unwrap_err();
    assert!(other_name.contains("has joined to replace node1"), "{other_name}");
    wipe(&test, 4).await;
    test.wait_for_status(2, "the loss of node4", |status| status["nodes"][3]["alive"] == false)
        .await;
    replace(&test, 4, 2, "node4").unwrap_or_else(|error| test.fail(&error));
    test.stop(3).await;
    test.assert_status_matches_writes(&[1, 2], &[]).await;
    put_file(&test, 2, "during").unwrap();
    test.cluster.start(3).await.unwrap();

    test.cluster.start(4).await.unwrap();
    let is_replaced = |status: &Value| {
        for group in [&status["database"]["cohort"], voters(status)] {
            assert!(group.as_array().is_none_or(|members| members.len() >= 3), "{status}");
        }
        status["nodes"].as_array().unwrap().len() == 3
    };
    test.wait_for_status(2, "the removal of node1", is_replaced).await;
    assert_eq!(replace(&test, 4, 2, "node4").unwrap()["is_complete"], true);
    wait_for_members(&test, 2, json!([2, 3, 6])).await;
    assert!(has_file(&test, 4, "before") && has_file(&test, 4, "during"));
    test.wait_for_status(2, "a healthy cluster", |status| status["status"] == "healthy")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_nodes_keep_two_copies_until_one_is_told_to_continue_alone() {
    let test = TestCluster::minimal(2).await;
    wait_for_members(&test, 1, json!([1, 2])).await;
    test.database(1)
        .run("CREATE TABLE kept AS SELECT 7 AS n")
        .await
        .unwrap();
    put_file(&test, 1, "kept").unwrap();
    wait_for("the file's commit on node2", TIMEOUT, || async {
        has_file(&test, 2, "kept").then_some(())
    })
    .await;
    test.conclave(1, &["database", "rebuild", "node2"])
        .unwrap_or_else(|error| test.fail(&error));
    wipe(&test, 1).await;
    test.assert_status_matches_writes(&[], &[2]).await;
    wait_for_remedy(&test, 2, "conclave cluster recover").await;

    let removal = test.conclave(2, &["cluster", "remove", "node1"]).unwrap_err();
    assert!(removal.contains("conclave cluster recover"), "{removal}");

    test.stop(2).await;
    test.conclave(2, &["cluster", "recover", "--i-have-lost-the-majority"])
        .unwrap();
    test.cluster.start(2).await.unwrap();
    test.assert_status_matches_writes(&[2], &[]).await;
    assert_eq!(test.database(2).run("SELECT n FROM kept").await.unwrap(), ["7"]);
    assert!(has_file(&test, 2, "kept"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_joins_and_never_starts_affects_nothing() {
    let test = TestCluster::minimal(1).await;
    test.cluster.join(2, &database_only(), &Quiet).await.unwrap();
    wait_for_remedy(&test, 1, "conclave cluster remove node2").await;
    put_file(&test, 1, "alone").unwrap();
    test.assert_status_matches_writes(&[1], &[]).await;
    test.conclave(1, &["cluster", "remove", "node2"]).unwrap();
    test.wait_for_recovery(1).await;
}

/// The damage hits the node's own join, and the start of the database's configuration, on which all later steps depend.
#[tokio::test(flavor = "multi_thread")]
async fn the_replacement_of_a_single_node_recovers_from_a_damaged_raft_log() {
    let test = TestCluster::minimal(2).await;
    test.conclave(1, &["cluster", "leave"])
        .unwrap_or_else(|error| test.fail(&error));
    test.assert_status_matches_writes(&[2], &[]).await;
    test.database(2)
        .run("CREATE TABLE kept AS SELECT 7 AS n")
        .await
        .unwrap();
    put_file(&test, 2, "kept").unwrap();
    test.stop(2).await;
    let segments = test.cluster.node(2).data_dir.join("raft/log").read_dir().unwrap();
    let segment = segments.map(|entry| entry.unwrap().path()).min().unwrap();
    let mut bytes = std::fs::read(&segment).unwrap();
    for command in ["RegisterNode", "Claim"] {
        let offset = bytes
            .windows(command.len())
            .position(|window| window == command.as_bytes());
        bytes[offset.expect(command)] ^= 1;
    }
    std::fs::write(&segment, bytes).unwrap();

    let recovered = test.conclave(2, &["cluster", "recover", "--i-have-lost-the-majority"]);
    assert!(recovered.unwrap()["damage"].is_string());
    test.cluster.start(2).await.unwrap();
    test.assert_status_matches_writes(&[2], &[]).await;
    assert_eq!(test.database(2).run("SELECT n FROM kept").await.unwrap(), ["7"]);
    assert!(has_file(&test, 2, "kept"));
    put_file(&test, 2, "later").unwrap();
}
