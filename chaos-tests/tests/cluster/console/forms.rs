//! Uploads, installs and manages a blueprint using only the keyboard. Validation errors appear before anything is
//! stored.

use std::path::Path;
use std::time::Duration;

use conclave_chaos_tests::{TestCluster, call, install, package_dir, upload, wait_for};
use serde_json::{Value, json};

use super::browser::Browser;

const TENANT: &str = "/console/tenants/default_tenant";

const GATE: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
node_templates:
  gate:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        start: {implementation: open.sh, executor: central_deployment_agent, max_retries: 0}
";

/// Packs a copy of the example blueprint after applying `change` to its main file. Returns the archive's path.
fn pack_example(dir: &Path, name: &str, change: impl Fn(String) -> String) -> String {
    let example = package_dir().join("../docs/examples/hello-world");
    let copy = dir.join(name);
    std::fs::create_dir_all(copy.join("scripts")).unwrap();
    for script in std::fs::read_dir(example.join("scripts")).unwrap() {
        let script = script.unwrap();
        std::fs::copy(script.path(), copy.join("scripts").join(script.file_name())).unwrap();
    }
    let text = std::fs::read_to_string(example.join("blueprint.yaml")).unwrap();
    // Concurrent tests must not share the example's default directory.
    let text = text.replace("/tmp/conclave-hello-world", dir.join("page").to_str().unwrap());
    std::fs::write(copy.join("blueprint.yaml"), change(text)).unwrap();
    let archive = dir.join(format!("{name}.tar.gz"));
    std::fs::write(&archive, conclave_archive::pack_tar_gz(&copy, name).unwrap()).unwrap();
    archive.to_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn blueprint_is_validated_uploaded_and_installed_by_keyboard() {
    let test = TestCluster::in_process(1).await;
    let client = test.client(1);
    let admin = test.cluster.admin();
    let browser = Browser::start();
    let base = test.cluster.node(1).rest;
    let url = |page: &str| format!("{base}{TENANT}{page}");
    browser.goto(&url("/upload"));
    browser.fill("#username", &admin.username);
    browser.fill_and_submit("#password", admin.password.expose());
    browser.wait_for_text("h1", "Upload blueprint");

    // Each validation error is shown in its source line, and nothing is stored.
    let invalid = pack_example(test.dir(), "wrong", |text| {
        text.replace("type: hello.nodes.Page\n", "type: hello.nodes.Pag\n")
            .replace("get_input: greeting", "get_input: greting")
    });
    browser.fill("#id", "greeter");
    browser.choose_file("#archive", &invalid);
    browser.press("#upload .main");
    browser.wait_for_text(".head", "Validation failed");
    browser.wait_for_text(".source .at mark", "hello.nodes.Pag");
    browser.wait_for_text(".fault p", "hello.nodes.Page");
    browser.screenshot("faults");
    let stored = call(&client, "GET", "/api/v3.1/blueprints", Value::Null).await.unwrap();
    assert_eq!(stored["items"], Value::Array(Vec::new()));

    // This version adds a required input with a range constraint.
    let valid = pack_example(test.dir(), "right", |text| {
        let more =
            "inputs:\n  port:\n    type: integer\n    display_label: Port\n    constraints: [{in_range: [1, 65535]}]\n";
        text.replace("inputs:\n  greeting:", &format!("{more}  greeting:"))
    });
    browser.choose_file("#folder", valid.trim_end_matches(".tar.gz"));
    browser.press("#upload .commands summary");
    browser.wait_for_text("#commands", "cfy blueprints upload right/blueprint.yaml -b greeter");
    browser.press("#upload .main");
    browser.wait_for_text("h1", "greeter");
    browser.wait_for_text(".plan", "folder");
    browser.press("a.main");
    browser.wait_for_text("h1", "Create deployment");
    browser.fill_and_submit("[id='input.port']", "70000");
    browser.wait_for_text(".field .ill", "1 to 65535");
    browser.screenshot("deploy");
    browser.fill_and_submit("[id='input.port']", "8080");
    browser.wait_for_text(".say", "Succeeded");
    browser.wait_for_text("#log", "workflow execution succeeded");

    // The topology shows the started instances, and the workflow form prompts for required parameters.
    browser.keys("g d");
    browser.wait_for_text(".head", "1 deployment");
    browser.keys("j Enter");
    browser.wait_for_text(".legend", "2 started");
    browser.wait_for_text(".plan", "page");
    browser.goto(&url("/deployments/greeter/run?workflow=execute_operation"));
    browser.fill_and_submit("[id='input.operation']", "cloudify.interfaces.lifecycle.start");
    browser.wait_for_text(".say", "Succeeded");

    // The overview links to a failed execution, which succeeds when it is resumed.
    let files = [
        ("blueprint.yaml", GATE.to_owned()),
        (
            "open.sh",
            "#!/bin/sh\n[ -e key ] && exit\ntouch key; echo the gate is locked; exit 1".into(),
        ),
    ];
    upload(&client, "gate", &files.into()).await.unwrap();
    install(&client, "gate", "gate").await.unwrap();
    browser.goto(&url(""));
    browser.press(".needs a[href*='/executions/']");
    browser.wait_for_text(".say", ": the gate is locked (exit code 1)");
    browser.press("button[value=resume]");
    browser.wait_for_text(".say", "Succeeded");

    browser.goto(&url("/events?until=2020-01-01T00:00"));
    browser.wait_for_text("#log", "No matching log entries");
    browser.fill_and_submit("[name=until]", "2099-01-01T00:00");
    browser.wait_for_text("#log", "the gate is locked");
    assert_eq!(browser.accessibility_violations(), Vec::<String>::new());
    browser.screenshot_into("CONCLAVE_ALL_PICTURES", "until");

    // A secret is created, stays hidden until the user reveals it, and is deleted.
    browser.goto(&url("/secrets?new=New%20secret&key=pass"));
    browser.fill("[id='input.value']", "<b>swordfish</b>");
    browser.press(".form button.main");
    browser.wait_for_text("td strong", "pass");
    assert_eq!(
        browser.run("return (await page.content()).includes(a)", &["swordfish"]),
        false
    );
    browser.press("button[value=Show]");
    browser.wait_for_text(".revealed", "<b>swordfish</b>");
    browser.press(".acts > .danger");
    browser.press(".sure summary");
    browser.wait_for_text(".sure code", "cfy secrets delete pass");
    browser.fill(".sure input[pattern]", "pas");
    assert_eq!(
        browser.run("return page.locator(a).count()", &["main .sure:invalid"]),
        1
    );
    browser.keys("s Enter");
    browser.wait_for_text(".head", "No secrets");
    check_buttons_follow_their_rows(&browser, &test).await;

    // Ctrl+K navigates to any page.
    browser.keys("Control+k");
    browser.fill("#wanted", "snap");
    browser.wait_for_text("#suggestions", "Snapshots");
    browser.press("#wanted");
    browser.wait_for_text(".head", "No snapshots");
    browser.press(".head .button");
    browser.wait_for_text("#new", "New snapshot");
    browser.fill_and_submit("[id='input.id']", "monday");
    browser.wait_for_text("tbody", "Download");
    let start = "return (await (await fetch(document.querySelector(given).href)).text()).slice(0, 2);";
    assert_eq!(browser.evaluate(start, "td a"), "PK");

    check_bulk_workflow(&browser, &url("/deployments"));
    call(&client, "POST", "/api/v3.1/tenants/fresh", Value::Null)
        .await
        .unwrap();
    browser.goto(&format!("{base}/console/tenants/fresh"));
    assert_eq!(browser.accessibility_violations(), Vec::<String>::new());
    browser.screenshot_into("CONCLAVE_ALL_PICTURES", "first");
    browser.press("button:text('Install example')");
    browser.wait_for_text(".say", "Succeeded");

    // The snapshot predates the new tenant, so restoring it removes the tenant.
    browser.goto(&url("/snapshots"));
    browser.press(".acts > button:text('Restore')");
    browser.screenshot_into("CONCLAVE_ALL_PICTURES", "restore");
    browser.fill_and_submit(":popover-open input[pattern]", "monday");
    wait_for("the restore", Duration::from_secs(60), || async {
        let tenants = call(&client, "GET", "/api/v3.1/tenants", Value::Null).await.ok()?;
        (tenants["items"].as_array()?.len() == 1).then_some(())
    })
    .await;
    browser.wait_for_text("h1", "restore_snapshot");
    browser.wait_for_text(".say", "Succeeded");
    assert_eq!(browser.page_errors(), Vec::<String>::new());
}

fn check_bulk_workflow(browser: &Browser, list: &str) {
    browser.goto(list);
    browser.press(".pick a");
    browser.wait_for_text("h1", "on 2 deployments");
    browser.run("await page.selectOption(a, b)", &["#workflow", "uninstall"]);
    browser.wait_for_text("#loss", "This deletes 3 instances of 2 deployments, with their data");
    assert_eq!(browser.accessibility_violations(), Vec::<String>::new());
    browser.screenshot_into("CONCLAVE_ALL_PICTURES", "bulk");
    browser.fill_and_submit("[name=confirmation]", "2");
    browser.wait_for_text(".head", "2 executions in this group");
    for name in ["gate", "greeter"] {
        browser.wait_for_text(&format!("tr:has-text('{name}')"), "Succeeded");
    }
}

/// Checks that a button acts on its current row after a live update has moved the rows of a list.
async fn check_buttons_follow_their_rows(browser: &Browser, test: &TestCluster) {
    for key in ["older", "newer"] {
        let path = format!("/api/v3.1/secrets/{key}");
        call(&test.client(1), "PUT", &path, json!({"value": key}))
            .await
            .unwrap();
        browser.wait_for_text("tbody tr:first-child strong", key);
    }
    browser.press("tbody tr:first-child button[value=Show]");
    browser.wait_for_text(".revealed", "newer");
    browser.press("tbody tr:first-child .acts > .danger");
    browser.fill_and_submit(".sure:popover-open input[pattern]", "newer");
    browser.wait_for_text("tbody tr:only-child strong", "older");
}
