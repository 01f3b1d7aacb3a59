//! The cluster's page, while the node that serves it is frozen and cut off.

use conclave_chaos_tests::TestCluster;
use conclave_chaos_tests::hosts::Hosts;
use conclave_localcluster::Signal;

use super::browser::Browser;

#[test]
fn a_page_makes_a_node_active_and_leaves_those_that_fail() {
    let Some(hosts) = Hosts::new(3) else { return };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let (test, browser) = (TestCluster::among(&hosts, 3).await, Browser::start());
        let (admin, page) = (test.cluster.admin(), |node| format!("{}/console/tenants/default_tenant/cluster", test.cluster.node(node).rest));
        browser.log_in(&page(1), &admin.username, &admin.password);
        browser.shows("h1", "Healthy");
        let watch = "window.steps = []; new MutationObserver(() => steps.push(root.dataset.step)).observe(root, {attributeFilter: ['data-step']});";
        browser.ask(watch, "");
        let next = if test.leader(1).await == Some(2) { 3 } else { 2 };
        browser.press(&format!("[popovertarget=active-node{next}]"));
        browser.press(&format!("button[value=node{next}]"));
        browser.shows("#history", &format!("→ node{next}"));
        assert_eq!(browser.ask("return steps.some(Boolean);", ""), true);
        browser.shows("h1", "Healthy");

        let manager = test.cluster.manager(1).unwrap();
        manager.signal(Signal::SIGSTOP);
        browser.shows("h1", "A further loss would stop writes");
        manager.signal(Signal::SIGCONT);
        browser.shows("h1", "Healthy");

        // The browser still reaches it.
        browser.log_in(&page(next), &admin.username, &admin.password);
        browser.shows("h1", "Healthy");
        hosts.isolate(next);
        browser.shows(".notice", "Now through node");
        browser.shows("#history", "After a failure");
        hosts.mend();
        browser.shows("h1", "Healthy");
        browser.shows("#charts", "Requests a second");
        assert_eq!(browser.barriers(), Vec::<String>::new());
        browser.resize(1280, 1060);
        browser.photograph("cluster");

        let active = 1;
        test.conclave(active, &["cluster", "set-active", "node1"]).unwrap();
        test.cluster.wait_healthy(active, std::time::Duration::from_secs(90)).await.unwrap();
        browser.log_in(&page(active), &admin.username, &admin.password);
        browser.press(".danger[popovertarget=sure-Remove-node3]");
        browser.enter(":popover-open input[pattern]", "node3");
        browser.shows("h1", "Healthy. A further loss would stop writes");
        browser.press(".head .button");
        browser.fill("#name", "node4");
        browser.enter("#address", &test.cluster.node(active).address);
        browser.shows(".say", "is in the cluster already");
        browser.enter("#address", "192.0.2.4");
        browser.shows(".revealed", "conclave cluster join");
        let tokens = test.conclave(active, &["cluster", "join-token", "list"]).unwrap();
        browser.shows(".revealed", tokens["tokens"][0]["id"].as_str().unwrap());
        browser.photograph_into("CONCLAVE_ALL_PICTURES", "invite");
    });
}
