//! Fault injection in clusters under load, with each node in its own network namespace. No acknowledged write is lost,
//! no two primaries accept writes in one epoch, and the cluster recovers without manual intervention.
//!
//! `CONCLAVE_CHAOS_SEED=7` reproduces a sequence of faults, and `CONCLAVE_CHAOS_FAULTS=KillNode,Flap` selects the
//! faults.

use conclave_chaos_tests::database_only;
use conclave_chaos_tests::drill::{ALL_FAULTS, FIVE_NODE_FAULTS, SMOKE_TEST_FAULTS, run};
use serde_json::Map;

#[test]
#[ignore = "extended suite `full`; the PostgreSQL simulation and `proxy` cover the partition, `operators` the wipe"]
fn common_faults_lose_no_acknowledged_writes() {
    run(3, &SMOKE_TEST_FAULTS, database_only());
}

#[test]
#[ignore = "takes a quarter of an hour: deploy/test --extended"]
fn all_faults_lose_no_acknowledged_writes() {
    run(3, &ALL_FAULTS, Map::new());
}

#[test]
#[ignore = "takes minutes, and five nodes: deploy/test --extended"]
fn five_node_cluster_loses_no_acknowledged_writes() {
    run(5, &FIVE_NODE_FAULTS, Map::new());
}
