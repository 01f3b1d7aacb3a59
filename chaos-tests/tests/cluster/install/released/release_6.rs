//! Data stored by version 0.6 (commit 0f16ba14), which added pending changes and the Consul tokens of applications.

use bytes::Bytes;
use conclave_chaos_tests::TestCluster;
use conclave_net::HttpsClient;
use http_body_util::Full;
use serde_json::json;

use super::facts::Facts;
use super::release_3::restore_recorded_backup;
use super::release_5::open_and_check_additions;

#[tokio::test(flavor = "multi_thread")]
async fn stored_data_is_complete_and_usable() {
    if !super::can_open_releases() {
        return;
    }
    let test = open_and_check_additions(6).await;
    check_application_token(&test).await;

    // An earlier update has stored this input, and skipped its change.
    let api = test.api(3);
    let request = json!({"inputs": {"size": "large"}});
    let update = api
        .send("PUT /deployment-updates/pending/update/initiate", request)
        .await;
    api.succeed(&update["execution_id"]).await;
    let instances = api.list("/node-instances?deployment_id=pending").await;
    assert_eq!(instances[0]["runtime_properties"], json!({"made": "large"}));
}

#[tokio::test(flavor = "multi_thread")]
async fn its_backup_is_restored_on_a_new_machine() {
    restore_recorded_backup(6).await;
}

async fn check_application_token(test: &TestCluster) {
    let request = http::Request::get(format!("https://{}:8500/v1/kv/?keys", test.cluster.node(3).address))
        .header("x-consul-token", Facts::read(6).app_token.unwrap())
        .body(Full::<Bytes>::default())
        .unwrap();
    let client = HttpsClient::trusting_file(&test.cluster.ca_file()).unwrap();
    let response = client.send(request, super::TIMEOUT).await.unwrap();
    let visible: Vec<String> = serde_json::from_slice(&response.body).unwrap();
    let expected: Vec<String> = (0..20).map(|number| format!("app/key{number:02}")).collect();
    assert_eq!(visible, expected);
}
