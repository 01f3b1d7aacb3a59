//! Slips in blueprints, as validation and uploads report them.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use conclave_chaos_tests::{Cfy, TestCluster, blueprint, program};
use serde_json::{Value, json};

const SLIPS: &str = "inputs: {version: {type: string, default: 1.5}}
node_templates:
  db:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interface.lifecycle: {start: go.sh}
      cloudify.interfaces.lifecycle:
        creat: {implementation: go.sh, inputs: {version: {get_input:version}}}
      orders.maintenance: {flush: go.sh}
";

/// Returns the path of the main file.
fn write_blueprint(dir: &Path, body: &str) -> PathBuf {
    std::fs::write(dir.join("go.sh"), "#!/bin/sh\nctx logger info 'the script ran'\n").unwrap();
    let main = dir.join("blueprint.yaml");
    std::fs::write(&main, blueprint(body)).unwrap();
    main
}

/// Returns the exit status and the output of `conclave blueprint validate --json`.
fn validate(dir: &Path, options: &[&str]) -> (i32, Value) {
    let mut command = Command::new(program());
    command.args(["blueprint", "validate", "blueprint.yaml", "--json"]);
    let output = command.args(options).current_dir(dir).output().unwrap();
    let report = serde_json::from_slice(&output.stdout).unwrap();
    (output.status.code().unwrap(), report)
}

#[tokio::test(flavor = "multi_thread")]
async fn validation_and_an_upload_report_the_same_slips() {
    let dir = tempfile::tempdir().unwrap();
    write_blueprint(dir.path(), SLIPS);
    let (status, report) = validate(dir.path(), &[]);
    assert_eq!((status, &report["valid"]), (0, &json!(true)), "{report}");
    assert_eq!(validate(dir.path(), &["--fail-on-warnings"]).0, 1);
    let findings = report["findings"].as_array().unwrap();
    let lines: Vec<&Value> = findings.iter().map(|finding| &finding["line"]).collect();
    assert_eq!(json!(lines), json!([3, 8, 10, 10]), "{report}");

    let test = TestCluster::shared().await;
    let api = test.api(1);
    let uploaded = api.upload("slips", SLIPS, &[("go.sh", "")]).await;
    let log = api.log(&uploaded["upload_execution"]).await;
    for finding in findings {
        assert_eq!(finding["severity"], "warning");
        let (line, column) = (&finding["line"], &finding["column"]);
        let message = finding["message"].as_str().unwrap();
        assert!(
            log.contains(&format!("blueprint.yaml:{line}:{column}: {message}")),
            "{log}"
        );
    }

    let changing = SLIPS.replace("1.5", "1.10");
    write_blueprint(dir.path(), &changing);
    let (status, report) = validate(dir.path(), &[]);
    assert_eq!((status, &report["valid"]), (1, &json!(false)), "{report}");
    let error = api
        .try_upload("changing", &changing, &[("go.sh", "")])
        .await
        .unwrap_err();
    assert!(error.contains("YAML reads 1.10 as the number 1.1"), "{error}");
}

#[test]
fn validation_checks_a_plugins_types_only_if_it_gets_the_yaml_file() {
    const PLUGIN: &str = "
plugins: {cloud: {executor: central_deployment_agent, package_name: cloud-plugin, package_version: '2.1'}}
node_types: {cloud.Server: {derived_from: cloudify.nodes.Root, properties: {size: {default: small}}}}
";
    let dir = tempfile::tempdir().unwrap();
    let body = "imports: [cloudify/types/types.yaml, 'plugin:cloud-plugin?version=>=2']\n\
                node_templates: {web: {type: cloud.Server, properties: {sise: large}}}\n";
    write_blueprint(dir.path(), body);
    let (status, report) = validate(dir.path(), &["--fail-on-warnings"]);
    assert_eq!(status, 0, "{report}");
    assert_eq!(report["unchecked_plugins"], json!(["cloud-plugin?version=>=2"]));

    std::fs::write(dir.path().join("plugin.yaml"), PLUGIN).unwrap();
    let (status, report) = validate(dir.path(), &["--resolve", "plugin.yaml"]);
    assert_eq!((status, &report["unchecked_plugins"]), (1, &json!([])), "{report}");
    assert_eq!(report["findings"][0]["suggestion"], "size", "{report}");
}

