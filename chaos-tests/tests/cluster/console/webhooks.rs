//! A manager creates a webhook in the console, and tests it.

use conclave_chaos_tests::TestCluster;
use conclave_chaos_tests::webhook_receiver::Receiver;
use serde_json::{Map, json};

use super::estate::Estate;
use crate::api::webhooks::allow_receiver;

#[tokio::test(flavor = "multi_thread")]
async fn a_webhook_is_created_and_tested() {
    let estate = Estate::on(TestCluster::in_process_with(1, allow_receiver(Map::new())).await).await;
    let receiver = Receiver::start();
    let browser = estate.open("/webhooks?new=New%20webhook&name=chat&labels=env%3Dprod,%20team");
    browser.screenshot_into("CONCLAVE_ALL_PICTURES", "webhook-form");
    browser.fill_and_submit("[name='input.url']", &receiver.url("token"));
    browser.wait_for_text(".revealed", "whsec_");
    let webhook = estate.api.get("/webhooks/chat").await;
    assert_eq!(webhook["labels"], json!(["env=prod", "team"]));
    assert_eq!(
        webhook["events"],
        json!([
            "execution.failed",
            "execution.approval_requested",
            "deployment.health_changed"
        ])
    );

    for (status, result) in [(404, "the receiver responded with 404"), (204, "Delivered")] {
        receiver.respond_with(status);
        browser.click("button[value='Send test']");
        browser.wait_for_text("tbody", result);
    }
    assert_eq!(receiver.accepted()[0].json()["type"], "webhook.test");
    browser.click("tbody summary");
    browser.screenshot_into("CONCLAVE_ALL_PICTURES", "webhooks");
    estate.assert_no_findings();

    estate
        .open("/cluster")
        .wait_for_text("#availability", "Excluding planned");
    estate.assert_no_findings();
}
