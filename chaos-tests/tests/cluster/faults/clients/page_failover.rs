//! An open page receives live updates and fails over when the node that served it dies.

use conclave_chaos_tests::{TestCluster, call, package_dir};
use conclave_localcluster::run_demo;
use serde_json::{Value, json};

use crate::console::Silent;
use crate::console::browser::Browser;

/// Lets the first form submission reach the node, and drops its response.
const DROP_FIRST_RESPONSE: &str = "page.posts = 0; await page.route(/run/, async (route) => {
    if (route.request().method() !== 'POST' || page.posts++) return route.continue();
    await route.fetch({ maxRedirects: 0 });
    await route.abort();
})";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; `cluster_page` covers a page that moves to another node"]
async fn open_page_survives_the_loss_of_its_node() {
    let test = TestCluster::minimal(3).await;
    let client = test.client(2);
    let admin = test.cluster.admin();
    let example = package_dir().join("../docs/examples/hello-world");
    let inputs = json!({"work_dir": test.dir().join("page")});
    run_demo(&client, &example, inputs, &Silent).await.unwrap();
    let browser = Browser::start();
    let node = test.cluster.node(1);

    // A wrong password shows an error. The correct one redirects to the requested page.
    let deployments = format!("{}/console/tenants/default_tenant/deployments", node.rest);
    browser.log_in(&deployments, &admin.username, "wrong");
    browser.wait_for_text("#fault", "wrong");
    browser.log_in(&deployments, &admin.username, admin.password.expose());
    browser.wait_for_text(".head", "1 deployment");
    assert!(deployments.ends_with(browser.evaluate("return location.pathname;", "").as_str().unwrap()));

    // Changes by other clients appear without a reload, and HTML in names is escaped.
    let injected_html = "<img src=x onerror=document.title=1>";
    let create_deployment = async |id: &str| {
        let body = json!({"blueprint_id": "hello-world", "display_name": injected_html});
        let path = format!("/api/v3.1/deployments/{id}");
        call(&client, "PUT", &path, body).await.unwrap();
    };
    create_deployment("second").await;
    browser.wait_for_text(".head", "2 deployments");
    browser.wait_for_text("table", injected_html);

    // A workflow starts exactly once although a response is lost, and the page follows it to completion.
    browser.goto(&format!("{deployments}/hello-world"));
    browser.click("summary.button");
    browser.click("a[href$='workflow=restart']");
    browser.wait_for_text("h1", "Run restart");
    browser.run(DROP_FIRST_RESPONSE, &[]);
    browser.click("form.form button.main");
    browser.wait_for_text(".say", "Succeeded");
    browser.wait_for_text("#log", "workflow execution succeeded");
    let restarts = call(&client, "GET", "/api/v3.1/executions?workflow_id=restart", Value::Null)
        .await
        .unwrap();
    assert_eq!(restarts["metadata"]["pagination"]["total"], 1);
    assert_eq!(browser.run("await page.unrouteAll(); return page.posts", &[]), 2);

    // The page and its form input survive the loss of the manager.
    browser.goto(&deployments);
    browser.fill("input[type=search]", "second");
    create_deployment("third").await;
    browser.wait_for_text(".head", "3 deployments");
    test.cluster.kill(1);
    browser.wait_for_text(".notice", "Connected to node");
    assert_eq!(
        browser.run("return page.inputValue(a)", &["input[type=search]"]),
        "second"
    );
    browser.click(".find > button");
    browser.wait_for_text(".head", "1 deployment");
    browser.click("td.name a");
    browser.wait_for_text(".say", "Not installed");
    browser.click(".head .danger");
    browser.fill_and_submit(".sure input[pattern]", "second");
    browser.wait_for_text(".head", "2 deployments");
    browser.click("#nav > a[href$=cluster]");
    browser.wait_for_text(".head", "Another node failure will stop writes");

    test.assert_status_matches_loss_of(1).await;

    // A new page lists the nodes that it cannot fail over to, and shows the age of its data when no node responds.
    browser.log_in(&test.cluster.node(2).rest, &admin.username, admin.password.expose());
    browser.wait_for_text("#ways", &format!("Your browser cannot reach {}", node.address));
    browser.wait_for_text(".head", "Degraded: node1 is down");
    test.cluster.kill(3);
    check_pages_without_quorum(&browser);
    test.cluster.kill(2);
    browser.wait_for_text("#ways", "Offline. Last updated at");
    browser.screenshot_into("CONCLAVE_ALL_PICTURES", "stale");
    assert_eq!(browser.page_errors(), Vec::<String>::new());
}

fn check_pages_without_quorum(browser: &Browser) {
    browser.wait_for_text("#causes", "No quorum: node2 cannot reach node1, node3");
    browser.run("await page.goto(page.url() + a)", &["/cluster"]);
    browser.wait_for_text("#causes .todo > li:first-child h3", "No quorum");
    browser.wait_for_text("#causes .consequences", "related problems");
    browser.wait_for_text(".nodes > li:nth-child(3)", "Last seen");
    browser.wait_for_text("[data-without-database]", "Cluster");
    assert_eq!(
        browser.evaluate("return document.documentElement.hasAttribute('data-stale');", ""),
        false
    );
}
