//! The checks that releases 2 and later share. `facts.json` holds the API's lists as the release returned them.

use std::collections::BTreeMap;

use base64::Engine;
use bytes::Bytes;
use conclave_chaos_tests::{TestCluster, call, package_dir};
use conclave_localcluster::{Admin, RestClient};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{TIMEOUT, assert_succeeds, assert_token_is_valid, get};

#[derive(Deserialize)]
pub(super) struct Facts {
    api_token: String,
    consul_token: String,
    /// The ID of a failed `install` execution, by tenant.
    resumable: BTreeMap<String, String>,
    /// The items of each list, by "TENANT ROUTE".
    objects: BTreeMap<String, Vec<Value>>,
    /// The Consul session that holds a lock. Releases before 5 have none.
    pub(super) session: Option<String>,
    /// The Consul token of an application. Releases before 6 have none.
    pub(super) app_token: Option<String>,
}

impl Facts {
    pub(super) fn read(release: u8) -> Self {
        let file = package_dir().join(format!("released/{release}/facts.json"));
        serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap()
    }
}

/// Returns whether `new` has every field of `old` with the same value. Later builds may add fields.
pub(crate) fn contains(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => old
            .iter()
            // Release 2 returned null instead of a blueprint's requirements.
            .filter(|(key, old)| *key != "requirements" || !old.is_null())
            .all(|(key, old)| new.get(key).is_some_and(|new| contains(new, old))),
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| contains(new, old))
        }
        _ => new == old,
    }
}

async fn objects_are_unchanged(test: &TestCluster, facts: &Facts) {
    for (name, stored) in &facts.objects {
        let (tenant, route) = name.split_once(' ').unwrap();
        let page = get(&test.client(3).in_tenant(tenant), &format!("{route}?_size=1000")).await;
        let items = page["items"].as_array().unwrap();
        for old in stored {
            assert!(
                items.iter().any(|new| contains(new, old)),
                "{name}: missing or changed: {old}"
            );
        }
    }
}

pub(super) async fn run_workflow(client: &RestClient, deployment: &str, workflow: &str) {
    let request = json!({"deployment_id": deployment, "workflow_id": workflow});
    let execution = call(client, "POST", "/api/v3.1/executions", request).await.unwrap();
    assert_succeeds(client, execution["id"].as_str().unwrap()).await;
}

async fn tenant_is_usable(client: &RestClient, tenant: &str, failed_install: &str) {
    let password = format!("pässword of {tenant}");
    assert_eq!(get(client, "secrets/db_password").await["value"], password);
    let outputs = get(client, "deployments/user/outputs").await;
    assert_eq!(outputs["outputs"], json!({"borrowed": password.chars().count()}));

    // The install failed on this secret. Resuming it must not repeat the operation that had finished.
    call(client, "PATCH", "/api/v3.1/secrets/gate", json!({"value": "open"}))
        .await
        .unwrap();
    let path = format!("/api/v3.1/executions/{failed_install}");
    call(client, "POST", &path, json!({"action": "resume"})).await.unwrap();
    assert_succeeds(client, failed_install).await;
    let first = get(client, "node-instances?deployment_id=flaky&node_id=first").await;
    assert_eq!(first["items"][0]["runtime_properties"], json!({"runs": "x"}));

    // This deployment uses the stored plugin.
    run_workflow(client, "app2", "uninstall").await;
}

fn log_in(test: &TestCluster, base_url: &str, username: &str) -> RestClient {
    let login = Admin {
        username: username.into(),
        password: format!("{username}-password-1").into(),
    };
    let client = RestClient::new(base_url, base_url, &test.cluster.ca_file(), &login);
    client.unwrap().in_tenant("blue")
}

async fn download(client: &RestClient, path: &str) -> Bytes {
    let response = client.call_raw("GET", path, Bytes::new(), TIMEOUT).await.unwrap();
    assert_eq!(response.status, 200, "{path}");
    response.body
}

async fn users_and_files_are_usable(test: &TestCluster) {
    let node = test.cluster.node(3);
    let group_member = log_in(test, &node.rest, "vic");
    assert_eq!(
        get(&group_member, "deployments").await["items"]
            .as_array()
            .unwrap()
            .len(),
        4
    );
    let file_server = log_in(test, &format!("https://{}:53333", node.address), "ada");
    let path = "/resources/tenant-resources/blue/%C3%9Cn%C3%AFcode%20name.txt";
    assert_eq!(download(&file_server, path).await, "kept\n");
    let snapshot = download(&test.client(3), "/api/v3.1/snapshots/kept/archive").await;
    assert!(snapshot.starts_with(b"PK"), "the snapshot is not a ZIP archive");
}

async fn settings_and_consul_keys_are_unchanged(test: &TestCluster, facts: &Facts) {
    let config = get(&test.client(3), "config").await;
    let mut settings = config["items"].as_array().unwrap().iter();
    assert_eq!(
        settings.find(|item| item["name"] == "task_retries").unwrap()["value"],
        7
    );

    assert_eq!(test.consul_token(), facts.consul_token);
    let keys = test.consul(3).json("/v1/kv/app/?recurse").await.unwrap();
    let values: Vec<&Value> = keys.as_array().unwrap().iter().map(|key| &key["Value"]).collect();
    let encoded = |number| base64::engine::general_purpose::STANDARD.encode(format!("value {number}"));
    assert_eq!(json!(values), json!((0..20).map(encoded).collect::<Vec<_>>()));
}

/// Starts this build on the data of a release, and checks that the data is complete and usable.
pub(super) async fn open_and_check(number: u8, config: Map<String, Value>) -> TestCluster {
    let facts = Facts::read(number);
    let archive = package_dir().join(format!("released/{number}/cluster.tar.xz"));
    let test = TestCluster::from_archive(&archive, config).await;
    objects_are_unchanged(&test, &facts).await;
    for (tenant, failed_install) in &facts.resumable {
        tenant_is_usable(&test.client(3).in_tenant(tenant), tenant, failed_install).await;
    }
    // Large plans are stored in a compact format.
    run_workflow(&test.client(3), "large", "install").await;
    assert_token_is_valid(&test, &facts.api_token).await;
    users_and_files_are_usable(&test).await;
    settings_and_consul_keys_are_unchanged(&test, &facts).await;
    test
}
