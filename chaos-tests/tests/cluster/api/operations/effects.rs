//! The side effects that a plugin's operations can have.

use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_chaos_tests::{TestCluster, wait_for};
use serde_json::json;

use super::{deploy, instances};

#[tokio::test(flavor = "multi_thread")]
async fn side_effects_of_operations_are_applied() {
    let test = &TestCluster::standalone().await;
    let cfy = &super::cfy_with_plugin(test);
    let client = &test.client(1);
    let heartbeat_file = test.dir().join("beats");
    cfy.assert_output(&["secrets", "create", "garden-gate", "-s", "open sesame"], &["created"]);
    deploy(cfy, "effects", &["-i", &format!("beats={}", heartbeat_file.display())]);
    cfy.assert_output(
        &["executions", "start", "install", "-d", "effects"],
        &[
            "a line of level warning",
            "an event of its own",
            "Finished executing workflow install",
        ],
    );
    let all_instances = instances(client, "effects").await;
    let instances_of = |node: &str| {
        all_instances
            .iter()
            .filter(|instance| instance["node_id"] == node)
            .collect::<Vec<_>>()
    };
    let properties_of = |node: &str| instances_of(node)[0]["runtime_properties"].clone();
    assert_eq!(
        properties_of("merges"),
        json!({"mine": 1, "theirs": 2, "refusal": "conflict_error"})
    );
    let mut members: Vec<&str> = instances_of("member")
        .iter()
        .map(|member| member["id"].as_str().unwrap())
        .collect();
    members.sort_unstable();
    assert_eq!(
        properties_of("club"),
        json!({"offer": "apples", "end": "target", "members": members})
    );
    for member in instances_of("member") {
        let expected = json!({"offered": "apples", "same": true, "length": 11, "joined": "club"});
        assert_eq!(member["runtime_properties"], expected);
    }
    let log = std::fs::read_to_string(log_file(test, "effects")).unwrap();
    assert!(log.contains("a line for the file") && !log.contains("sesame"), "{log}");

    // The service keeps running after its operation has ended, until it is stopped.
    let size = || std::fs::metadata(&heartbeat_file).map_or(0, |file| file.len());
    let before = size();
    let has_grown = || async { (size() > before + 10).then_some(()) };
    wait_for("the service's heartbeats", Duration::from_secs(20), has_grown).await;
    let pid = properties_of("service")["pid"].as_i64().unwrap();
    cfy.assert_output(
        &["executions", "start", "uninstall", "-d", "effects"],
        &["Finished executing workflow uninstall"],
    );
    let has_exited = || async { (!Path::new(&format!("/proc/{pid}")).exists()).then_some(()) };
    wait_for("the service to exit", Duration::from_secs(20), has_exited).await;
}

/// Returns the path of the file that holds the output of a deployment's operations.
fn log_file(test: &TestCluster, deployment: &str) -> PathBuf {
    let work = test
        .cluster
        .node(1)
        .data_dir
        .join("operations/deployments/default_tenant");
    work.join(deployment).join("operations.log")
}
