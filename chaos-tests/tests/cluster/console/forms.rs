//! From an archive to something that runs, with the keyboard alone: faults are shown before anything is stored.

use std::path::Path;

use conclave_chaos_tests::{TestCluster, call, package_dir};
use serde_json::Value;

use super::browser::Browser;

const TENANT: &str = "/console/tenants/default_tenant";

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
    std::fs::write(copy.join("blueprint.yaml"), change(text)).unwrap();
    let archive = folder.join(format!("{name}.tar.gz"));
    std::fs::write(&archive, conclave_archive::pack_tar_gz(&copy, name).unwrap()).unwrap();
    archive.to_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blueprint_is_mended_uploaded_and_installed_without_a_mouse() {
    let test = TestCluster::one().await;
    let (client, admin) = (test.client(1), test.cluster.admin());
    let folder = tempfile::tempdir().unwrap();
    let browser = Browser::start().await;
    let base = test.cluster.node(1).rest;
    let at = |page: &str| format!("{base}{TENANT}{page}");
    browser.go(&at("/upload")).await;
    browser.fill("#username", &admin.username).await;
    browser.enter("#password", &admin.password).await;
    browser.shows("h1", "Upload a blueprint").await;

    // Every fault in its lines, and nothing is stored.
    let wrong = packed(folder.path(), "wrong", |text| {
        text.replace("type: hello.nodes.Page\n", "type: hello.nodes.Pag\n")
            .replace("get_input: greeting", "get_input: greting")
    });
    browser.fill("#id", "greeter").await;
    browser.fill("#archive", &wrong).await;
    browser.press("#upload button").await;
    browser.shows("h1", "to mend").await;
    browser.shows(".source .at mark", "hello.nodes.Pag").await;
    browser.shows(".fault p", "hello.nodes.Page").await;
    browser.photograph("faults").await;
    let stored = call(&client, "GET", "/api/v3.1/blueprints", Value::Null).await.unwrap();
    assert_eq!(stored["items"], Value::Array(Vec::new()));

    // An input that needs an answer, and one with a rule.
    let right = packed(folder.path(), "right", |text| {
        let more =
            "inputs:\n  port:\n    type: integer\n    display_label: Port\n    constraints: [{in_range: [1, 65535]}]\n";
        text.replace("inputs:\n  greeting:", &format!("{more}  greeting:"))
    });
    browser.fill("#folder", right.trim_end_matches(".tar.gz")).await;
    browser.press("#upload button").await;
    browser.shows("h1", "greeter").await;
    browser.shows(".plan", "folder").await;
    browser.press("a.main").await;
    browser.shows("h1", "Create a deployment").await;
    browser.enter("[id='input.port']", "70000").await;
    browser.shows(".field .ill", "1 to 65535").await;
    browser.photograph("deploy").await;
    let port = browser
        .client
        .find(fantoccini::Locator::Id("input.port"))
        .await
        .unwrap();
    port.clear().await.unwrap();
    browser.enter("[id='input.port']", "8080").await;
    browser.shows(".say", "Done").await;
    browser.shows("#log", "workflow execution succeeded").await;

    // What runs is seen in the picture; a workflow asks for what it needs.
    browser.fill("body", "gd").await;
    browser.shows("h1", "One deployment").await;
    browser.fill("body", "j").await;
    browser.press(":focus").await;
    browser.shows(".legend", "2 run").await;
    browser.shows(".plan", "page").await;
    browser
        .go(&at("/deployments/greeter/run?workflow=execute_operation"))
        .await;
    browser
        .enter("[id='input.operation']", "cloudify.interfaces.lifecycle.start")
        .await;
    browser.shows(".say", "Done").await;

    // A secret is made, hidden, shown when it is asked for, and deleted.
    browser.go(&at("/secrets?new=New%20secret&key=pass")).await;
    browser.fill("[id='input.value']", "<b>swordfish</b>").await;
    browser.press(".form button.main").await;
    browser.shows("td strong", "pass").await;
    assert!(!browser.client.source().await.unwrap().contains("swordfish"));
    browser.press("button[value=Show]").await;
    browser.shows(".revealed", "<b>swordfish</b>").await;
    browser.press(".acts > .danger").await;
    browser.press("button[value=Delete]").await;
    browser.shows("h1", "No secrets").await;

    // Control and K lead anywhere.
    browser.fill("body", "\u{e009}k").await;
    browser.enter("#wanted", "snap").await;
    browser.shows("h1", "No snapshots").await;
    browser.press(".head .button").await;
    browser.shows("#new", "New snapshot").await;
    browser.enter("[id='input.id']", "monday").await;
    browser.shows("tbody", "Download").await;
    let start = "return (await (await fetch(document.querySelector(given).href)).text()).slice(0, 2);";
    assert_eq!(browser.ask(start, vec!["td a".into()]).await, "PK");
    assert_eq!(browser.complaints().await, Vec::<String>::new());
}
