//! Every kind of outgoing HTTP request uses the proxy in the manager's environment.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use conclave_chaos_tests::{TestCluster, poll_until};
use conclave_runtime::Tasks;
use conclave_testkit::TestServer;
use parking_lot::Mutex;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(120);

/// Starts a proxy that rejects every request. Returns its URL and the hosts that were requested.
async fn start_proxy() -> (String, Arc<Mutex<BTreeSet<String>>>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://user:MARKER@{}", listener.local_addr().unwrap());
    let hosts = Arc::new(Mutex::new(BTreeSet::new()));
    let seen = Arc::clone(&hosts);
    let record = async move |uri: http::Uri| {
        seen.lock().insert(uri.host().unwrap().to_owned());
        http::StatusCode::FORBIDDEN
    };
    let router = axum::Router::new().fallback(record);
    Tasks::new("test").spawn("proxy", async move { axum::serve(listener, router).await });
    (url, hosts)
}

#[tokio::test(flavor = "multi_thread")]
async fn all_requests_to_other_servers_use_the_proxy_and_those_within_the_cluster_do_not() {
    let (proxy, hosts) = start_proxy().await;
    let test = TestCluster::minimal(1).await;
    test.stop(1).await;
    let secret = test.dir().join("secret");
    std::fs::write(&secret, "a secret of more than 16 bytes").unwrap();
    let s3 = json!({"endpoint": "https://s3.test", "access_key_id": "key", "secret_access_key_file": secret});
    test.configure(1, &format!("backup: {}\n", json!({"target": "s3://bucket", "s3": s3})));
    test.configure(1, "uploads: {trust_proxy: true}\n");
    test.configure(1, "insecure_hosts: [webhook.test]\n");
    let webhook = json!({"url": "http://webhook.test/", "secret_file": secret});
    test.configure(1, &format!("status_api: {}\n", json!({"webhooks": [webhook]})));
    let mut manager = test.cluster.command(1);
    manager
        .args(["manager", "--config"])
        .arg(test.cluster.layout().node(1).config_file());
    manager
        .envs([("http_proxy", &proxy), ("https_proxy", &proxy)])
        .env("no_proxy", "");
    let _manager = TestServer::spawn(manager.stderr(Stdio::null()));
    let api = test.api(1);
    poll_until(TIMEOUT, || async {
        api.try_send("GET /blueprints", Value::Null).await.ok()
    })
    .await
    .unwrap();

    let upload = "PUT /blueprints/app?blueprint_archive_url=https://blueprints.test/app.zip";
    api.assert_rejected(upload, Value::Null, &["proxy"]).await;
    let manager = json!({"host": "manager.test", "username": "u", "password": "p", "tenant": "t",
        "cert": std::fs::read_to_string(test.cluster.ca_file()).unwrap()});
    let vault = json!({"url": "https://vault.test", "token": "token", "path": "apps"});
    for (kind, connection) in [("vault", vault), ("cloudify", manager)] {
        api.send(
            "PUT /secrets-providers",
            json!({"name": kind, "type": kind, "connection_parameters": connection}),
        )
        .await;
        api.send(&format!("PUT /secrets/{kind}"), json!({"provider_name": kind}))
            .await;
        api.assert_rejected(&format!("GET /secrets/{kind}"), Value::Null, &["proxy"])
            .await;
    }
    let check = r#"{"Name": "web", "HTTP": "http://check.test/", "Interval": "1s"}"#;
    test.consul(1)
        .put_path("/v1/agent/check/register", check)
        .await
        .unwrap();
    // An operation reads its script from the manager, and the new cause is an event for the webhook.
    let script = r#"echo "$https_proxy" | grep -q '^http://127' && ! env | grep -q MARKER || exit 1"#;
    conclave_chaos_tests::Scripted::create(&api.0, "app")
        .await
        .run(&api.0, script)
        .await;
    test.conclave(1, &["cluster", "failover", "pause"]).unwrap();

    let expected = ["blueprints", "check", "manager", "s3", "vault", "webhook"].map(|name| format!("{name}.test"));
    let expected = BTreeSet::from(expected);
    poll_until(TIMEOUT, || async { hosts.lock().is_superset(&expected).then_some(()) }).await;
    assert_eq!(*hosts.lock(), expected);
}
