//! The central operations of one execution are spread over all managers.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_chaos_tests::{TestCluster, call, database_only, install, upload, wait_for};
use serde_json::{Map, Value, json};

const TIMEOUT: Duration = Duration::from_secs(120);
const BLUEPRINT: &str = "tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml]
node_templates:
  a:
    type: cloudify.nodes.Root
    capabilities: {scalable: {properties: {default_instances: 24}}}
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: wait.sh, executor: central_deployment_agent, max_retries: 0}
";

#[tokio::test(flavor = "multi_thread")]
async fn only_operations_on_the_killed_node_are_rerun() {
    let config = Map::from_iter([(
        "workflows".to_owned(),
        json!({"spread_operations": true, "concurrent_operations": 64}),
    )]);
    let test = TestCluster::three_with(config.into_iter().chain(database_only()).collect()).await;
    let script = format!(
        "#!/bin/sh -e\nof={}/$(ctx deployment id)\necho $(ctx instance id) $(echo $0 | grep -o '/node./') >> $of\n\
         until [ -e $of.go ]; do sleep 1; done\nctx instance runtime-properties done yes\n\
         touch $(ctx instance id)",
        test.dir().display()
    );
    upload(
        &test.client(1),
        "wide",
        &BTreeMap::from([("blueprint.yaml", BLUEPRINT.to_owned()), ("wait.sh", script)]),
    )
    .await
    .unwrap();
    let get = async |node, path: String| {
        call(&test.client(node), "GET", &format!("/api/v3.1/{path}"), Value::Null)
            .await
            .ok()
    };
    for (deployment, after_owner) in [("owner", 0), ("helper", 1)] {
        let execution = install(&test.client(1), "wide", deployment).await.unwrap();
        let read_starts = || std::fs::read_to_string(test.dir().join(deployment)).unwrap_or_default();
        let wait_for_starts = async |count| {
            wait_for("scripts", TIMEOUT, || async {
                (read_starts().lines().count() >= count).then_some(())
            })
            .await
        };
        wait_for_starts(24).await;
        let starts_on = |node: u8| read_starts().matches(&format!("/node{node}/")).count();
        assert!((1..=3).all(|node| starts_on(node) > 0), "{}", read_starts());
        let first = get(
            1,
            format!("events?execution_id={execution}&event_type=workflow_started"),
        )
        .await
        .unwrap();
        let owner: u8 = first["items"][0]["manager_name"].as_str().unwrap()[4..]
            .parse()
            .unwrap();
        let victim = (owner + after_owner - 1) % 3 + 1;
        let expected = 24 + starts_on(victim);
        let other = victim % 3 + 1;
        test.cluster.kill(victim);
        wait_for_starts(expected).await;
        std::fs::write(test.dir().join(format!("{deployment}.go")), "").unwrap();
        let ended = || async {
            get(other, format!("executions/{execution}"))
                .await
                .filter(|current| !current["ended_at"].is_null())
        };
        assert_eq!(
            wait_for("the execution to end", TIMEOUT, ended).await["status"],
            "terminated"
        );
        assert_eq!(read_starts().lines().count(), expected, "{}", read_starts());
        test.assert_status_matches_loss_of(victim).await;
        test.cluster.start(victim).await.unwrap();
        test.cluster.wait_healthy(victim, TIMEOUT).await.unwrap();
        // The managers have committed their operations' files concurrently, and none is lost.
        let directory = test.working_directory(other, deployment).unwrap();
        let stored = test.conclave(other, &["files", "ls", &directory]).unwrap();
        assert_eq!(stored["entries"].as_array().unwrap().len(), 24, "{stored}");
    }
}
