//! Disaster recovery: first a majority of the nodes is lost, then all of them.

use std::path::Path;
use std::time::Duration;

use conclave_chaos_tests::{TestCluster, call, wait_for};
use serde_json::Value;

use crate::faults::nodes::irreversible::wait_for_steps;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `conclave cluster ARGUMENTS` on a node, and returns its output or its error message.
fn cluster_command(test: &TestCluster, number: u8, arguments: &[&str]) -> Result<Value, String> {
    test.conclave(number, &[&["cluster"], arguments].concat())
}

async fn write_tenant(test: &TestCluster, number: u8, name: &str) {
    let client = test.client(number);
    let path = format!("/api/v3.1/tenants/{name}");
    wait_for(&format!("the write of {name}"), TIMEOUT, || async {
        call(&client, "POST", &path, Value::Null).await.ok()
    })
    .await;
}

fn node_names(nodes: &Value) -> Vec<&str> {
    let nodes = nodes["nodes"].as_array().unwrap();
    nodes.iter().map(|node| node["name"].as_str().unwrap()).collect()
}

/// Writes a copy of the backup with one flipped bit, and returns its path.
fn corrupt_copy(backup: &Path) -> std::path::PathBuf {
    let file = backup.with_file_name("damaged");
    let mut bytes = std::fs::read(backup).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    file
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_recovers_from_losing_a_majority_and_then_all_nodes() {
    let test = TestCluster::minimal(3).await;
    write_tenant(&test, 1, "before").await;
    test.consul(1).put("kept", "value").await.unwrap();
    let app_token = crate::faults::clients::consul::create_token(&test, "app --key-prefix kept");
    let backup = test.dir().join("state.backup");
    let created =
        cluster_command(&test, 2, &["backup", &backup.to_string_lossy()]).unwrap_or_else(|error| test.fail(&error));
    assert_eq!(
        (&created["nodes"], &created["keys"]),
        (&3.into(), &1.into()),
        "{created}"
    );
    let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(&backup).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o600);

    // The survivor is a standby that is neither the leader nor the primary.
    let leader = test.leader(1).await.unwrap();
    let status = test.client(leader).get_status("/v1/cluster/status").await.unwrap();
    let primary = status["database"]["primary"].as_u64().unwrap();
    let survivor = (1..=3u8)
        .find(|number| *number != leader && u64::from(*number) != primary)
        .unwrap();
    let lost: Vec<u8> = (1..=3).filter(|number| *number != survivor).collect();
    test.cluster
        .wait_healthy(survivor, TIMEOUT)
        .await
        .unwrap_or_else(|error| test.fail(&error));
    lost.iter().for_each(|number| test.cluster.kill(*number));
    test.assert_status_matches_writes(&[], &[survivor]).await;
    let unconfirmed = cluster_command(&test, survivor, &["recover"]).unwrap_err();
    assert!(unconfirmed.contains("--i-have-lost-the-majority"), "{unconfirmed}");
    let recover = ["recover", "--i-have-lost-the-majority"];
    let running = cluster_command(&test, survivor, &recover).unwrap_err();
    assert!(running.contains("stop this node's manager first"), "{running}");
    test.stop(survivor).await;
    let recovered = cluster_command(&test, survivor, &recover).unwrap_or_else(|error| test.fail(&error));
    assert_eq!(recovered["given_up"].as_array().unwrap().len(), 2, "{recovered}");
    // Repeating the recovery, as after a crash during the first attempt, does no harm.
    cluster_command(&test, survivor, &recover).unwrap_or_else(|error| test.fail(&error));
    test.cluster.start(survivor).await.unwrap();
    if let Err(error) = test.cluster.wait_serving(survivor, TIMEOUT).await {
        test.fail(&error);
    }
    write_tenant(&test, survivor, "alone").await;
    wait_for_steps(&test, survivor, "cluster_recovered", 1).await;
    let nodes = cluster_command(&test, survivor, &["nodes"]).unwrap();
    assert_eq!(node_names(&nodes), [format!("node{survivor}")]);
    assert_eq!(
        (&nodes["nodes"][0]["raft"], &nodes["nodes"][0]["database"]),
        (&"leader".into(), &"primary".into())
    );
    let tenants = call(&test.client(survivor), "GET", "/api/v3.1/tenants", Value::Null)
        .await
        .unwrap()
        .to_string();
    assert!(tenants.contains("before") && tenants.contains("alone"), "{tenants}");

    // The last node is now lost as well.
    test.stop(survivor).await;
    let first = test.cluster.layout().node(1);
    let second = test.cluster.layout().node(2);
    for node in [&first, &second] {
        std::fs::remove_dir_all(node.data_dir()).unwrap();
    }
    let broken = corrupt_copy(&backup);
    let rejected = cluster_command(&test, 1, &["restore", &broken.to_string_lossy()]).unwrap_err();
    assert!(rejected.contains("damaged"), "{rejected}");
    assert!(!first.data_dir().exists());
    std::fs::create_dir_all(first.data_dir().join("postgres/data")).unwrap();
    let not_empty = cluster_command(&test, 1, &["restore", &backup.to_string_lossy()]).unwrap_err();
    assert!(not_empty.contains("already contains postgres"), "{not_empty}");
    std::fs::remove_dir_all(first.data_dir()).unwrap();
    let restored =
        cluster_command(&test, 1, &["restore", &backup.to_string_lossy()]).unwrap_or_else(|error| test.fail(&error));
    assert_eq!(
        (&restored["node_id"], &restored["cluster_id"]),
        (&4.into(), &created["cluster_id"]),
        "{restored}"
    );
    let twice = cluster_command(&test, 1, &["restore", &backup.to_string_lossy()]).unwrap();
    assert_eq!(twice["changed"], false);
    test.cluster.start(1).await.unwrap();
    if let Err(error) = test.cluster.wait_serving(1, TIMEOUT).await {
        test.fail(&error);
    }
    assert_eq!(node_names(&cluster_command(&test, 1, &["nodes"]).unwrap()), ["node1"]);
    wait_for_steps(&test, 1, "cluster_restored", 1).await;
    let application = test.consul(1).with_token(&app_token);
    assert_eq!(application.entry("kept").await.unwrap()["Value"], "dmFsdWU=");
    // Other nodes join the restored cluster in the normal way.
    let token = cluster_command(&test, 1, &["join-token", "create"]).unwrap()["token"]
        .as_str()
        .unwrap()
        .to_owned();
    let peer = format!("{}:8300", first.address);
    cluster_command(&test, 2, &["join", "--token", &token, "--peer", &peer]).unwrap_or_else(|error| test.fail(&error));
    test.cluster.start(2).await.unwrap();
    if let Err(error) = test.cluster.wait_serving(2, TIMEOUT).await {
        test.fail(&error);
    }
    assert_eq!(
        node_names(&cluster_command(&test, 1, &["nodes"]).unwrap()),
        ["node1", "node2"]
    );
    write_tenant(&test, 2, "again").await;
}
