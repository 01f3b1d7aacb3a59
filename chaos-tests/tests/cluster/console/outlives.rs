//! An open page stays up to date, and goes on without the node that it came from.

use conclave_chaos_tests::{TestCluster, call, package_dir};
use conclave_localcluster::run_demo;
use fantoccini::Locator;
use serde_json::json;

use super::Silent;
use super::browser::Browser;

#[tokio::test(flavor = "multi_thread")]
async fn a_page_outlives_the_node_that_it_came_from() {
    let test = TestCluster::three().await;
    let (client, admin) = (test.client(2), test.cluster.admin());
    let example = package_dir().join("../docs/examples/hello-world");
    run_demo(&client, &example, json!({}), &Silent).await.unwrap();
    let browser = Browser::start().await;
    let node = test.cluster.node(1);

    // A wrong password says so, the right one leads to the page that was asked for.
    let deployments = format!("{}/console/tenants/default_tenant/deployments", node.rest);
    browser.log_in(&deployments, &admin.username, "wrong").await;
    browser.shows("#fault", "wrong").await;
    browser.log_in(&deployments, &admin.username, &admin.password).await;
    browser.shows("h1", "One deployment").await;
    let address = browser.client.current_url().await.unwrap();
    assert!(deployments.ends_with(address.path()), "{address}");

    // What others do appears without a reload, and text stays text.
    let mark = "<img src=x onerror=document.title=1>";
    let make = async |id: &str| {
        let made = json!({"blueprint_id": "hello-world", "display_name": mark});
        let path = format!("/api/v3.1/deployments/{id}");
        call(&client, "PUT", &path, made).await.unwrap();
    };
    make("second").await;
    browser.shows("h1", "Two deployments").await;
    browser.shows("table", mark).await;

    // A workflow is run, and followed to its end.
    browser
        .client
        .goto(&format!("{deployments}/hello-world"))
        .await
        .unwrap();
    browser.click("summary.button").await;
    browser.click("a[href$='workflow=restart']").await;
    browser.click("form button.main").await;
    browser.shows(".say", "Done").await;
    browser.shows("#log", "workflow execution succeeded").await;

    // The manager is gone, the page is not, nor is what was typed.
    browser.client.goto(&deployments).await.unwrap();
    browser.fill("input[type=search]", "second").await;
    // A page that has been brought up to date once knows the other nodes.
    make("third").await;
    browser.shows("h1", "Three deployments").await;
    test.cluster.kill(1);
    browser.shows(".notice", "Now through node").await;
    let typed = browser.client.find(Locator::Css("input[type=search]")).await.unwrap();
    assert_eq!(typed.prop("value").await.unwrap().as_deref(), Some("second"));
    browser.click(".find button").await;
    browser.shows("h1", "One deployment").await;
    browser.click("td a").await;
    browser.shows(".say", "Not installed").await;
    browser.click(".head .danger").await;
    browser.click("button[value=delete]").await;
    browser.shows("h1", "Two deployments").await;
    browser
        .client
        .find(Locator::LinkText("Cluster"))
        .await
        .unwrap()
        .click()
        .await
        .unwrap();
    browser.shows("h1", "A further loss would stop writes").await;
}
