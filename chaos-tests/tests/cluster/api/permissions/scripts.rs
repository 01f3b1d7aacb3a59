//! Operations run the blueprint's scripts. A user who may upload files to a deployment cannot use that to replace its
//! code.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_chaos_tests::{call, install, upload, wait_for};
use serde_json::{Value, json};

use super::users::{HOME_TENANT, TestUser};

const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
node_templates:
  thing:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: say.sh, executor: central_deployment_agent, max_retries: 0}
";

fn logging_script(word: &str) -> String {
    format!("#!/bin/bash -e\nctx logger info 'said by {word}'\n")
}

pub async fn check_scripts_come_from_blueprint(users: &[TestUser]) {
    let client = |name: &str| users.iter().find(|user| user.name == name).unwrap().client(HOME_TENANT);
    let anna = client("anna");
    let otto = client("otto");
    let files = BTreeMap::from([
        ("blueprint.yaml", BLUEPRINT.to_owned()),
        ("say.sh", logging_script("anna")),
    ]);
    upload(&anna, "spoken", &files).await.unwrap();
    let path = format!("/resources/deployments/{HOME_TENANT}/spoken/say.sh");
    otto.expect("PUT", &path, logging_script("otto").into())
        .await
        .unwrap_err();
    anna.expect("PUT", &path, logging_script("a file").into())
        .await
        .unwrap();
    let execution = install(&otto, "spoken", "spoken").await.unwrap();
    wait_for("an install", Duration::from_secs(60), || async {
        let path = format!("/api/v3.1/executions/{execution}");
        let current = call(&otto, "GET", &path, Value::Null).await.unwrap();
        (current["status"] == "terminated").then_some(())
    })
    .await;
    let events = format!("/api/v3.1/events?execution_id={execution}&message=said%25");
    let events = call(&otto, "GET", &events, Value::Null).await.unwrap();
    let override_request = json!({
        "deployment_id": "spoken", "workflow_id": "execute_operation", "parameters": {
            "operation": "cloudify.interfaces.lifecycle.create", "allow_kwargs_override": true,
            "operation_kwargs": {"script_path": "other.sh"},
        },
    });
    let rejected = call(&otto, "POST", "/api/v3.1/executions", override_request.clone()).await;
    assert!(rejected.unwrap_err().contains("execution_operation_inputs"));
    call(&anna, "POST", "/api/v3.1/executions", override_request)
        .await
        .unwrap();
    let messages: Vec<&Value> = events["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|event| &event["message"])
        .collect();
    assert_eq!(messages, [&json!("said by anna")]);
}
