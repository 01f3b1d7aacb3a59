//! Faults that leave the manager running: blocked ports, full disks and slow links.

use std::io::Write;
use std::path::PathBuf;

use conclave_chaos_tests::TestCluster;
use conclave_chaos_tests::hosts::on_three_hosts;
use serde_json::{Value, json};

const ALL: [u8; 3] = [1, 2, 3];

fn others(number: u8) -> [u8; 2] {
    [number % 3 + 1, (number + 1) % 3 + 1]
}

/// Makes a node the leader and the primary of a healthy cluster.
async fn make_active(test: &TestCluster, number: u8) {
    test.wait_for_recovery(number).await;
    let moved = test.conclave(number, &["cluster", "set-active", &format!("node{number}")]);
    moved.unwrap_or_else(|error| test.fail(&error));
    test.wait_for_recovery(number).await;
}

#[test]
#[ignore = "extended suite `full`; the PostgreSQL simulation and `alerts` cover a blocked database port"]
fn blocked_database_port_is_healed_or_reported() {
    on_three_hosts(Value::Null, async |test, hosts| {
        make_active(test, 1).await;
        test.conclave(2, &["cluster", "failover", "pause"]).unwrap();
        hosts.block(1, "input", "tcp dport 15432");
        let cause = test.wait_for_cause(2, "commits_blocked").await;
        assert!(
            cause["why"].as_str().unwrap().ends_with("node1 at 10.77.0.11:15432"),
            "{cause}"
        );
        test.assert_status_matches_writes(&[], &ALL).await;
        assert_eq!(
            test.status(2).await.unwrap()["database"]["primary"],
            1,
            "failover is paused"
        );

        test.conclave(2, &["cluster", "failover", "resume"]).unwrap();
        test.assert_status_matches_writes(&ALL, &[]).await;
        assert_ne!(test.wait_for_recovery(2).await, 1);
        hosts.unblock(1);

        // The other nodes own all executions while one node cannot reach the primary.
        hosts.block(1, "output", "tcp dport 15432");
        test.assert_status_matches_writes(&[2, 3], &[1]).await;
        assert_eq!(
            test.wait_for_cause(2, "standby_not_streaming").await["what"],
            "node1/postgres"
        );
        let cause = test.wait_for_cause(2, "database_unreachable").await;
        assert_eq!(cause["what"], "node1/store");
        let client = test.client(2);
        let mut nodes = std::collections::BTreeSet::new();
        let deployment = conclave_chaos_tests::Scripted::create(&client, "work").await;
        for _ in 0..12 {
            nodes.insert(deployment.run(&client, "true").await.node);
        }
        assert!(!nodes.contains(&1));
        hosts.unblock(1);
        test.assert_status_matches_writes(&ALL, &[]).await;
    });
}

#[test]
#[ignore = "extended suite `full`; the Raft simulation and `alerts` cover blocked ports"]
fn blocked_cluster_ports_are_healed_or_reported() {
    on_three_hosts(Value::Null, async |test, hosts| {
        for hook in ["input", "output"] {
            make_active(test, 1).await;
            hosts.block(1, hook, "tcp dport 8300");
            test.assert_status_matches_writes(&[2, 3], &[1]).await;
            assert_ne!(test.leader(2).await, Some(1), "{hook}");
            if hook == "output" {
                // Node 1 receives the new leader's heartbeats, but cannot send requests to it.
                let cause = test.wait_for_cause(2, "leader_unreachable").await;
                assert_eq!(cause["what"], "node1/raft");
            }
            hosts.unblock(1);
        }
        let primary = test.wait_for_recovery(2).await;
        hosts.block(primary, "output", "tcp dport 22000");
        test.wait_for_cause(primary, "file_port_blocked").await;
        test.assert_status_matches_writes(&others(primary), &[primary]).await;
        hosts.unblock(primary);
        hosts.block(primary, "input", "tcp dport 22000");
        test.assert_status_matches_writes(&ALL, &[]).await;
        hosts.unblock(primary);
        for hook in ["input", "output"] {
            hosts.block(primary, hook, "udp dport 8301");
            test.wait_for_cause(primary, "network_link").await;
            test.assert_status_matches_writes(&ALL, &[]).await;
            hosts.unblock(primary);
            test.wait_for_recovery(2).await;
        }
    });
}

