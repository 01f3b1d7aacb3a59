//! What runs is what the blueprint says: whoever may put files beside a deployment doesn't choose its code by that.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_chaos_tests::{call, install, upload, wait_for};
use serde_json::{Value, json};

use super::people::{HOME, Person};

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

fn saying(word: &str) -> String {
    format!("#!/bin/bash -e\nctx logger info 'said by {word}'\n")
}

pub async fn are_the_blueprints(people: &[Person]) {
    let client = |name: &str| people.iter().find(|person| person.name == name).unwrap().client(HOME);
    let (anna, otto) = (client("anna"), client("otto"));
    let files = BTreeMap::from([("blueprint.yaml", BLUEPRINT.to_owned()), ("say.sh", saying("anna"))]);
    upload(&anna, "spoken", &files).await.unwrap();
    let path = format!("/resources/deployments/{HOME}/spoken/say.sh");
    otto.expect("PUT", &path, saying("otto").into()).await.unwrap();
    let execution = install(&otto, "spoken", "spoken").await.unwrap();
    wait_for("an install", Duration::from_secs(60), || async {
        let path = format!("/api/v3.1/executions/{execution}");
        let now = call(&otto, "GET", &path, Value::Null).await.unwrap();
        (now["status"] == "terminated").then_some(())
    })
    .await;
    let events = format!("/api/v3.1/events?execution_id={execution}&message=said%25");
    let events = call(&otto, "GET", &events, Value::Null).await.unwrap();
    let given = json!({
        "deployment_id": "spoken", "workflow_id": "execute_operation", "parameters": {
            "operation": "cloudify.interfaces.lifecycle.create", "allow_kwargs_override": true,
            "operation_kwargs": {"script_path": "other.sh"},
        },
    });
    let refused = call(&otto, "POST", "/api/v3.1/executions", given.clone()).await;
    assert!(refused.unwrap_err().contains("execution_operation_inputs"));
    call(&anna, "POST", "/api/v3.1/executions", given).await.unwrap();
    let said: Vec<&Value> = events["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|event| &event["message"])
        .collect();
    assert_eq!(said, [&json!("said by anna")]);
}
