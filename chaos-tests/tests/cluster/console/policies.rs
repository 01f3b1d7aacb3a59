//! A dead agent and a held policy appear in health, webhooks, metrics and the console, where users control policies.

use std::time::Duration;

use conclave_chaos_tests::webhook_receiver::Receiver;
use conclave_chaos_tests::{TestCluster, wait_for};
use serde_json::{Map, json};

use super::estate::Estate;
use crate::api::webhooks::allow_receiver;

const BLUEPRINT: &str = "
node_templates:
  host:
    type: cloudify.nodes.Root
    capabilities: {scalable: {properties: {default_instances: 3}}}
groups:
  hosts:
    members: [host]
    policies:
      silent: {type: cloudify.policies.types.host_failure, properties: {service: [cpu], timeout: 300}}
      swapping: {type: cloudify.policies.types.threshold, properties: {service: swap, threshold: 1}}
";
/// The agent becomes nonresponsive through the passing of time alone.
const ADD_AGENT: &str =
    "INSERT INTO agents (tenant_name, name, node_instance_id, queue, password_hash, settings, state,
        install_method, heartbeat, life, last_seen)
    SELECT tenant_name, id, id, id, '', '', 'started', 'provided', 3, 'first', now() FROM node_instances LIMIT 1";
/// These nodes have no brokers, and so they run no decision.
const HOLD: &str = r#"INSERT INTO health.heal_records SELECT deployment_row_id, 'hosts', 'silent', id,
    '{"state": "held", "reason": "3 of 3 hosts of this tenant fell silent together", "attempts": 0}'
    FROM node_instances"#;
const RELEASED: &str = "SELECT count(*) FROM health.heal_records WHERE is_release_requested";
const CHANGE: &str = "POST /deployments/fleet/policies";

#[tokio::test(flavor = "multi_thread")]
async fn dead_agents_and_held_policies_are_reported_and_policies_are_controlled() {
    let estate = Estate::on(TestCluster::in_process_with(1, allow_receiver(Map::new())).await).await;
    let api = &estate.api;
    let database = estate.test.database(1);
    let receiver = Receiver::start();
    api.send("PUT /webhooks/chat", json!({"url": receiver.url("token")}))
        .await;
    api.deploy("fleet", BLUEPRINT, &[]).await;
    api.run("fleet", "install", json!({})).await;
    assert_eq!(api.get("/deployments/fleet").await["deployment_status"], "good");

    database.run(ADD_AGENT).await.unwrap();
    assert_eq!(receiver.wait_for("is not responding").await.json()["health"], "failed");
    assert_eq!(
        api.get("/deployments/fleet").await["deployment_status"],
        "requires_attention"
    );
    database.run(HOLD).await.unwrap();
    let samples = [
        r#"conclave_agents{state="nonresponsive"} 1"#,
        r#"conclave_policies{state="held"} 1"#,
    ];
    wait_for("the metrics", Duration::from_secs(120), || async {
        let (_, page) = estate.test.consul(1).get("/metrics").await?;
        samples.iter().all(|sample| page.contains(sample)).then_some(())
    })
    .await;
    database.run("DELETE FROM agents").await.unwrap();
    assert_eq!(
        api.get("/deployments/fleet").await["deployment_status"],
        "requires_attention"
    );

    let browser = estate.open("/deployments/fleet?show=policies");
    browser.wait_for_text("main", "Failed: policy silent is held");
    browser.screenshot_into("CONCLAVE_ALL_PICTURES", "policies");
    estate.assert_no_findings();
    browser.click("#policy-hosts-silent button[value=pause]");
    browser.wait_for_text("#policy-hosts-silent", "paused by admin");
    api.assert_rejected(CHANGE, json!({"action": "pause", "name": "typo"}), &["name:", "typo"])
        .await;
    assert_eq!(
        api.column("/deployments/fleet/policies", "state").await,
        ["paused", "watching"]
    );
    browser.click("#policy-hosts-silent button[value=resume]");
    browser.wait_for_text("#policy-hosts-silent", "Release");
    assert_eq!(database.run(RELEASED).await.unwrap(), ["0"]);

    browser.click("#policy-hosts-silent .actions > button");
    browser.screenshot_into("CONCLAVE_ALL_PICTURES", "policy-release");
    browser.fill_and_submit("#policy-hosts-silent [name=confirmation]", "silent");
    let is_released = || async { (database.run(RELEASED).await.unwrap() == ["3"]).then_some(()) };
    wait_for("the release", Duration::from_secs(120), is_released).await;
}
