//! Metrics and webhooks follow the visibility of the deployments that they describe.

use std::time::Duration;

use conclave_chaos_tests::webhook_receiver::Receiver;
use conclave_chaos_tests::{Api, TestCluster, wait_for};
use conclave_consensus::identity_dir;
use conclave_messaging::{BrokerAddress, BrokerCredentials, Message, Publisher, topology};
use conclave_net::NodeIdentity;
use conclave_runtime::Tasks;
use serde_json::{Map, Value, json};

use super::every_route::{PASSWORD, member};
use super::webhooks::allow_receiver;

const TIMEOUT: Duration = Duration::from_secs(120);
const BLUEPRINT: &str = "node_templates: {host: {type: cloudify.nodes.Root}}";

async fn deploy(api: &Api, id: &str, visibility: &str) {
    let body = json!({"blueprint_id": "app", "visibility": visibility});
    api.send(&format!("PUT /deployments/{id}"), body).await;
    api.run(id, "install", json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_webhook_reports_only_on_behalf_of_its_owner() {
    let test = TestCluster::in_process_with(1, allow_receiver(Map::new())).await;
    let admin = test.api(1);
    let manager = member(&test, "default_tenant", "manager").await;
    let user = member(&test, "default_tenant", "user").await;
    let receiver = Receiver::start();
    let webhook = json!({"url": receiver.url(""), "events": ["execution.succeeded"], "workflows": ["install"]});
    manager.send("PUT /webhooks/chat", webhook.clone()).await;
    admin.upload("app", BLUEPRINT, &[]).await;

    deploy(&user, "foreign-private", "private").await;
    deploy(&manager, "own-private", "private").await;
    deploy(&user, "shared", "tenant").await;
    receiver.wait_for("shared").await;

    let set_active = "POST /users/active/default_tenant-manager";
    admin.send(set_active, json!({"action": "deactivate"})).await;
    deploy(&user, "while-deactivated", "tenant").await;
    admin.send(set_active, json!({"action": "activate"})).await;
    let membership = json!({"username": "default_tenant-manager", "tenant_name": "default_tenant"});
    admin.send("DELETE /tenants/users", membership).await;
    deploy(&user, "after-removal", "tenant").await;
    let log = admin.list("/webhooks/chat/deliveries").await;
    assert_eq!(log.len(), 4, "{log:?}");
    for delivery in &log[..2] {
        assert_eq!(delivery["state"], "failed");
        assert!(
            delivery["last_error"]
                .to_string()
                .contains("owner default_tenant-manager")
        );
    }

    assert_eq!(admin.send("PUT /webhooks/chat", webhook).await["created_by"], "admin");
    deploy(&user, "taken-over", "tenant").await;
    receiver.wait_for("taken-over").await;
    let accepted = receiver.accepted();
    let reported: Vec<Value> = accepted
        .iter()
        .map(|request| request.json()["deployment_id"].take())
        .collect();
    assert_eq!(reported, ["own-private", "shared", "taken-over"]);
}

/// Sends a query with `curl`, and returns the body.
fn query(test: &TestCluster, login: &str, statement: &str, options: &[&str]) -> String {
    let url = format!("{}/api/v3.1/metrics/query", test.cluster.node(1).rest);
    let mut curl = std::process::Command::new("curl");
    curl.args(["-sS", "--noproxy", "*", "-u", login, &url]).args(options);
    curl.args(["-d", "db=default_tenant", "--data-urlencode", &format!("q={statement}")]);
    let output = curl.arg("--cacert").arg(test.cluster.ca_file()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Publishes a point for each deployment until InfluxDB has them all, because a new broker loses its first points.
async fn store_points(test: &TestCluster, admin_login: &str, values: &[(&str, f64)]) {
    let node = test.cluster.node(1);
    let identity = NodeIdentity::load(&identity_dir(&node.data_dir)).unwrap();
    let broker = BrokerAddress {
        name: node.name,
        host: node.address,
        port: 5671,
    };
    let tasks = Tasks::new("test");
    let brokers = tokio::sync::watch::channel(vec![broker]).1;
    let publisher = Publisher::start(BrokerCredentials::for_managers(&identity), brokers, &tasks);
    let time = conclave_runtime::clock::now().as_second() - 120;
    for (deployment, value) in values {
        let instance = test.api(1).instances(deployment, "host").await[0]["id"].take();
        let point = json!({
            "node_id": instance, "name": "cpu", "path": "total", "service": "cpu", "metric": value, "time": time,
        });
        let messages = [Message {
            exchange: topology::MONITORING.into(),
            routing_key: (*deployment).into(),
            body: point.to_string().into_bytes(),
            ..Message::default()
        }];
        let is_stored = || async {
            publisher.publish(&messages).await;
            let stored = query(test, admin_login, "SELECT value FROM /./", &[]);
            stored.contains(&format!("\"{deployment}.host.")).then_some(())
        };
        wait_for(deployment, TIMEOUT, is_stored).await;
    }
    tasks.stop(TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_metrics_of_a_private_deployment_are_hidden_with_it() {
    let test = TestCluster::one().await;
    let user = member(&test, "default_tenant", "user").await;
    member(&test, "default_tenant", "viewer").await;
    let admin = format!("admin:{}", test.cluster.admin().password.expose());
    let [owner, viewer] = ["user", "viewer"].map(|role| format!("default_tenant-{role}:{PASSWORD}"));
    test.api(1).upload("app", BLUEPRINT, &[]).await;
    for (id, visibility) in [("bank", "private"), ("bank.web", "tenant"), ("shop", "tenant")] {
        deploy(&user, id, visibility).await;
    }
    store_points(&test, &admin, &[("bank", 777.25), ("bank.web", 1.5), ("shop", 1e22)]).await;

    let csv = ["-H", "Accept: application/csv"];
    let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap();
    for statement in [
        "SHOW MEASUREMENTS",
        "SHOW SERIES",
        "SHOW FIELD KEYS",
        "SELECT * FROM /./",
        "SELECT sum(value) FROM (SELECT value FROM /./)",
        "SELECT mean(value) FROM /./ WHERE time > now() - 2h GROUP BY time(1m) fill(none)",
        "SELECT value FROM /shop/; SELECT value AS \"a,b\" FROM /bank/; SHOW MEASUREMENTS",
    ] {
        for options in [&[][..], &csv, &["-d", "chunked=true"], &["-d", "pretty=true"]] {
            let response = query(&test, &viewer, statement, options);
            assert!(
                !response.contains("bank.host") && !response.contains("777.25"),
                "{response}"
            );
            assert!(
                response.contains("bank.web.host") && response.contains("shop.host"),
                "{response}"
            );
        }
        // The owner's response passes the filter, and the administrator's does not.
        let [filtered, unfiltered] = [&owner, &admin].map(|login| query(&test, login, statement, &csv));
        assert!(filtered.contains("bank.host"), "{filtered}");
        assert_eq!(filtered, unfiltered);
    }
    for statement in [
        "SELECT * FROM /./",
        "SHOW RETENTION POLICIES",
        "SELECT unknown(value) FROM a",
        "SELECT (",
    ] {
        let [filtered, unfiltered] = [&owner, &admin].map(|login| query(&test, login, statement, &[]));
        assert_eq!(parse(&filtered), parse(&unfiltered));
    }
    for (page, expected) in [("LIMIT 1", "bank.web.host"), ("LIMIT 1 OFFSET 1", "shop.host")] {
        let response = parse(&query(&test, &viewer, &format!("SHOW MEASUREMENTS {page}"), &[]));
        let names = response["results"][0]["series"][0]["values"].as_array().unwrap();
        assert!(
            names.len() == 1 && names[0].to_string().contains(expected),
            "{response}"
        );
    }
    for statement in [
        "SHOW SERIES CARDINALITY",
        "EXPLAIN SELECT value FROM /./",
        "SHOW SERIES LIMIT 1 -- comment",
    ] {
        assert!(query(&test, &viewer, statement, &[]).contains("only to the tenant's managers"));
        assert!(!query(&test, &admin, statement, &[]).contains("error"));
    }

    user.send("DELETE /deployments/bank?force=true", Value::Null).await;
    assert!(!query(&test, &viewer, "SHOW MEASUREMENTS", &[]).contains("bank.host"));
}
