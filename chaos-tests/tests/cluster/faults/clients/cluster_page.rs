//! Tests the cluster page during a switchover, and while the node that serves it is frozen or partitioned.

use conclave_chaos_tests::TestCluster;
use conclave_chaos_tests::hosts::{Hosts, on_three_hosts};
use conclave_localcluster::Signal;
use serde_json::json;

use crate::console::browser::Browser;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; `a_rolling_restart_and_a_drain_repeat_no_operation` covers both actions"]
async fn node_is_drained_and_cluster_is_restarted() {
    let test = TestCluster::minimal(3).await;
    let browser = Browser::start();
    let admin = test.cluster.admin();
    let active = test.wait_for_recovery(1).await;
    let url = format!("{}/console/tenants/default_tenant/cluster", test.cluster.node(1).rest);
    browser.log_in(&url, &admin.username, admin.password.expose());
    let settings = test.conclave(1, &["cluster", "settings", "list"]).unwrap();
    assert!(
        !settings.to_string().contains("running"),
        "a new cluster needs no restart: {settings}"
    );
    let confirm = |dialog: &str| {
        browser.press(&format!("[popovertarget={dialog}]"));
        browser.press(":popover-open .main");
    };
    confirm(&format!("drain-node{active}"));
    browser.wait_for_text(&format!(".nodes > li:nth-child({active}) .tag"), "Drained");
    confirm(&format!("undrain-node{active}"));
    browser.wait_for_text(".head", "Healthy");

    let start_times = async || {
        let status = test.client(2).get_status("/v1/cluster/status").await.unwrap();
        [0, 1, 2].map(|node| status["nodes"][node]["report"]["started_at"].to_string())
    };
    let initial = start_times().await;
    confirm("restart-node2");
    browser.wait_for_text(".head", "restarted node2");
    browser.wait_for_text(".head", "Healthy");
    let before = start_times().await;
    assert_eq!([0, 1, 2].map(|node| before[node] == initial[node]), [true, false, true]);
    confirm("restart");
    browser.wait_for_text(".head", "Rolling restart in progress");
    browser.run(
        "await page.locator('.head', { hasText: a }).waitFor({ timeout: 300_000 })",
        &["Rolling restart finished"],
    );
    let after = start_times().await;
    assert!(before.iter().all(|time| !after.contains(time)), "{before:?} {after:?}");

    // Without a quorum nobody can log in, so the login page explains the outage.
    test.cluster.kill(2);
    test.cluster.kill(3);
    test.assert_status_matches_writes(&[], &[1]).await;
    let login = format!("{}/console/login", test.cluster.node(1).rest);
    browser.goto("about:blank");
    let reload = "do await page.goto(a); while (!await page.locator('.outage').count())";
    browser.run(reload, &[&login]);
    browser.wait_for_text(".outage", "Unavailable: node2, node3 are down");
    test.cluster.start(2).await.unwrap();
    browser.run("await page.locator('.outage').waitFor({ state: 'detached' })", &[]);
}

#[test]
fn cluster_page_switches_over_and_survives_node_failures() {
    on_three_hosts(json!({}), check_cluster_page);
}

#[test]
#[ignore = "extended suite `full`; the test above runs without InfluxDB"]
fn cluster_page_keeps_its_charts_after_node_failures() {
    on_three_hosts(json!({"testing": {"database_only": false}}), check_cluster_page);
}

async fn check_cluster_page(test: &TestCluster, hosts: &Hosts) {
    let browser = Browser::start();
    let admin = test.cluster.admin();
    let page = |node| {
        format!(
            "{}/console/tenants/default_tenant/cluster",
            test.cluster.node(node).rest
        )
    };
    browser.log_in(&page(1), &admin.username, admin.password.expose());
    browser.wait_for_text(".head", "Healthy");
    let watch = "const root = document.documentElement;
        window.steps = [];
        new MutationObserver(() => steps.push(root.dataset.step)).observe(root, {attributeFilter: ['data-step']});";
    browser.evaluate(watch, "");
    let next = if test.leader(1).await == Some(2) { 3 } else { 2 };
    browser.press(&format!("[popovertarget=active-node{next}]"));
    browser.press(":popover-open .main");
    browser.wait_for_text("#history", &format!("→ node{next}"));
    assert_eq!(browser.evaluate("return steps.some(Boolean);", ""), true);
    browser.wait_for_text(".head", "Healthy");

    let manager = test.cluster.manager(1).unwrap();
    manager.signal(Signal::SIGSTOP);
    browser.wait_for_text(".head", "Another node failure will stop writes");
    browser.wait_for_text(".head", "Degraded: node1 is down");
    browser.wait_for_text("#causes", "node1 is down");
    browser.wait_for_text(
        ".head .unavailable[title*='cannot tolerate the loss']",
        "Rolling restart",
    );
    browser.wait_for_text(".nodes .unavailable[title*='no majority']", "Remove");
    browser.screenshot_into("CONCLAVE_ALL_PICTURES", "degraded");
    manager.signal(Signal::SIGCONT);
    browser.wait_for_text(".head", "Healthy");

    // The node is partitioned from its peers, but the browser can still reach it.
    browser.log_in(&page(next), &admin.username, admin.password.expose());
    browser.wait_for_text(".head", "Healthy");
    hosts.isolate(next);
    browser.wait_for_text(".notice", "Connected to node");
    browser.wait_for_text("#history li", "Failover");
    browser.wait_for_text("#history li", &format!("node{next} stopped responding"));
    browser.press("#history li:has-text('Failover') summary");
    browser.wait_for_text("#history .log", "primary");
    browser.wait_for_text(".nodes", "Standby, lag");
    test.assert_status_matches_writes(&[next % 3 + 1], &[next]).await;
    hosts.heal();
    browser.wait_for_text(".head", "Healthy");
    if test.has_complete_nodes() {
        browser.wait_for_text("#charts", "Requests per second");
    }
    assert_eq!(browser.accessibility_violations(), Vec::<String>::new());
    browser.resize(1280, 1060);
    browser.evaluate("scrollTo(0, 0);", "");
    browser.screenshot("cluster");
    browser.click("#outages summary");
    browser.wait_for_text("#outages", "Unplanned");
    browser.evaluate("document.querySelector('#availability').scrollIntoView()", "");
    browser.screenshot("availability");

    let active = 1;
    test.conclave(active, &["cluster", "set-active", "node1"]).unwrap();
    test.cluster
        .wait_healthy(active, std::time::Duration::from_secs(90))
        .await
        .unwrap();
    browser.log_in(&page(active), &admin.username, admin.password.expose());
    browser.press(".danger[popovertarget=sure-Remove-node3]");
    browser.fill_and_submit(":popover-open input[pattern]", "node3");
    browser.wait_for_text(".head", "Another node failure will stop writes");
    browser.press(".head a.button");
    browser.fill("#name", "node4");
    browser.fill_and_submit("#address", &test.cluster.node(active).address);
    browser.wait_for_text(".say", "is in the cluster already");
    browser.fill_and_submit("#address", "192.0.2.4");
    browser.wait_for_text(".revealed", "conclave setup --join");
    let tokens = test.conclave(active, &["cluster", "join-token", "list"]).unwrap();
    browser.wait_for_text(".revealed", tokens["tokens"][0]["id"].as_str().unwrap());
    browser.screenshot_into("CONCLAVE_ALL_PICTURES", "invite");
}
