//! Tests the cluster page during a switchover, and while the node that serves it is frozen or partitioned.

use conclave_chaos_tests::TestCluster;
use conclave_chaos_tests::hosts::Hosts;
use conclave_localcluster::Signal;

use super::browser::Browser;

#[test]
fn cluster_page_switches_over_and_survives_node_failures() {
    let Some(hosts) = Hosts::new(3) else { return };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let (test, browser) = (TestCluster::on_first_hosts(&hosts, 3).await, Browser::start());
        let (admin, page) = (test.cluster.admin(), |node| format!("{}/console/tenants/default_tenant/cluster", test.cluster.node(node).rest));
        browser.log_in(&page(1), &admin.username, &admin.password);
        browser.wait_for_text("h1", "Healthy");
        let watch = "window.steps = []; new MutationObserver(() => steps.push(root.dataset.step)).observe(root, {attributeFilter: ['data-step']});";
        browser.evaluate(watch, "");
        let next = if test.leader(1).await == Some(2) { 3 } else { 2 };
        browser.press(&format!("[popovertarget=active-node{next}]"));
        browser.press(&format!("button[value=node{next}]"));
        browser.wait_for_text("#history", &format!("→ node{next}"));
        assert_eq!(browser.evaluate("return steps.some(Boolean);", ""), true);
        browser.wait_for_text("h1", "Healthy");

        let manager = test.cluster.manager(1).unwrap();
        manager.signal(Signal::SIGSTOP);
        browser.wait_for_text("h1", "Another node failure will stop writes");
        manager.signal(Signal::SIGCONT);
        browser.wait_for_text("h1", "Healthy");

        // The node is partitioned from its peers, but the browser can still reach it.
        browser.log_in(&page(next), &admin.username, &admin.password);
        browser.wait_for_text("h1", "Healthy");
        hosts.isolate(next);
        browser.wait_for_text(".notice", "Connected to node");
        browser.wait_for_text("#history tbody", "Failover");
        test.assert_status_matches_writes(&[next % 3 + 1], &[next]).await;
        hosts.heal();
        browser.wait_for_text("h1", "Healthy");
        browser.wait_for_text("#charts", "Requests per second");
        assert_eq!(browser.accessibility_violations(), Vec::<String>::new());
        browser.resize(1280, 1060);
        browser.screenshot("cluster");

        let active = 1;
        test.conclave(active, &["cluster", "set-active", "node1"]).unwrap();
        test.cluster.wait_healthy(active, std::time::Duration::from_secs(90)).await.unwrap();
        browser.log_in(&page(active), &admin.username, &admin.password);
        browser.press(".danger[popovertarget=sure-Remove-node3]");
        browser.fill_and_submit(":popover-open input[pattern]", "node3");
        browser.wait_for_text("h1", "Degraded. Another node failure will stop writes");
        browser.press(".head .button");
        browser.fill("#name", "node4");
        browser.fill_and_submit("#address", &test.cluster.node(active).address);
        browser.wait_for_text(".say", "is in the cluster already");
        browser.fill_and_submit("#address", "192.0.2.4");
        browser.wait_for_text(".revealed", "conclave cluster join");
        let tokens = test.conclave(active, &["cluster", "join-token", "list"]).unwrap();
        browser.wait_for_text(".revealed", tokens["tokens"][0]["id"].as_str().unwrap());
        browser.screenshot_into("CONCLAVE_ALL_PICTURES", "invite");
    });
}
