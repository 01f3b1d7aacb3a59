//! The types and constraints of workflow parameters.

use conclave_chaos_tests::{TestCluster, call};
use serde_json::{Value, json};

use super::install_plant;

#[tokio::test(flavor = "multi_thread")]
async fn parameters_are_converted_to_their_declared_types_or_rejected() {
    let test = TestCluster::shared().await;
    let client = test.client(1);
    let cfy = install_plant(&test).await;
    // Workflow parameters are converted to their declared types, however the command line encodes them.
    let grow = |more: &[&str]| {
        let parameters = more.iter().flat_map(|parameter| ["-p", *parameter]);
        let start = ["executions", "start", "grow", "-d", "plant-1"].into_iter();
        cfy.run(&start.chain(parameters).collect::<Vec<_>>())
    };
    for (parameters, expected_error) in [
        (&["fast=yes"][..], "Parameter fast must be of type boolean"),
        (
            &["fast=true"],
            "must be provided with the following parameters to execute: height",
        ),
        (&["height=tall"], "Parameter height must be of type integer"),
        (&["height=10"], "Parameter height does not meet its constraints"),
        (&["height=3", "beds=path"], "Parameter beds"),
        (
            &["height=3", r#"size={"depth": 1}"#],
            "Parameter size is not a valid garden.Size",
        ),
        (
            &["height=3", r#"soil={"get_input": "colour"}"#, "width=1"],
            "declared: width",
        ),
        (
            &[r#"{"height": 3, "soil": {"get_input": "colour"}}"#],
            "unknown input 'colour'",
        ),
        (&[r#"{"height": 3, "soil": {"get_secret": "nowhere"}}"#], "'nowhere'"),
    ] {
        let (success, text) = grow(parameters);
        assert!(
            !success && text.contains(expected_error),
            "{parameters:?}: expected {expected_error:?}\n{text}"
        );
    }
    // The workflow cannot run because its plugin does not exist, but its parameters are stored.
    let valid_parameters = [
        "height=3",
        "ratio=1",
        "fast=True",
        "beds=plant",
        "tags={team: roses}",
        r#"size={"width": 2}"#,
    ];
    drop(grow(&valid_parameters));
    let result = call(&client, "GET", "/api/v3.1/executions?workflow_id=grow", Value::Null)
        .await
        .unwrap();
    assert_eq!(
        result["items"][0]["parameters"],
        json!({
            "height": 3, "ratio": 1.0, "fast": true, "beds": ["plant"], "tags": {"team": "roses"},
            "size": {"width": 2, "sunny": true}, "soil": "clay", "code": {"get_secret": "gate_code"},
        })
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn untyped_parameters_of_builtin_workflows_are_converted_or_rejected() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    api.deploy("d", "node_templates: {a: {type: cloudify.nodes.Root}}", &[])
        .await;
    for (workflow, name) in [
        ("start", "run_by_dependency_order"),
        ("start", "operation_parms"),
        ("install_new_agents", "install_agent_timeout"),
    ] {
        let start = json!({"deployment_id": "d", "workflow_id": workflow, "parameters": {name: "perhaps"}});
        api.assert_rejected("POST /executions", start, &["400", name]).await;
    }
    let execution = api
        .run("d", "validate_agents", json!({"install_methods": "remote"}))
        .await;
    assert_eq!(execution["parameters"]["install_methods"], json!(["remote"]));
}
