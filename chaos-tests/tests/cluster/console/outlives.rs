//! An open page stays up to date, and goes on without the node that it came from.

use conclave_chaos_tests::{TestCluster, call, package_dir};
use conclave_localcluster::run_demo;
use serde_json::{Value, json};

use super::Silent;
use super::browser::Browser;

/// The first form reaches the node, and its answer does not come back.
const LOSE_AN_ANSWER: &str = "page.posts = 0; await page.route(/run/, async (route) => {
    if (route.request().method() !== 'POST' || page.posts++) return route.continue();
    await route.fetch({ maxRedirects: 0 });
    await route.abort();
})";

#[tokio::test(flavor = "multi_thread")]
async fn a_page_outlives_the_node_that_it_came_from() {
    let test = TestCluster::minimal(3).await;
    let (client, admin) = (test.client(2), test.cluster.admin());
    let example = package_dir().join("../docs/examples/hello-world");
    let inputs = json!({"work_dir": test.dir().join("page")});
    run_demo(&client, &example, inputs, &Silent).await.unwrap();
    let browser = Browser::start();
    let node = test.cluster.node(1);

    // A wrong password says so, the right one leads to the page that was asked for.
    let deployments = format!("{}/console/tenants/default_tenant/deployments", node.rest);
    browser.log_in(&deployments, &admin.username, "wrong");
    browser.shows("#fault", "wrong");
    browser.log_in(&deployments, &admin.username, &admin.password);
    browser.shows("h1", "One deployment");
    assert!(deployments.ends_with(browser.ask("return location.pathname;", "").as_str().unwrap()));

    // What others do appears without a reload, and text stays text.
    let mark = "<img src=x onerror=document.title=1>";
    let make = async |id: &str| {
        let made = json!({"blueprint_id": "hello-world", "display_name": mark});
        let path = format!("/api/v3.1/deployments/{id}");
        call(&client, "PUT", &path, made).await.unwrap();
    };
    make("second").await;
    browser.shows("h1", "Two deployments");
    browser.shows("table", mark);

    // A workflow is run, and followed to its end.
    browser.go(&format!("{deployments}/hello-world"));
    browser.click("summary.button");
    browser.click("a[href$='workflow=restart']");
    browser.shows("h1", "Run restart");
    browser.run(LOSE_AN_ANSWER, &[]);
    browser.click("form button.main");
    browser.shows(".say", "Done");
    browser.shows("#log", "workflow execution succeeded");
    let restarts = call(&client, "GET", "/api/v3.1/executions?workflow_id=restart", Value::Null)
        .await
        .unwrap();
    assert_eq!(restarts["metadata"]["pagination"]["total"], 1);
    assert_eq!(browser.run("await page.unrouteAll(); return page.posts", &[]), 2);

    // The manager is gone, the page is not, nor is what was typed.
    browser.go(&deployments);
    browser.fill("input[type=search]", "second");
    // A page that has been brought up to date once knows the other nodes.
    make("third").await;
    browser.shows("h1", "Three deployments");
    test.cluster.kill(1);
    browser.shows(".notice", "Now through node");
    assert_eq!(
        browser.run("return page.inputValue(a)", &["input[type=search]"]),
        "second"
    );
    browser.click(".find button");
    browser.shows("h1", "One deployment");
    browser.click("td a");
    browser.shows(".say", "Not installed");
    browser.click(".head .danger");
    browser.enter(".sure input[pattern]", "second");
    browser.shows("h1", "Two deployments");
    browser.click("#nav > a[href$=cluster]");
    browser.shows("h1", "A further loss would stop writes");

    // A new page says who could not take it over, and how old it is when nobody answers.
    browser.log_in(&test.cluster.node(2).rest, &admin.username, &admin.password);
    browser.shows("#ways", &format!("{} can't take over", node.address));
    browser.shows("h1", "The cluster needs you");
    test.cluster.kill(2);
    test.cluster.kill(3);
    browser.shows("#ways", "This is how it was at");
    browser.photograph_into("CONCLAVE_ALL_PICTURES", "stale");
    assert_eq!(browser.complaints(), Vec::<String>::new());
}
