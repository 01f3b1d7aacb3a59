//! Runs the `sh` blocks of the manual's page on pipelines in one shell, as they are written.

use std::process::Command;

use conclave_chaos_tests::{TestCluster, program, python_program};
use serde_json::json;

use super::every_route::{PASSWORD, member};
use super::manual_blueprints::{code_blocks, docs_dir};

/// The first block sets the variables that depend on the reader's cluster.
const SETTINGS: &str = "MANAGER=manager.example.org PORT=443\nAUTHOR=ada REVIEWER=ben\n";

#[tokio::test(flavor = "multi_thread")]
async fn the_pipeline_works_as_written() {
    let test = TestCluster::in_process(1).await;
    let api = test.api(1);
    member(&test, "default_tenant", "user").await;
    member(&test, "default_tenant", "manager").await;
    api.send("PUT /secrets/database_password", json!({"value": "a long password"}))
        .await;
    let home = test.dir().join("pipeline");
    std::fs::create_dir(&home).unwrap();
    std::os::unix::fs::symlink(docs_dir(), home.join("docs")).unwrap();
    std::fs::copy(test.cluster.ca_file(), home.join("ca.pem")).unwrap();

    let page = std::fs::read_to_string(docs_dir().join("applications/pipelines.md")).unwrap();
    let blocks = code_blocks(&page).into_iter().filter(|block| block.language == "sh");
    let script: String = blocks.map(|block| block.text).collect();
    assert!(script.contains(SETTINGS), "{script}");
    // `curl` would ask for the passwords.
    let settings = format!(
        "MANAGER={} PORT={} AUTHOR=default_tenant-user:{PASSWORD} REVIEWER=default_tenant-manager:{PASSWORD}\n",
        test.cluster.node(1).address,
        test.cluster.rest_port()
    );
    let directories = [program(), python_program("cloudify-7.0.5", "cfy")];
    let directories = directories.map(|program| program.parent().unwrap().display().to_string());
    let mut shell = Command::new("timeout");
    shell
        .args(["600", "bash", "-xc", &script.replace(SETTINGS, &settings)])
        .current_dir(&home)
        .env("HOME", &home)
        .env("PATH", format!("{}:/usr/bin:/bin", directories.join(":")));
    let output = tokio::task::block_in_place(|| shell.output()).unwrap();
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{printed}");

    for id in ["staging", "production"] {
        let capabilities = api.get(&format!("/deployments/{id}/capabilities")).await;
        assert_eq!(
            capabilities["capabilities"]["releases"],
            json!(["v3", "v3"]),
            "{printed}"
        );
    }
    let updates = api.column("/executions?deployment_id=production&workflow_id=update", "id");
    let approval = api.get(&format!("/executions/{}/approval", updates.await[0])).await;
    assert_eq!(approval["decided_by"], "default_tenant-manager");
}
