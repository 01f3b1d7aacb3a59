//! Pages show values and results as they are, and refuse what they would have to change.

use conclave_chaos_tests::wait_for;
use serde_json::json;

use super::estate::Estate;
use super::working_day::look;

const APP: &str = r##"
inputs:
  ratio: {type: float}
  code: {type: string, constraints: [{pattern: "[a-z]+", error_message: Use small letters.}]}
node_templates:
  app:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create:
          implementation: "#!/bin/sh\nprintf 'the \\033[31mred\\033[0m word\\n'"
          executor: central_deployment_agent
        start: {implementation: "#!/bin/sh\nfalse", executor: central_deployment_agent, max_retries: 0}
"##;

#[tokio::test(flavor = "multi_thread")]
async fn entries_survive_the_yaml_view_and_results_are_shown_as_they_are() {
    let estate = Estate::start().await;
    let api = &estate.api;
    api.upload("app", APP, &[]).await;
    let browser = estate.open("/blueprints/app/deploy");
    for (name, text) in [
        ("id", "mine"),
        ("labels", "env=test"),
        ("input.ratio", ".5"),
        ("input.code", "NO"),
    ] {
        browser.enter(name, text);
    }
    browser.click("[data-then]");
    browser.wait_for_text(".field .ill", "Use small letters.");
    browser.enter("input.code", "no");
    browser.click("[data-then]");
    browser.wait_for_text("#yaml", "code: \"no\"");
    browser.fill("#yaml", "code: no\nratio: 0.5");
    browser.click("[data-then]");
    browser.wait_for_text(".alert", "Line 1: no would be stored as false");
    browser.fill("#yaml", "code: 'no'\nratio: 0.5");
    browser.click("[data-then]");
    browser.wait_for_text("[data-then]", "Edit as YAML");
    browser.click("[value=install]");
    browser.wait_for_text("#operations", "1 of 2 operations succeeded, 1 failed");
    let stored = api.get("/deployments/mine").await;
    assert_eq!(
        (&stored["inputs"], &stored["labels"][0]["value"]),
        (&json!({"ratio": 0.5, "code": "no"}), &json!("test"))
    );
    let instance = api.column("/node-instances", "id").await.remove(0);
    for (term, found) in [
        ("the red word ", "the red word"),
        (&instance, "Task started"),
        ("Starting 'install'", "Starting"),
    ] {
        estate.open("/events").fill_and_submit("#log [name=search]", term);
        browser.run("await page.waitForURL(/search=/)", &[]);
        browser.wait_for_text("#log li", found);
    }

    api.send("PUT /secrets/key", json!({"value": "two  spaces\n  and a line"}))
        .await;
    estate.open("/secrets").click("[value=Show]");
    assert_eq!(
        browser.run("return page.innerText(a)", &[".revealed"]),
        "two  spaces\n  and a line"
    );
    look(&estate, "revealed");
    api.send(
        "PUT /secrets/map",
        json!({"value": {"a": 0}, "schema": {"type": "object"}}),
    )
    .await;
    estate
        .open("/secrets?new=Change%20value&of=key%3Dmap")
        .enter("input.value", "{a: 1");
    browser.click(".form .main");
    browser.wait_for_text(".field .ill", "Line 1");
    look(&estate, "change-secret");

    api.send("PUT /users", json!({"username": "new", "password": "long-enough"}))
        .await;
    estate.open("/users");
    look(&estate, "users");
    browser.log_in(&estate.test.cluster.node(1).rest, "new", "long-enough");
    browser.wait_for_text("main", "Ask an administrator");
}

#[tokio::test(flavor = "multi_thread")]
async fn runs_and_restores_can_be_found_with_their_results() {
    let estate = Estate::start().await;
    let api = &estate.api;
    estate.install("eu", json!({})).await;
    let once = |since: &str| json!({"workflow_id": "check_status", "since": since, "count": 1});
    let path = "PUT /execution-schedules/once?deployment_id=eu";
    api.assert_rejected(path, once("2020-01-01 00:00"), &["would never run"])
        .await;
    let soon = conclave_runtime::clock::now() + std::time::Duration::from_secs(5);
    api.send(path, once(&format!("{soon:.0}"))).await;
    let scheduled = wait_for("the occurrence", std::time::Duration::from_secs(60), || async {
        api.list("/executions?workflow_id=check_status").await.pop()
    });
    let scheduled = scheduled.await;
    let browser = estate.open(&format!("/executions/{}", scheduled["id"].as_str().unwrap()));
    browser.click("#details a:text('once')");
    browser.wait_for_text("tbody tr:has-text('Once')", "Succeeded");
    look(&estate, "schedules");
    browser.click("a:text('Edit')");
    browser.wait_for_text("#new", "Edit: once");
    look(&estate, "edit-schedule");

    let group = api
        .send(
            "POST /execution-groups",
            json!({"workflow_id": "start", "deployment_ids": ["eu"]}),
        )
        .await;
    api.succeed(&group["execution_ids"][0]).await;
    estate.open("/executions").click("a.button:text('Bulk runs')");
    browser.wait_for_text("tbody", "Succeeded");
    look(&estate, "bulk-runs");
    browser.click("td a:text('start')");
    browser.wait_for_text(".head", "1 execution in this group");
    browser.click("td.name a");
    browser.wait_for_text("#details", group["id"].as_str().unwrap());

    api.succeed(&api.send("PUT /snapshots/whole", json!({})).await["id"])
        .await;
    let download = api.0.call_raw(
        "GET",
        "/api/v3.1/snapshots/whole/archive",
        bytes::Bytes::new(),
        std::time::Duration::from_secs(60),
    );
    let mut archive = download.await.unwrap().body.to_vec();
    let name = b"record/deployments";
    let entry = archive.windows(name.len()).rposition(|window| window == name).unwrap();
    // The central directory has an entry's checksum 30 bytes before its name.
    archive[entry - 30] ^= 0xff;
    let file = estate.test.dir().join("damaged.zip");
    std::fs::write(&file, archive).unwrap();
    estate.open("/upload/snapshots").enter("id", "damaged");
    browser.choose_file("[name=file]", file.to_str().unwrap());
    browser.click(".form .main");
    browser.wait_for_text(".alert", "the snapshot is damaged: record/deployments");

    api.send("PUT /cluster/nodes/node1/drain", json!({})).await;
    estate
        .open("/cluster")
        .wait_for_text(".head", "no execution starts until you undrain one");
    look(&estate, "drained");
}
