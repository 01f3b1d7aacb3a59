//! The current build opens the complete data of every release and can work with it.

mod facts;
mod release_1;
mod release_2;
mod release_3;
mod release_4;
mod release_5;
mod release_6;

use std::time::Duration;

use bytes::Bytes;
use conclave_chaos_tests::{TestCluster, call, wait_for};
use conclave_localcluster::RestClient;
use conclave_net::HttpsClient;
use conclave_testkit::{Capability, require};
use http_body_util::Full;
use serde_json::Value;

pub(super) use self::facts::contains;

const TIMEOUT: Duration = Duration::from_secs(240);

/// PostgreSQL 15 wrote the archives.
pub(super) fn can_open_releases() -> bool {
    require(Capability::File("/usr/lib/postgresql/15".as_ref()))
}

async fn get(client: &RestClient, path: &str) -> Value {
    let response = call(client, "GET", &format!("/api/v3.1/{path}"), Value::Null).await;
    response.unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Runs a command on node 3, and returns the text that it prints.
fn output_of(test: &TestCluster, arguments: &[&str]) -> String {
    let mut command = test.cluster.command(3);
    command.args(arguments).arg("--config");
    let output = command
        .arg(test.cluster.layout().node(3).config_file())
        .output()
        .unwrap();
    if !output.status.success() {
        test.fail(&String::from_utf8_lossy(&output.stderr));
    }
    String::from_utf8(output.stdout).unwrap()
}

async fn assert_succeeds(client: &RestClient, execution: &str) {
    let path = format!("executions/{execution}");
    let ended = || async {
        let status = get(client, &path).await["status"].as_str()?.to_owned();
        matches!(status.as_str(), "terminated" | "failed" | "cancelled").then_some(status)
    };
    assert_eq!(wait_for("the workflow to end", TIMEOUT, ended).await, "terminated");
}

pub(super) async fn assert_token_is_valid(test: &TestCluster, token: &str) {
    let request = http::Request::get(format!("{}/api/v3.1/tenants", test.cluster.node(1).rest))
        .header("authentication-token", token)
        .body(Full::<Bytes>::default())
        .unwrap();
    let client = HttpsClient::trusting_file(&test.cluster.ca_file()).unwrap();
    assert_eq!(client.send(request, TIMEOUT).await.unwrap().status, 200);
}
