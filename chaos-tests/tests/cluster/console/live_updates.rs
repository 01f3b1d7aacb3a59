//! A live update never touches what the user is doing.

use serde_json::json;
use tokio::net::{TcpListener, TcpStream};

use super::estate::Estate;

const TALKATIVE: &str = r##"
node_templates:
  app:
    type: cloudify.nodes.Root
    interfaces:
      test: {talk: {implementation: "#!/bin/sh\nseq 70", executor: central_deployment_agent}}
"##;

#[tokio::test(flavor = "multi_thread")]
async fn ticks_and_confirmations_belong_to_what_the_user_saw() {
    let estate = Estate::start().await;
    let api = &estate.api;
    estate.install("eu", json!({})).await;
    let scale_out = async || {
        api.run("eu", "scale", json!({"scalable_entity_name": "app_host", "delta": 1}))
            .await
    };
    let redis = api.column("/node-instances?node_id=redis", "id").await.remove(0);
    let browser = estate.open("/deployments/eu/run?workflow=stop");
    browser.click(&format!("[name='input.node_instance_ids[]'][value={redis}]"));
    scale_out().await;
    browser.await_live_update();
    browser.click(".form .main");
    browser.wait_for_text("h1", "stop eu");
    let stop = api.list("/executions?workflow_id=stop").await.remove(0);
    assert_eq!(stop["parameters"]["node_instance_ids"], json!([redis]));
    api.succeed(&stop["id"]).await;

    estate
        .open("/deployments/eu/run?workflow=uninstall")
        .fill("[name=confirmation]", "eu");
    scale_out().await;
    browser.wait_for_text("#loss", "This deletes 15 instances");
    assert_eq!(browser.run("return page.inputValue(a)", &["[name=confirmation]"]), "");

    // The form says why the API would refuse its current values.
    api.send("PATCH /deployments/eu", json!({"deletion_protection": true}))
        .await;
    browser.wait_for_text("#submit:has([aria-disabled])", "deletion protection");
    super::working_day::look(&estate, "unavailable-run");
    browser.run("await page.locator(a).dispatchEvent('click')", &["[name=dry_run]"]);
    browser.wait_for_text("#submit:not(:has([aria-disabled]))", "Run uninstall");
}

async fn assert_typed_time_is_in_the_shown_zone(estate: &Estate) {
    let path = "/execution-schedules/nightly?deployment_id=first";
    let send = async |method: &str, body| estate.api.send(&format!("{method} {path}"), body).await;
    let edit = "/execution-schedules?new=Edit&of=id%3Dnightly%26deployment_id%3Dfirst";
    // The clocks of Berlin repeat this time.
    let schedule =
        json!({"workflow_id": "check_status", "since": "2040-10-28 00:30", "recurrence": "TZ=Europe/Berlin 1 day"});
    send("PUT", schedule).await;
    let browser = estate.open(edit);
    browser.enter("input.slip", "7");
    browser.click(".form .main");
    browser.wait_for_text("#notice", "Your change was saved.");

    estate.open(edit).enter("input.since", "2040-01-10 09:00");
    send("PATCH", json!({"recurrence": "TZ=America/New_York 1 day"})).await;
    browser.await_live_update();
    browser.click(".form .main");
    browser.wait_for_text("tbody", "From 2040-01-10 03:00");
}

#[tokio::test(flavor = "multi_thread")]
async fn dialogs_selections_and_logs_stay_as_the_user_left_them() {
    let estate = Estate::start().await;
    let api = &estate.api;
    api.send("PUT /sites/rome", json!({})).await;
    let browser = estate.open("/sites");
    browser.click(".acts > .danger");
    browser.fill(":popover-open [name=confirmation]", "rome");
    api.send("PUT /sites/athens", json!({})).await;
    browser.wait_for_text("tbody tr:first-child", "athens");
    browser.keys("Enter");
    browser.wait_for_text("#notice", "Deleted rome.");
    assert_eq!(api.column("/sites", "name").await, ["athens"]);

    // An edit keeps the search, and the list stays current when its row is deleted.
    estate.open("/sites?search=ath").click(".acts a");
    browser.enter("input.location", "1, 2");
    api.send("DELETE /sites/athens", json!({})).await;
    browser.wait_for_text(".alert", "The site no longer exists.");
    browser.wait_for_text("main", "No sites yet");

    for id in ["first", "second"] {
        api.deploy(id, TALKATIVE, &[]).await;
    }
    assert_typed_time_is_in_the_shown_zone(&estate).await;
    estate.open("/deployments?search=first%20").click("[name='on.first']");
    browser.fill_and_submit("[name=search]", "second");
    browser.wait_for_text("#selected", "1 selected, 1 of them not on this page");
    browser.click("[name='on.second']");
    browser.click(".pick button");
    browser.wait_for_text("h1", "Run workflow on 2 deployments");

    let talk = async || {
        api.run("first", "execute_operation", json!({"operation": "test.talk"}))
            .await
    };
    talk().await;
    estate.open("/deployments/first?show=log");
    let scroll = "const log = document.querySelector('.tail');
        if (given) log.scrollTop = Number(given);
        return [log.scrollTop, log.textContent];";
    let reading = browser.evaluate(scroll, "-300");
    let latest = talk().await;
    browser.await_live_update();
    assert_eq!(browser.evaluate(scroll, ""), reading);
    browser.evaluate(scroll, "0");
    let last_entry = api
        .list(&format!(
            "/events?execution_id={}&_sort=-_storage_id",
            latest["id"].as_str().unwrap()
        ))
        .await;
    browser.wait_for_text(
        &format!(".tail [data-key='{}']", last_entry[0]["_storage_id"]),
        "succeeded",
    );
    estate.assert_no_findings();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_behind_a_load_balancer_stays_and_retries() {
    let estate = Estate::on(conclave_chaos_tests::TestCluster::in_process(2).await).await;
    let listener = TcpListener::bind("127.0.0.98:0").await.unwrap();
    let balancer = format!("https://{}", listener.local_addr().unwrap());
    let node = estate.test.cluster.node(1).rest.replace("https://", "");
    let mut forwarder = tokio::task::JoinSet::new();
    forwarder.spawn(async move {
        let mut connections = tokio::task::JoinSet::new();
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = TcpStream::connect(&node).await.unwrap();
            connections.spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
        }
    });
    let browser = &estate.browser;
    let admin = estate.test.cluster.admin();
    let url = format!("{balancer}/console/tenants/default_tenant/sites?new=New%20site");
    browser.log_in(&url, &admin.username, admin.password.expose());
    browser.enter("input.name", "rome");
    browser.run("await page.route(`${a}/**`, (route) => route.abort())", &[&balancer]);
    browser.evaluate("dispatchEvent(new Event('pagereplaced'));", "");
    browser.wait_for_text("#age", "Offline");
    browser.click(".form .main");
    browser.wait_for_text("html[data-unsure] h2", "New site");
    browser.run("await page.unrouteAll()", &[]);
    browser.click(".form .main");
    browser.wait_for_text("tbody", "rome");
    assert!(
        browser
            .run("return page.url()", &[])
            .as_str()
            .unwrap()
            .starts_with(&balancer)
    );
}
