//! Registrations behave as they do in Consul, or are refused by name.

use axum::Router;
use axum::response::Redirect;
use axum::routing::get;
use conclave_cluster_state::Command;
use conclave_cluster_state::consul::ConsulCommand;
use serde_json::{Value, json};

use crate::support::{Client, Cluster, TestResponse, wait_for_response};

async fn register(client: &Client, service: Value) -> TestResponse {
    client.put("/v1/agent/service/register", service.to_string()).await
}

async fn wait_for_instances(client: &Client, name: &str, count: usize) {
    let path = format!("/v1/health/service/{name}?passing");
    let has_count = |response: &TestResponse| response.json().as_array().unwrap().len() == count;
    wait_for_response(client, &path, name, has_count).await;
}

#[tokio::test(flavor = "multi_thread")]
#[expect(clippy::disallowed_methods, reason = "the test plays a plain client or server")]
async fn services_that_consul_discovers_are_discovered() {
    let cluster = Cluster::single_node().await;
    let client = cluster.client();
    let slow = async || tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    let login = async |headers: http::HeaderMap| match headers.get("authorization") {
        Some(value) if value == "Basic dTpwQHNz" => http::StatusCode::OK,
        _ => http::StatusCode::UNAUTHORIZED,
    };
    let routes = Router::new()
        .route("/login/{text}", get(login))
        .route("/slow", get(slow))
        .route("/moved", get(async || Redirect::to("slow")))
        .route("/loop", get(async || Redirect::temporary("/loop")));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let base = format!("http://{address}");
    tokio::runtime::Handle::current().spawn(async { axum::serve(listener, routes).await });
    let http = |path: &str| json!({"HTTP": format!("{base}/{path}"), "Interval": "1s", "Timeout": "0s", "Args": []});
    let services = [
        json!({"Name": "moved", "Check": http("moved")}),
        json!({"Name": "login", "Check": {"HTTP": format!("HTTP://u:p%40ss@{address}/login/a b"), "Interval": "1s"}}),
        json!({"Name": "port", "Check": {"TCP": format!(":{}", address.port()), "Interval": "1s"}}),
        json!({"Name": "slow", "Check": http("slow")}),
        json!({"Name": "unchecked", "Check": {}, "Kind": "", "Proxy": {"MeshGateway": {}}, "Connect": {}}),
        json!({"Name": "Mixed", "ID": "first"}),
        json!({"Name": "mIXED", "ID": "second"}),
        json!({"Name": "loop", "Check": http("loop")}),
    ];
    for service in services {
        assert_eq!(register(&client, service).await.text(), "");
    }
    for (name, count) in [
        ("moved", 1),
        ("login", 1),
        ("port", 1),
        ("slow", 1),
        ("unchecked", 1),
        ("mixed", 2),
        ("MIXED", 2),
        ("mix", 0),
    ] {
        wait_for_instances(&client, name, count).await;
    }
    let has_stopped = |response: &TestResponse| response.text().contains("stopped after 10 redirects");
    wait_for_response(&client, "/v1/health/checks/loop", "the loop", has_stopped).await;

    let index = client.get("/v1/catalog/service/mixed").await.index();
    client.put("/v1/agent/service/deregister/first", "").await;
    assert!(client.get("/v1/catalog/service/mixed").await.index() > index);
}

#[tokio::test(flavor = "multi_thread")]
async fn unsupported_fields_are_refused_by_name() {
    let cluster = Cluster::single_node().await;
    let client = cluster.client();
    let cases = [
        ("Kind", json!({"Kind": "connect-proxy"})),
        ("Connect", json!({"Connect": {"Native": true}})),
        ("Connect", json!({"Connect": {"SidecarService": {}}})),
        ("H2PING", json!({"Check": {"H2PING": "localhost:1"}})),
        ("TCPUseTLS", json!({"Check": {"TCP": "localhost:1", "TCPUseTLS": true}})),
        (
            "FailuresBeforeCritical",
            json!({"Check": {"TCP": "localhost:1", "FailuresBeforeCritical": 3}}),
        ),
        ("TTL", json!({"Check": {"Interval": "5s"}})),
    ];
    for (field, mut service) in cases {
        service["Name"] = "web".into();
        let response = register(&client, service).await;
        assert!(
            response.status == 400 && response.text().contains(field),
            "{response:?}"
        );
    }
    assert_eq!(client.get("/v1/agent/services").await.json(), json!({}));
}

#[tokio::test(flavor = "multi_thread")]
async fn any_node_accepts_changes_of_a_service_that_only_one_node_has() {
    let cluster = Cluster::with_nodes(3).await;
    let [first, second, third] = [0, 1, 2].map(|index| cluster.nodes[index].client());
    let service = json!({"Name": "web", "Check": {"TTL": "10m"}});
    register(&first, service.clone()).await;
    assert_eq!(second.put("/v1/agent/check/pass/service:web", "").await.status, 200);
    wait_for_instances(&first, "web", 1).await;
    assert_eq!(
        second
            .put("/v1/agent/service/maintenance/web?enable=true", "")
            .await
            .status,
        200
    );
    wait_for_instances(&first, "web", 0).await;

    // With two holders, a request can only mean the node that receives it.
    register(&third, service).await;
    for path in ["/v1/agent/check/pass/service:web", "/v1/agent/service/deregister/web"] {
        let response = second.put(path, "").await;
        assert!(
            response.status == 500 && response.text().contains("node1, node3"),
            "{response:?}"
        );
    }
    third.put("/v1/agent/service/deregister/web", "").await;
    assert_eq!(first.get("/v1/catalog/service/web").await.json()[0]["Node"], "node1");
    second.put("/v1/agent/service/deregister/web", "").await;
    assert_eq!(first.get("/v1/catalog/service/web").await.json(), json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ttl_of_a_check_does_not_run_while_its_node_restarts() {
    let cluster = Cluster::with_nodes(3).await;
    let service = json!({"Name": "web", "Check": {"TTL": "200ms", "Status": "passing"}});
    let restarting = &cluster.nodes[0];
    restarting.consensus.linearizable().await.unwrap();
    conclave_consul_api::announce_restart(&restarting.consensus).await;
    register(&restarting.client(), service.clone()).await;
    // The same service on another node shows when the TTL has passed.
    let client = cluster.nodes[1].client();
    register(&client, service).await;
    wait_for_instances(&client, "web", 1).await;
    assert_eq!(
        client.get("/v1/health/service/web?passing").await.json()[0]["Node"]["Node"],
        "node1"
    );
    let end = ConsulCommand::EndRestart { node: "node1".into() };
    restarting.consensus.propose(Command::Consul(end)).await.unwrap();
    wait_for_instances(&client, "web", 0).await;
}
