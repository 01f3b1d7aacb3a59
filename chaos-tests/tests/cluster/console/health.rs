//! The API and the console report the true health of deployments, whatever their last execution was. The test also
//! takes the screenshots of the manual.

use conclave_chaos_tests::TestCluster;
use serde_json::json;

use super::estate::Estate;

async fn populate(estate: &Estate) {
    let api = &estate.api;
    for site in ["frankfurt", "virginia"] {
        api.send(&format!("PUT /sites/{site}"), json!({})).await;
    }
    let settings = |name: &str, fault: &str, site: &str, env: &str| {
        json!({
            "display_name": name,
            "inputs": {"fault": fault},
            "site_name": site,
            "labels": [{"env": env}],
        })
    };
    for (id, name, fault, site, env) in [
        ("shop-eu", "Shop EU", "none", "frankfurt", "prod"),
        ("shop-us", "Shop US", "none", "virginia", "prod"),
        ("outlet", "Outlet", "sick", "frankfurt", "prod"),
        ("partners", "Partner portal", "drift", "virginia", "prod"),
    ] {
        estate.install(id, settings(name, fault, site, env)).await;
    }
    for (id, name, fault) in [
        ("staging", "Shop staging", "password"),
        ("apac", "Shop APAC", "feed"),
        ("preview", "Shop preview", "none"),
    ] {
        estate.create(id, settings(name, fault, "frankfurt", "test")).await;
    }
    api.start("apac", "install", json!({})).await;
    api.run_failing("staging", "install", json!({}), "FATAL").await;
    api.finish(&api.start("outlet", "check_status", json!({})).await["id"])
        .await;
    // A later success hides no problem, and a later mistake causes none.
    for id in ["staging", "outlet", "partners"] {
        api.run(id, "check_drift", json!({})).await;
    }
    let typo =
        json!({"deployment_id": "shop-us", "workflow_id": "scale", "parameters": {"scalable_entity_name": "app_hots"}});
    if let Ok(execution) = api.try_send("POST /executions", typo).await {
        assert_eq!(api.finish(&execution["id"]).await["status"], "failed");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_show_the_true_health_of_deployments() {
    // Only the manual's screenshots need a cluster of several nodes.
    let takes_screenshots = std::env::var_os("CONCLAVE_PICTURES").is_some();
    let nodes = if takes_screenshots { 3 } else { 1 };
    let estate = Estate::on(TestCluster::in_process(nodes).await).await;
    populate(&estate).await;
    let browser = estate.open("");
    browser.wait_for_text(".head", "4 deployments need attention. 2 healthy, 1 not installed.");
    let health = estate.api.list("/deployment-health").await;
    let health: Vec<_> = health
        .iter()
        .map(|item| format!("{} {}", item["id"], item["status"]).replace('"', ""))
        .collect();
    assert_eq!(
        health,
        [
            "outlet failed",
            "staging failed",
            "apac retrying",
            "partners drifted",
            "shop-eu healthy",
            "shop-us healthy",
            "preview not_installed"
        ]
    );
    browser.wait_for_text(
        ".needs li:has(button[value=resume])",
        "FATAL: password authentication failed (exit code 2)",
    );
    browser.wait_for_text(".needs", "the price feed is unavailable");
    browser.wait_for_text(".needs", "The status check failed on 3 of 11 instances");

    estate
        .api
        .assert_rejected("DELETE /deployments/shop-eu", json!({}), &[" 400 "])
        .await;
    let execution = async |id: &str| {
        let found = estate
            .api
            .column(&format!("/executions?deployment_id={id}&workflow_id=install"), "id")
            .await;
        format!("/executions/{}", found[0])
    };
    let failed = execution("staging").await;
    let retrying = execution("apac").await;
    for (name, page, selector, text) in [
        ("overview", "", ".needs", "Configuration drift on 3 of 11 instances"),
        (
            "deployments",
            "/deployments",
            "tbody tr:first-child",
            "Failed: the status check failed",
        ),
        ("shop", "/deployments/shop-eu", ".legend", "11 started"),
        ("deployment", "/deployments/staging", ".head .main", "Resume install"),
        (
            "sick",
            "/deployments/outlet",
            "aside .say",
            "Its status check failed: port 8443 does not respond (exit code 1)",
        ),
        ("execution", &failed, ".head", "FATAL: password authentication failed"),
        ("retry", &retrying, ".head", "(attempt 2 of 10)"),
        (
            "executions",
            "/executions?status=retrying",
            "tbody tr:only-child",
            "Shop APAC",
        ),
        (
            "events",
            "/events?level=error",
            ".log li:has(a:text('Shop staging'))",
            "FATAL",
        ),
        (
            "audit",
            "/audit?ref_table=deployments",
            "tbody tr:first-child",
            "Refused (400)",
        ),
    ] {
        estate.open(page).wait_for_text(selector, text);
        for (theme, width, height) in [("dark", 1440, 900), ("light", 375, 800), ("light", 1440, 900)] {
            browser.resize(width, height);
            let overflows = browser.evaluate(
                "const root = document.documentElement;
                root.dataset.theme = given;
                return root.scrollWidth > innerWidth;",
                theme,
            );
            browser.screenshot_into("CONCLAVE_ALL_PICTURES", &format!("{name}-{theme}-{width}"));
            assert_eq!(overflows, false, "{page} is wider than {width} pixels");
        }
        if ["overview", "deployments", "shop", "deployment", "execution"].contains(&name) {
            browser.screenshot(name);
        }
        estate.assert_no_findings();
    }

    estate
        .open("/events")
        .wait_for_text(".picture g:has(.bad) >> nth=0", "error");
    estate
        .open(&execution("shop-eu").await)
        .click("a:text('Show critical path')");
    browser.wait_for_text(".time li:has(.path) >> nth=0", "orders_db");
    assert_eq!(
        browser.evaluate("return document.querySelectorAll('.time .path').length;", ""),
        2
    );
    browser.screenshot_into("CONCLAVE_ALL_PICTURES", "critical-path");
    estate.open("/deployments").click("summary:text('Columns')");
    browser.click("a:text('Hide site')");
    browser.wait_for_text("main:not(:has(td:text-is('frankfurt'))) tbody", "Shop EU");
    estate
        .open("/api")
        .click("li:has(code:text-is('GET /deployments')) summary");
    browser.fill_and_submit(
        "details[open] [name=path]",
        "/deployments?id=outlet&_include=display_name",
    );
    browser.wait_for_text("pre[role=status]", r#""display_name": "Outlet""#);
    browser.screenshot_into("CONCLAVE_ALL_PICTURES", "api-trial");

    // The topology uses the width of the page, zooms, and opens any instance.
    estate.open("/deployments/shop-eu");
    let measure = |selector: &str, field: &str| {
        browser
            .evaluate(
                &format!("return document.querySelector(given).getBoundingClientRect().{field};"),
                selector,
            )
            .as_f64()
            .unwrap()
    };
    let width = measure(".plan", "width");
    assert!(width > measure(".plan", "height") * 1.5);
    browser.click("[aria-label='Zoom in']");
    assert!(measure(".plan", "width") > width * 1.2);
    browser.click(".cells a");
    browser.wait_for_text("aside .say", "Started");
    browser.resize(375, 800);
    browser.click(".actions summary");
    assert!(measure(".actions .menu", "left") >= 0.0 && measure(".actions .menu", "right") <= 375.0);
}