const LINKED_SCRIPTS: &str = "node_templates:
  app:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle: {create: soft.sh, configure: hard.sh, start: scripts/go.sh}
";

#[tokio::test(flavor = "multi_thread")]
async fn operations_run_the_scripts_that_an_archive_links_to() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("app");
    std::fs::create_dir_all(root.join("lib")).unwrap();
    write_blueprint(&root, LINKED_SCRIPTS);
    symlink("go.sh", root.join("soft.sh")).unwrap();
    std::fs::hard_link(root.join("go.sh"), root.join("hard.sh")).unwrap();
    symlink("../go.sh", root.join("lib/go.sh")).unwrap();
    symlink("lib", root.join("scripts")).unwrap();
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let upload = async |id: &str| {
        // Sorting makes `hard.sh` the link, and `go.sh` the file.
        let mut tar = Command::new("tar");
        tar.args(["--sort=name", "-cz", "app"]).current_dir(dir.path());
        let archive = tar.output().unwrap().stdout;
        let path = format!("/api/v3.1/blueprints/{id}");
        api.0.expect("PUT", &path, archive.into()).await
    };

    upload("linked").await.unwrap();
    api.send("PUT /deployments/linked", json!({"blueprint_id": "linked"}))
        .await;
    let log = api.log(&api.run("linked", "install", json!({})).await).await;
    assert_eq!(log.matches("the script ran").count(), 3, "{log}");

    symlink("..", root.join("lib/up")).unwrap();
    let error = upload("looping").await.unwrap_err().to_string();
    assert!(
        error.contains("app/lib/up") && error.contains("forms a loop"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn cfy_prints_the_warnings_of_an_upload() {
    let test = TestCluster::standalone().await;
    let dir = tempfile::tempdir().unwrap();
    let main = write_blueprint(dir.path(), SLIPS);
    let upload = ["blueprints", "upload", main.to_str().unwrap(), "-b", "slips"];
    let expected = ["WARNING", "'creat' is not an operation", "Blueprint uploaded"];
    Cfy::admin(&test, "user", 1).assert_output(&upload, &expected);
}

const STRING_INPUTS: &str = "
data_types:
  Release: {properties: {tag: {type: string}}}
inputs:
  version: {type: string, default: 1.5}
  zones: {type: list, item_type: string, default: []}
  release: {type: Release, default: {tag: v1}}
  ratio: {type: float, default: 0.5}
workflows:
  ship: {mapping: ship.py, parameters: {release: {type: Release, default: {tag: 1.5}}}}
node_templates: {app: {type: cloudify.nodes.Root}}
";

#[tokio::test(flavor = "multi_thread")]
async fn a_request_cannot_give_a_decimal_to_a_string() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("app", STRING_INPUTS, &[("ship.py", "")]).await;
    let update = "POST /deployment-updates/app/update/initiate";
    for (inputs, place) in [
        (json!({"version": 1.1}), "inputs.version is a string"),
        (json!({"zones": ["a", 1.1]}), "inputs.zones[1] is a string"),
        (json!({"release": {"tag": 1.1}}), "inputs.release.tag is a string"),
    ] {
        let body = json!({"blueprint_id": "app", "inputs": inputs});
        api.assert_rejected("PUT /deployments/other", body.clone(), &["400", place])
            .await;
        api.assert_rejected(update, body, &["400", place]).await;
    }
    let parameters = json!({"release": {"tag": 1.1}});
    let start = json!({"deployment_id": "app", "workflow_id": "ship", "parameters": parameters});
    api.assert_rejected("POST /executions", start, &["release.tag is a string"])
        .await;

    // Defaults and stored values remain valid.
    api.run("app", "ship", json!({})).await;
    let inputs = json!({"zones": ["1.10", 2], "ratio": 1.1});
    let started = api.send(update, json!({"inputs": inputs})).await;
    api.succeed(&started["execution_id"]).await;
    let stored = api.get("/deployments/app").await["inputs"].take();
    assert_eq!((&stored["version"], &stored["zones"]), (&json!(1.5), &inputs["zones"]));
}
