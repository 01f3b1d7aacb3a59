//! What operations of a plugin can leave behind.

use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_chaos_tests::{Cfy, TestCluster, wait_for};
use conclave_localcluster::RestClient;
use serde_json::json;

use super::{deploy, instances};

pub async fn check(test: &TestCluster, cfy: &Cfy, client: &RestClient) {
    let beats = test.dir().join("beats");
    cfy.shows(&["secrets", "create", "garden-gate", "-s", "open sesame"], &["created"]);
    deploy(cfy, "effects", &["-i", &format!("beats={}", beats.display())]);
    cfy.shows(
        &["executions", "start", "install", "-d", "effects"],
        &[
            "a line of level warning",
            "an event of its own",
            "Finished executing workflow install",
        ],
    );
    let found = instances(client, "effects").await;
    let of = |node: &str| {
        found
            .iter()
            .filter(|instance| instance["node_id"] == node)
            .collect::<Vec<_>>()
    };
    let one = |node: &str| of(node)[0]["runtime_properties"].clone();
    assert_eq!(
        one("merges"),
        json!({"mine": 1, "theirs": 2, "refusal": "conflict_error"})
    );
    let mut members: Vec<&str> = of("member")
        .iter()
        .map(|member| member["id"].as_str().unwrap())
        .collect();
    members.sort_unstable();
    assert_eq!(
        one("club"),
        json!({"offer": "apples", "end": "target", "members": members})
    );
    for member in of("member") {
        let expected = json!({"offered": "apples", "same": true, "length": 11, "joined": "club"});
        assert_eq!(member["runtime_properties"], expected);
    }
    let log = std::fs::read_to_string(log_file(test, "effects")).unwrap();
    assert!(log.contains("a line for the file") && !log.contains("sesame"), "{log}");

    // The service runs after its operation, and as long as nobody ends it.
    let size = || std::fs::metadata(&beats).map_or(0, |file| file.len());
    let before = size();
    let further = || async { (size() > before + 10).then_some(()) };
    wait_for("a sign of life of the service", Duration::from_secs(20), further).await;
    let pid = one("service")["pid"].as_i64().unwrap();
    cfy.shows(
        &["executions", "start", "uninstall", "-d", "effects"],
        &["Finished executing workflow uninstall"],
    );
    let gone = || async { (!Path::new(&format!("/proc/{pid}")).exists()).then_some(()) };
    wait_for("the end of the service", Duration::from_secs(20), gone).await;
}

/// What the operations of a deployment have printed.
fn log_file(test: &TestCluster, deployment: &str) -> PathBuf {
    let work = test
        .cluster
        .node(1)
        .data_dir
        .join("operations/deployments/default_tenant");
    work.join(deployment).join("operations.log")
}
