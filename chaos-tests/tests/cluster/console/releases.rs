//! A release in the console: a rollout pauses and continues, a second user approves it, and it is reverted.

use serde_json::json;

use super::estate::Estate;
use crate::api::every_route::member;
use crate::api::rollouts::{SERVICE, install};

#[tokio::test(flavor = "multi_thread")]
async fn a_rollout_is_continued_approved_and_reverted() {
    let estate = Estate::start().await;
    let api = &estate.api;
    let requester = member(&estate.test, "default_tenant", "user").await;
    api.upload("service", SERVICE, &[]).await;
    let stages = ["staging", "production"];
    futures::future::join_all(stages.map(|id| install(api, id))).await;
    let labels = json!({"labels": [{"csys-requires-approval": "true"}]});
    api.send("PATCH /deployments/production", labels).await;
    let request = json!({
        "workflow_id": "csys_update_deployment", "deployment_ids": stages, "concurrency": 1,
        "default_parameters": {"inputs": {"release": "staging"}},
    });
    let group = requester.send("POST /execution-groups", request).await;
    let group_page = format!("/executions?group={}", group["id"].as_str().unwrap());
    let production = &group["execution_ids"][1];

    let browser = estate.open(&group_page);
    browser.wait_for_text("main", "The bulk update is paused after a failure.");
    browser.screenshot_into("CONCLAVE_ALL_PICTURES", "rollout");
    estate.assert_no_findings();
    browser.click("button:text-is('Continue')");
    browser.wait_for_text("main", "The bulk update is running.");

    estate.open(&format!("/executions/{}", production.as_str().unwrap()));
    browser.wait_for_text("#changes", "inputs.release");
    browser.screenshot("approval");
    estate.assert_no_findings();
    browser.fill("[name=comment]", "<b>agreed</b>");
    browser.click("button[value=approve]");
    browser.wait_for_text("#details", "by admin: <b>agreed</b>");
    api.succeed(production).await;

    estate.open(&group_page).click("button:text-is('Revert')");
    browser.screenshot_into("CONCLAVE_ALL_PICTURES", "revert");
    browser.fill_and_submit("[name=confirmation]", "update");
    browser.wait_for_text("tbody", "Waiting for approval");
    let own = api
        .column("/executions?status_display=waiting_for_approval", "id")
        .await;
    estate.open(&format!("/executions/{}", own[0]));
    browser.wait_for_text("#approval button.unavailable", "Approve");
    estate.assert_no_findings();
}
