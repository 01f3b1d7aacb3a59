//! The cluster's page, while the node that serves it is frozen and cut off.

use conclave_chaos_tests::TestCluster;
use conclave_chaos_tests::hosts::Hosts;
use conclave_localcluster::Signal;

use super::browser::Browser;

#[test]
fn a_page_makes_a_node_active_and_leaves_those_that_fail() {
    let Some(hosts) = Hosts::new(3) else { return };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let (test, browser) = (TestCluster::among(&hosts, 3).await, Browser::start().await);
        let (admin, page) = (test.cluster.admin(), |node| format!("{}/console/tenants/default_tenant/cluster", test.cluster.node(node).rest));
        browser.log_in(&page(1), &admin.username, &admin.password).await;
        browser.shows("h1", "Healthy").await;
        let watch = "window.steps = []; new MutationObserver(() => steps.push(root.dataset.step)).observe(root, {attributeFilter: ['data-step']});";
        browser.client.execute(watch, Vec::new()).await.unwrap();
        let next = if test.leader(1).await == Some(2) { 3 } else { 2 };
        browser.press(&format!("[popovertarget=active-node{next}]")).await;
        browser.photograph("make-active").await;
        browser.press(&format!("button[value=node{next}]")).await;
        browser.shows("#history", &format!("→ node{next}")).await;
        assert_eq!(browser.ask("return steps.some(Boolean);", vec![0.into()]).await, true);
        browser.shows("h1", "Healthy").await;

        let manager = test.cluster.manager(1).unwrap();
        manager.signal(Signal::SIGSTOP);
        browser.shows("h1", "A further loss would stop writes").await;
        manager.signal(Signal::SIGCONT);
        browser.shows("h1", "Healthy").await;

        // The browser still reaches it.
        browser.log_in(&page(next), &admin.username, &admin.password).await;
        browser.shows("h1", "Healthy").await;
        hosts.isolate(next);
        browser.shows(".notice", "Now through node").await;
        browser.shows("#history", "After a failure").await;
        hosts.mend();
        browser.shows("h1", "Healthy").await;
        browser.shows("#charts", "Requests a second").await;
        assert_eq!(browser.barriers().await, Vec::<String>::new());
        browser.client.set_window_size(1280, 1150).await.unwrap();
        browser.photograph("cluster").await;
    });
}
