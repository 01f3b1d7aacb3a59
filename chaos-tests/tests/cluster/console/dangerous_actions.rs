//! An action that deletes instances says so first, and its commands match the form.

use serde_json::json;

use super::estate::Estate;

const BREAKABLE: &str = "
node_templates:
  app:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        start: &run {implementation: run.sh, executor: central_deployment_agent, max_retries: 0}
        delete: *run
";
const SCRIPT: &str = r#"#!/bin/bash
if [ "$(ctx deployment id)" = first ] || [ "$(ctx workflow_id)" = uninstall ]; then
  printf '\033[32m<b>green</b>\033[0m\n'
  printf '\033[31m╷\n│ Error: quota exceeded\n╵\033[0m\n' >&2
  exit 1
fi
"#;

#[tokio::test(flavor = "multi_thread")]
async fn commands_and_the_confirmation_follow_the_form() {
    let estate = Estate::start().await;
    estate.install("eu", json!({})).await;
    let browser = estate.open("/deployments/eu/run?workflow=uninstall");
    browser.click(".commands summary");
    browser.click("[name='input.node_ids[]'][value=redis]");
    browser.wait_for_text("#loss", "This deletes 1 instance (1 of redis), with their data.");
    browser.click("[name=dry_run]");
    let command = r#"cfy executions start uninstall -d eu -p '{"node_ids":["redis"]}' --dry-run -t default_tenant"#;
    browser.wait_for_text("#commands", command);
    browser.wait_for_text("#commands", r#""dry_run":true"#);
    assert_eq!(
        browser.run("return page.locator(a).count()", &["[name=confirmation]"]),
        0
    );
    browser.screenshot_into("CONCLAVE_ALL_PICTURES", "run-commands");
    estate.assert_no_findings();

    // The form is submitted before its confirmation has appeared.
    estate.open("/deployments/eu/run?workflow=scale");
    let submit = "const { elements } = document.querySelector('main form');
        elements['input.scalable_entity_name'].value = 'db_host';
        elements['input.delta'].value = '-1';
        elements['input.delta'].form.requestSubmit();";
    browser.evaluate(submit, "");
    browser.wait_for_text(".alert", "Nothing has started");
    browser.wait_for_text(
        "#loss",
        "This deletes 3 instances (1 of db_host, 1 of orders_db, 1 of redis)",
    );
    browser.screenshot_into("CONCLAVE_ALL_PICTURES", "scale-in");
    assert!(estate.api.list("/executions?workflow_id=scale").await.is_empty());
    browser.fill_and_submit("[name=confirmation]", "eu");
    browser.wait_for_text(".say", "Succeeded");

    estate.open("/deployments/eu/run?workflow=scale");
    browser.select("[id='input.scalable_entity_name']", "db_host (node, no instances)");
    browser.fill_and_submit("[id='input.delta']", "1");
    browser.wait_for_text(".say", "Succeeded");
    assert_eq!(estate.api.instances("eu", "orders_db").await.len(), 1);

    estate.open("/executions");
    browser.fill("[name=since]", "2020-01-01T00:00");
    browser.fill_and_submit("[name=workflow]", "scale");
    browser.wait_for_text(".head", "2 executions");
    browser.screenshot_into("CONCLAVE_ALL_PICTURES", "execution-filters");
    browser.fill("[name=until]", "2021-01-01T00:00");
    browser.press("[name=workflow]");
    browser.wait_for_text("main", "No matching results");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_focused_resume_button_never_moves_to_another_deployment() {
    let estate = Estate::start().await;
    let api = &estate.api;
    for id in ["first", "second"] {
        api.deploy(id, BREAKABLE, &[("run.sh", SCRIPT)]).await;
    }
    api.run_failing("first", "install", json!({}), "quota").await;
    api.run("second", "install", json!({})).await;
    let uninstall = api.run_failing("second", "uninstall", json!({}), "quota").await;
    let browser = estate.open("");
    browser.wait_for_text(".needs li:first-child", "Error: quota exceeded (exit code 1)");
    browser.run("await page.focus(a)", &["button:text('Resume install')"]);
    api.send("PATCH /deployments/second", json!({"display_name": "A"}))
        .await;
    browser.wait_for_text(".needs li:first-child", "Resume uninstall");
    assert_ne!(
        browser.evaluate("return document.activeElement.textContent;", ""),
        "Resume uninstall"
    );

    browser.click(".needs button:text('Resume uninstall')");
    browser.wait_for_text("#loss", "This deletes 1 instance (1 of app)");
    browser.fill_and_submit("[name=confirmation]", "second");
    browser.wait_for_text("#details", uninstall["id"].as_str().unwrap());
    browser.wait_for_text("#log .run", "<b>green</b>");
    api.finish(&uninstall["id"]).await;
    browser.goto(&estate.url(&format!("/executions/{}", uninstall["id"].as_str().unwrap())));
    browser.wait_for_text(".say", "Failed");
    assert_eq!(
        browser.evaluate("return document.body.textContent.includes('[31m');", ""),
        false
    );
    browser.screenshot_into("CONCLAVE_ALL_PICTURES", "coloured-log");
    estate.assert_no_findings();

    browser.goto(&format!(
        "{}/console/runbook#no_quorum",
        estate.test.cluster.node(1).rest
    ));
    browser.wait_for_text("h3:target", "no_quorum");
    browser.screenshot_into("CONCLAVE_ALL_PICTURES", "runbook");
}
