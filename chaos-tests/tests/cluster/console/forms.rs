//! From an archive to something that runs, with the keyboard alone: faults are shown before anything is stored.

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
    interfaces: {cloudify.interfaces.lifecycle: {start: {implementation: open.sh, executor: central_deployment_agent, max_retries: 0}}}
";

/// The example, packed after a change of its main file.
fn packed(folder: &Path, name: &str, change: impl Fn(String) -> String) -> String {
    let example = package_dir().join("../docs/examples/hello-world");
    let copy = folder.join(name);
    std::fs::create_dir_all(copy.join("scripts")).unwrap();
    for script in std::fs::read_dir(example.join("scripts")).unwrap() {
        let script = script.unwrap();
        std::fs::copy(script.path(), copy.join("scripts").join(script.file_name())).unwrap();
    }
    let text = std::fs::read_to_string(example.join("blueprint.yaml")).unwrap();
    // Concurrent tests must not share the example's default directory.
    let text = text.replace("/tmp/conclave-hello-world", folder.join("page").to_str().unwrap());
    std::fs::write(copy.join("blueprint.yaml"), change(text)).unwrap();
    let archive = folder.join(format!("{name}.tar.gz"));
    std::fs::write(&archive, conclave_archive::pack_tar_gz(&copy, name).unwrap()).unwrap();
    archive.to_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blueprint_is_mended_uploaded_and_installed_without_a_mouse() {
    let test = TestCluster::in_process(1).await;
    let (client, admin) = (test.client(1), test.cluster.admin());
    let browser = Browser::start();
    let base = test.cluster.node(1).rest;
    let at = |page: &str| format!("{base}{TENANT}{page}");
    browser.go(&at("/upload"));
    browser.fill("#username", &admin.username);
    browser.enter("#password", &admin.password);
    browser.shows("h1", "Upload a blueprint");

    // Every fault in its lines, and nothing is stored.
    let wrong = packed(test.dir(), "wrong", |text| {
        text.replace("type: hello.nodes.Page\n", "type: hello.nodes.Pag\n")
            .replace("get_input: greeting", "get_input: greting")
    });
    browser.fill("#id", "greeter");
    browser.choose("#archive", &wrong);
    browser.press("#upload button");
    browser.shows("h1", "to mend");
    browser.shows(".source .at mark", "hello.nodes.Pag");
    browser.shows(".fault p", "hello.nodes.Page");
    browser.photograph("faults");
    let stored = call(&client, "GET", "/api/v3.1/blueprints", Value::Null).await.unwrap();
    assert_eq!(stored["items"], Value::Array(Vec::new()));

    // An input that needs an answer, and one with a rule.
    let right = packed(test.dir(), "right", |text| {
        let more =
            "inputs:\n  port:\n    type: integer\n    display_label: Port\n    constraints: [{in_range: [1, 65535]}]\n";
        text.replace("inputs:\n  greeting:", &format!("{more}  greeting:"))
    });
    browser.choose("#folder", right.trim_end_matches(".tar.gz"));
    browser.press("#upload button");
    browser.shows("h1", "greeter");
    browser.shows(".plan", "folder");
    browser.press("a.main");
    browser.shows("h1", "Create a deployment");
    browser.enter("[id='input.port']", "70000");
    browser.shows(".field .ill", "1 to 65535");
    browser.photograph("deploy");
    browser.enter("[id='input.port']", "8080");
    browser.shows(".say", "Done");
    browser.shows("#log", "workflow execution succeeded");

    // What runs is seen in the picture; a workflow asks for what it needs.
    browser.keys("g d");
    browser.shows("h1", "One deployment");
    browser.keys("j Enter");
    browser.shows(".legend", "2 run");
    browser.shows(".plan", "page");
    browser.go(&at("/deployments/greeter/run?workflow=execute_operation"));
    browser.enter("[id='input.operation']", "cloudify.interfaces.lifecycle.start");
    browser.shows(".say", "Done");

    browser.go(&at("/deployments/greeter"));
    browser.press(".head a:text('Update')");
    browser.enter("[id='input.blueprint_id']", "greeter");
    browser.shows("tbody", "Successful");

    // A failure is found from the first page, mended and resumed.
    let files = [
        ("blueprint.yaml", GATE.to_owned()),
        (
            "open.sh",
            "#!/bin/sh\n[ -e key ] && exit\ntouch key; echo the gate is locked; exit 1".into(),
        ),
    ];
    upload(&client, "gate", &files.into()).await.unwrap();
    install(&client, "gate", "gate").await.unwrap();
    browser.go(&at(""));
    browser.press(".needs a[href*='/executions/']");
    browser.shows(".say", ": exit code 1, stdout: the gate is locked");
    browser.photograph("execution");
    browser.press("button[value=resume]");
    browser.shows(".say", "Done");

    browser.go(&at("/events?until=2020-01-01T00:00"));
    browser.shows("#log", "There is no such line");
    browser.enter("[name=until]", "2099-01-01T00:00");
    browser.shows("#log", "the gate is locked");
    assert_eq!(browser.barriers(), Vec::<String>::new());
    browser.photograph_into("CONCLAVE_ALL_PICTURES", "until");

    // A secret is made, hidden, shown when it is asked for, and deleted.
    browser.go(&at("/secrets?new=New%20secret&key=pass"));
    browser.fill("[id='input.value']", "<b>swordfish</b>");
    browser.press(".form button.main");
    browser.shows("td strong", "pass");
    assert_eq!(
        browser.run("return (await page.content()).includes(a)", &["swordfish"]),
        false
    );
    browser.press("button[value=Show]");
    browser.shows(".revealed", "<b>swordfish</b>");
    browser.press(".acts > .danger");
    browser.press(".sure summary");
    browser.shows(".sure code", "cfy secrets delete pass");
    browser.fill(".sure input[pattern]", "pas");
    assert_eq!(
        browser.run("return page.locator(a).count()", &["main .sure:invalid"]),
        1
    );
    browser.keys("s Enter");
    browser.shows("h1", "No secrets");
    buttons_move_with_their_rows(&browser, &test).await;

    // Control and K lead anywhere.
    browser.keys("Control+k");
    browser.enter("#wanted", "snap");
    browser.shows("h1", "No snapshots");
    browser.press(".head .button");
    browser.shows("#new", "New snapshot");
    browser.enter("[id='input.id']", "monday");
    browser.shows("tbody", "Download");
    let start = "return (await (await fetch(document.querySelector(given).href)).text()).slice(0, 2);";
    assert_eq!(browser.ask(start, "td a"), "PK");

    one_workflow_runs_on_many(&browser, &at("/deployments"));
    call(&client, "POST", "/api/v3.1/tenants/fresh", Value::Null)
        .await
        .unwrap();
    browser.go(&format!("{base}/console/tenants/fresh"));
    assert_eq!(browser.barriers(), Vec::<String>::new());
    browser.photograph_into("CONCLAVE_ALL_PICTURES", "first");
    browser.press("button:text('Install the example')");
    browser.shows(".say", "Done");

    // The snapshot is of before all that.
    browser.go(&at("/snapshots"));
    browser.press(".acts > button:text('Restore')");
    browser.photograph_into("CONCLAVE_ALL_PICTURES", "restore");
    browser.enter(":popover-open input[pattern]", "monday");
    wait_for("the restore", Duration::from_secs(60), || async {
        let tenants = call(&client, "GET", "/api/v3.1/tenants", Value::Null).await.ok()?;
        (tenants["items"].as_array()?.len() == 1).then_some(())
    })
    .await;
    browser.shows("h1", "One snapshot");
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

fn one_workflow_runs_on_many(browser: &Browser, list: &str) {
    browser.go(list);
    browser.press(".head .button");
    browser.shows("h1", "on two deployments");
    browser.run("await page.selectOption(a, b)", &["#workflow", "uninstall"]);
    assert_eq!(browser.barriers(), Vec::<String>::new());
    browser.photograph_into("CONCLAVE_ALL_PICTURES", "bulk");
    browser.enter("#many", "2");
    browser.shows("h1", "Two executions begun together");
    for name in ["gate", "greeter"] {
        browser.shows(&format!("tr:has-text('{name}')"), "Done");
    }
}

/// Somebody else's change moves the rows of a list: what is pressed is done to the row that it is in now.
async fn buttons_move_with_their_rows(browser: &Browser, test: &TestCluster) {
    for key in ["older", "newer"] {
        let path = format!("/api/v3.1/secrets/{key}");
        call(&test.client(1), "PUT", &path, json!({"value": key}))
            .await
            .unwrap();
        browser.shows("tbody tr:first-child strong", key);
    }
    browser.press("tbody tr:first-child button[value=Show]");
    browser.shows(".revealed", "newer");
    browser.press("tbody tr:first-child .acts > .danger");
    browser.enter(".sure:popover-open input[pattern]", "newer");
    browser.shows("tbody tr:only-child strong", "older");
}
