//! Secrets that deployments use.

use std::process::Command;

use conclave_chaos_tests::{Cfy, TestCluster};

use super::{SECRET_VALUE, install_plant, write_blueprint};

const MISSING_SECRETS: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
node_templates: {one: {type: cloudify.nodes.Root}}
outputs: {a: {value: {get_secret: nowhere}}, b: {value: {concat: [x, {get_secret: [neither, key]}]}}}
";

#[tokio::test(flavor = "multi_thread")]
async fn a_deployment_with_missing_secrets_is_not_created() {
    let test = TestCluster::standalone().await;
    let cfy = Cfy::admin(&test, "gardener", 1);
    cfy.assert_output(
        &[
            "blueprints",
            "upload",
            &write_blueprint(&test, "lost", MISSING_SECRETS),
            "-b",
            "lost",
        ],
        &["uploaded"],
    );
    let (success, rejected) = cfy.run(&["deployments", "create", "lost-1", "-b", "lost"]);
    assert!(!success && rejected.contains("nowhere, neither"), "{rejected}");
    cfy.assert_fails(&["deployments", "inputs", "lost-1"], "404");
}

/// This test has a node of its own, so that the search also covers the files of Raft and PostgreSQL.
#[tokio::test(flavor = "multi_thread")]
async fn a_used_secret_is_not_stored_in_plain_text() {
    let test = TestCluster::minimal(1).await;
    let cfy = install_plant(&test).await;
    // The workflow has no plugin and fails, but its parameters are stored.
    cfy.assert_fails(
        &["executions", "start", "grow", "-d", "plant-1", "-p", "height=3"],
        "workflow execution failed",
    );
    let operation_parameters = concat!(
        r#"{"operation": "cloudify.interfaces.lifecycle.create", "allow_kwargs_override": true, "#,
        r#""operation_kwargs": {"under": {"get_capability": ["plot-1", "soil", "kinds", 0]}, "#,
        r#""gate": {"get_secret": "gate_code"}}}"#,
    );
    let start = [
        "executions",
        "start",
        "execute_operation",
        "-d",
        "plant-1",
        "-p",
        operation_parameters,
    ];
    cfy.assert_output(&start, &["clay below clay, 15 letters", "execution succeeded"]);

    // The secret has been used in all these places, but is not stored in plain text in any file or table.
    let files = |text: &str| {
        let result = Command::new("grep")
            .args(["-rlaF", text])
            .arg(test.dir().join("cluster"))
            .output();
        String::from_utf8_lossy(&result.unwrap().stdout).into_owned()
    };
    assert_eq!(files(SECRET_VALUE), "");
    assert!(
        files("gate_code").contains("cluster"),
        "the search must cover the cluster's files"
    );
    let database = test.database(1);
    let tables = async |text: &str| {
        let tables = "SELECT table_name FROM information_schema.tables \
            WHERE table_schema = 'public' AND table_type = 'BASE TABLE'";
        let rows = "query_to_xml(format('SELECT t::text FROM %I t', table_name), true, false, '')::text";
        database
            .run(&format!("{tables} AND {rows} LIKE '%{text}%'"))
            .await
            .unwrap()
    };
    assert_eq!(tables(SECRET_VALUE).await, [""; 0]);
    assert!(tables("gate_code").await.contains(&"executions".to_owned()));
}
