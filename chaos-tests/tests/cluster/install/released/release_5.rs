//! Data stored by version 0.5 (commit f97da21a), which added cluster settings, signed drill reports and small WAL
//! segments.

use conclave_chaos_tests::TestCluster;
use serde_json::json;

use super::facts::Facts;
use super::release_3::restore_recorded_backup;
use super::{output_of, release_4};

#[tokio::test(flavor = "multi_thread")]
async fn stored_data_is_complete_and_usable() {
    if !super::can_open_releases() {
        return;
    }
    open_and_check_additions(5).await;
}

/// Checks the data of a release up to the kinds that release 5 added.
pub(super) async fn open_and_check_additions(release: u8) -> TestCluster {
    let test = release_4::open_and_check_additions(release).await;
    check_consul_lock_and_service(&test, release).await;

    let client = test.client(3);
    let signed_report = client.get_status("/v1/cluster/drills/1/signed").await.unwrap();
    for part in ["report", "signature", "certificate"] {
        let value = signed_report[part].as_str();
        assert!(value.is_some_and(|value| !value.is_empty()), "{signed_report}");
    }

    let settings = output_of(&test, &["cluster", "settings", "export"]);
    assert!(settings.contains("subgraph_retries: 2"), "{settings}");
    assert!(settings.contains("ca_file"), "{settings}");

    let file = "tenant-resources/blue/Ünïcode name.txt";
    output_of(&test, &["files", "restore", file]);
    assert_eq!(output_of(&test, &["files", "cat", file]), "older\n");
    test
}

#[tokio::test(flavor = "multi_thread")]
async fn its_backup_is_restored_on_a_new_machine() {
    restore_recorded_backup(5).await;
}

async fn check_consul_lock_and_service(test: &TestCluster, release: u8) {
    let consul = test.consul(3);
    let lock = consul.json("/v1/kv/lock").await.unwrap();
    assert_eq!(lock[0]["Session"], Facts::read(release).session.unwrap());
    let services = consul.json("/v1/catalog/service/kept").await.unwrap();
    let expected = json!([{"ServicePort": 81, "ServiceTags": ["blue"]}]);
    assert!(super::contains(&services, &expected), "{services}");
}
