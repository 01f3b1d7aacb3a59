//! A primary that is cut off must not show its rows, because it cannot know whether a successor has changed them.

use std::time::Duration;

use conclave_chaos_tests::hosts::Hosts;
use conclave_chaos_tests::{TestCluster, wait_for};
use conclave_localcluster::RestClient;
use conclave_rest::{Access, Confirmation};
use futures::future::join_all;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);
/// A time after which a node must confirm its primary again.
const CONFIRMATION_EXPIRY: Duration = Duration::from_millis(50);

async fn status_of(client: &RestClient, request: &str, body: &Value) -> u16 {
    let (method, path) = request.split_once(' ').unwrap();
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let path = format!("/api/v3.1{path}");
    let response = client.call(method, &path, body.into(), TIMEOUT).await;
    response.unwrap().status
}

/// Cuts off the primary's node, and checks that it responds to nothing from its database. Then heals the network.
pub(super) async fn check_isolated_primary_shows_no_rows(test: &TestCluster, hosts: &Hosts, primary: u8) {
    let requests = [
        ("GET /tenants", Value::Null),
        ("GET /tenants/default_tenant", Value::Null),
        ("GET /blueprints/missing", Value::Null),
        ("POST /searches/blueprints", json!({"filter_rules": []})),
        ("DELETE /sites/missing", Value::Null),
    ];
    let client = test.client(primary);
    let statuses = || join_all(requests.iter().map(|(request, body)| status_of(&client, request, body)));
    wait_for("responses of the primary", TIMEOUT, || async {
        (statuses().await == [200, 200, 404, 200, 404]).then_some(())
    })
    .await;

    hosts.isolate(primary);
    // The node keeps its route to the primary for much longer than it keeps its last confirmation.
    tokio::time::sleep(CONFIRMATION_EXPIRY).await;
    assert_eq!(statuses().await, [503; 5]);
    hosts.heal();
}

#[test]
fn every_route_confirms_the_primary_unless_it_reports_health() {
    for route in conclave_rest::routes() {
        let is_health = ["/status", "/cluster-status"].contains(&route.path);
        let is_query = ["/searches/", "/evaluate/", "/metrics/", "/execution-previews"]
            .iter()
            .any(|prefix| route.path.starts_with(prefix));
        let expected = if route.access == Access::Open || is_health {
            Confirmation::Never
        } else if route.method.is_safe() || is_query {
            Confirmation::AllResponses
        } else {
            Confirmation::Rejections
        };
        assert_eq!(route.confirmation, expected, "{} {}", route.method, route.path);
    }
}
