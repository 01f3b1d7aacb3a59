//! Faults in which nothing crashes: hangs, damaged pages, wrong clocks, locks and overload.

mod causes;
mod clock;
mod damaged_pages;
mod hung_disk;
mod internal_errors;
pub(super) mod jobs;
mod matrix;
mod overload;
mod replaced_programs;
mod sizes;

use std::time::Duration;

use conclave_chaos_tests::TestCluster;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(120);
const ALL: [u8; 3] = [1, 2, 3];

fn others(number: u8) -> [u8; 2] {
    [number % 3 + 1, (number + 1) % 3 + 1]
}

fn has_cause(status: &Value, code: &str) -> bool {
    status["causes"]
        .as_array()
        .unwrap()
        .iter()
        .any(|cause| cause["code"] == code)
}

/// Waits until the status is `healthy`, which excludes warnings too.
async fn wait_for_healthy(test: &TestCluster, via_node: u8) -> Value {
    test.wait_for_status(via_node, "a healthy cluster", |status| status["status"] == "healthy")
        .await
}

/// Makes a node the leader and the primary of a healthy cluster.
async fn make_active(test: &TestCluster, number: u8) {
    test.wait_for_recovery(number).await;
    let moved = test.conclave(number, &["cluster", "set-active", &format!("node{number}")]);
    moved.unwrap_or_else(|error| test.fail(&error));
    test.wait_for_recovery(number).await;
}
