//! A disk on which every write hangs, and a node that does not respond.

use std::time::{Duration, Instant};

use conclave_chaos_tests::disks::{self, FrozenDisk};
use conclave_chaos_tests::suspended_processes::FrozenProcesses;
use conclave_chaos_tests::{TestCluster, database_only, wait_for};
use serde_json::{Value, json};

use super::{ALL, TIMEOUT, has_cause, make_active, wait_for_healthy};

#[tokio::test(flavor = "multi_thread")]
async fn the_active_node_is_replaced_when_its_disk_hangs() {
    if !disks::are_available() {
        return;
    }
    let test = TestCluster::on_real_disks(database_only()).await;
    make_active(&test, 1).await;
    let api = test.api(2);
    api.send("PUT /secrets/before", json!({"value": "acknowledged"})).await;

    let frozen = FrozenDisk::freeze(&test.cluster.node(1).data_dir);
    let frozen_at = Instant::now();
    wait_for("a write", TIMEOUT, || async {
        let body = json!({"value": "v", "update_if_exists": true});
        api.try_send("PUT /secrets/after", body).await.ok()
    })
    .await;
    println!("writes resumed after {:.1} s", frozen_at.elapsed().as_secs_f64());
    test.assert_status_matches_writes(&[2, 3], &[1]).await;
    assert_eq!(test.wait_for_cause(2, "disk_hung").await["what"], "node1/disk");
    assert_ne!(test.leader(2).await, Some(1));
    assert_eq!(api.get("/secrets/before").await["value"], "acknowledged");

    drop(frozen);
    test.assert_status_matches_writes(&ALL, &[]).await;
    assert_ne!(wait_for_healthy(&test, 1).await["database"]["primary"], 1);

    // With failover paused, the status must name the outage.
    make_active(&test, 2).await;
    test.conclave(3, &["cluster", "failover", "pause"]).unwrap();
    let _frozen = FrozenDisk::freeze(&test.cluster.node(2).data_dir);
    let is_named = |status: &Value| status["status"] == "unavailable" && has_cause(status, "primary_hung");
    test.wait_for_status(3, "the outage", is_named).await;
    test.assert_status_matches_writes(&[], &ALL).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the tests of the database driver cover stalled servers"]
async fn a_short_stall_of_all_disks_moves_no_role_and_fails_no_write() {
    if !disks::are_available() {
        return;
    }
    let test = TestCluster::on_real_disks(database_only()).await;
    make_active(&test, 1).await;
    let before = wait_for_healthy(&test, 2).await;
    let api = test.api(2);
    for round in 0..3 {
        let frozen = ALL.map(|number| FrozenDisk::freeze(&test.cluster.node(number).data_dir));
        let thaw = async {
            tokio::time::sleep(Duration::from_millis(1500)).await;
            drop(frozen);
        };
        let request = format!("PUT /secrets/during-{round}");
        tokio::join!(api.send(&request, json!({"value": "v"})), thaw);
    }
    let after = wait_for_healthy(&test, 2).await;
    assert_eq!(after["database"]["epoch"], before["database"]["epoch"]);
    assert!(after["database"]["epoch"].is_u64(), "{after}");
    assert_eq!(test.leader(2).await, Some(1));
}

/// The first status after the freeze waits for the frozen node, and the large scale makes that wait long.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; `deploy/bench health` measures the same"]
async fn readiness_does_not_wait_for_a_frozen_node() {
    let mut config = database_only();
    config.insert("timeout_scale".into(), 20.into());
    let test = TestCluster::three_with(config).await;
    make_active(&test, 1).await;
    let mut frozen = FrozenProcesses::default();
    frozen.freeze(test.cluster.manager(3).unwrap());
    let readiness = async {
        for _ in 0..5 {
            assert!(test.is_ready(1).await);
        }
    };
    tokio::select! {
        () = readiness => {}
        _ = test.status(1) => panic!("readiness took as long as a status that waits for the frozen node"),
    }
}