/// Creates a file that leaves this many bytes free on a node's disk.
pub(crate) fn fill_disk(test: &TestCluster, number: u8, free: u64) -> PathBuf {
    let dir = test.cluster.node(number).data_dir;
    let disk = nix::sys::statvfs::statvfs(&dir).unwrap();
    let length = (disk.blocks_available() * disk.fragment_size() - free).cast_signed();
    nix::fcntl::posix_fallocate(std::fs::File::create(dir.join("filler")).unwrap(), 0, length).unwrap();
    dir.join("filler")
}

#[test]
fn node_with_a_full_disk_hands_over_and_recovers() {
    on_three_hosts(Value::Null, async |test, _| {
        make_active(test, 1).await;
        let manager = test.cluster.manager(1);
        let filler = fill_disk(test, 1, 150 << 20);
        let has_moved = |status: &Value| {
            let leader = status["leader"]["id"].as_u64();
            status["database"]["primary"] != 1 && leader.is_some_and(|leader| leader != 1)
        };
        test.wait_for_status(2, "the roles to leave the nearly full node", has_moved)
            .await;
        assert_eq!(test.wait_for_cause(2, "disk_low").await["what"], "node1/disk");
        let rejected = test.conclave(2, &["cluster", "set-active", "node1"]).unwrap_err();
        assert!(rejected.contains("its disk is nearly full"), "{rejected}");

        // Another program takes all space, including the reserve, until a write of Raft's log fails.
        let mut file = std::fs::OpenOptions::new().append(true).open(&filler).unwrap();
        let consul = test.consul(2);
        let value: &str = "x".repeat(400_000).leak();
        for _ in 0..1000 {
            while file.write_all(&[7; 1 << 16]).is_ok() {}
            while file.write_all(&[7; 512]).is_ok() {}
            if test.log(1).contains("a critical task has failed") {
                break;
            }
            consul.put("large", value).await;
        }
        assert!(test.log(1).contains("a critical task has failed"));
        test.assert_status_matches_writes(&[2, 3], &[1]).await;
        assert_ne!(
            test.consul(2).get("/v1/status/leader").await.unwrap().1,
            "\"10.77.0.11:8300\""
        );

        drop(file);
        std::fs::remove_file(filler).unwrap();
        test.wait_for_recovery(2).await;
        test.assert_status_matches_writes(&ALL, &[]).await;
        assert_eq!(
            test.cluster.manager(1),
            manager,
            "the node needs no supervisor to recover"
        );
    });
}

/// Writes through every node over slow links. Returns the number of elections and failovers in the meantime.
fn write_over_slow_links(config: Value, round_trip_ms: u32, loss_percent: u32, rounds: usize) -> u64 {
    let mut changes = 0;
    on_three_hosts(config, async |test, hosts| {
        let count = async || {
            let status = test.status(1).await.unwrap();
            status["term"].as_u64().unwrap() + status["database"]["epoch"].as_u64().unwrap()
        };
        let before = count().await;
        let _link = hosts.slow_down(round_trip_ms, loss_percent).await;
        let consuls = ALL.map(|number| test.consul(number));
        for round in 0..rounds {
            for consul in &consuls {
                let key = format!("slow/{round}");
                if consul.put(&key, "value").await.is_none() || consul.entry(&key).await.is_none() {
                    test.fail(&format!("a request failed in round {round}"));
                }
            }
        }
        test.assert_status_matches_writes(&ALL, &[]).await;
        let primary = test.wait_for_recovery(1).await;
        changes = count().await - before;

        test.cluster.kill(primary);
        test.assert_status_matches_writes(&others(primary), &[]).await;
    });
    changes
}

#[test]
#[ignore = "extended suite `full`; the Raft simulation covers slow links"]
fn late_responses_count_on_a_slow_link() {
    write_over_slow_links(json!({"timeout_scale": 2}), 170, 0, 3);
}

#[test]
#[ignore = "takes minutes and needs an idle machine: deploy/test --extended"]
fn default_timeouts_tolerate_a_slow_link() {
    assert_eq!(write_over_slow_links(Value::Null, 83, 0, 50), 0);
}

#[test]
#[ignore = "takes minutes and needs an idle machine: deploy/test --extended"]
fn scaled_timeouts_tolerate_a_distant_lossy_site() {
    assert_eq!(write_over_slow_links(json!({"timeout_scale": 5}), 150, 2, 50), 0);
}
