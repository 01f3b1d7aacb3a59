//! The tasks of a daily user: creating, scheduling, updating and returning, healing, and stopping a bulk run.

use serde_json::{Value, json};

use super::browser::Browser;
use super::estate::{Estate, FILES, SHOP};

const VALUES: &str = "
inputs:
  password: {type: string}
  key: {type: string}
  enabled: {description: Any value}
  zones: {description: Any value}
  port: {description: Any value}
node_templates: {app: {type: cloudify.nodes.Root}}
";
const VERSIONED: &str = r##"
inputs:
  size: {default: small, constraints: [{valid_values: [small, large]}]}
  debug: {type: boolean, required: false, default: true}
  database: {type: Database}
data_types:
  Database: {properties: {port: {type: integer, default: 1}, hostname: {default: db}}}
labels: {size: {values: [{get_input: size}]}}
node_types:
  App: {derived_from: cloudify.nodes.Root, properties: {size: {}}}
node_templates:
  app:
    type: App
    properties: {size: {get_input: size}}
    interfaces:
      cloudify.interfaces.lifecycle:
        delete: {implementation: "#!/bin/sh\ntrue", executor: central_deployment_agent}
"##;
const NIGHTLY_STOP: &str =
    "deployment_settings: {default_schedules: {nightly: {workflow: stop, since: +1d, recurrence: 1d}}}";
const KEY: &str = "-----BEGIN KEY-----\nabc\n-----END KEY-----\n";
const SLOW: &str = r##"
node_templates:
  app:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: "#!/bin/sh\nsleep 600", executor: central_deployment_agent}
"##;

/// Takes pictures at a desktop's and a phone's width, and checks that the page fits the phone.
pub(super) fn look(estate: &Estate, name: &str) {
    let browser = &estate.browser;
    estate.assert_no_findings();
    for (width, suffix) in [(390, "-phone"), (1280, "")] {
        browser.resize(width, 1400);
        let overflows = "return document.documentElement.scrollWidth > innerWidth;";
        assert_eq!(browser.evaluate(overflows, ""), false, "{name}{suffix}");
        browser.screenshot_into("CONCLAVE_ALL_PICTURES", &format!("{name}{suffix}"));
    }
}

fn count(browser: &Browser, selector: &str) -> Value {
    browser.run("return page.locator(a).count()", &[selector])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deployment_gets_its_values_its_place_and_a_schedule() {
    let estate = Estate::start().await;
    let api = &estate.api;
    api.upload("values", VALUES, &[]).await;
    api.send("PUT /secrets/db", json!({"value": "swordfish"})).await;
    api.send("PUT /sites/berlin", json!({})).await;
    estate.create("eu", json!({})).await;
    let browser = estate.open("/blueprints/values/deploy");
    for (name, text) in [
        ("parent", "eu"),
        ("labels", "team=web\nenv=a,b"),
        ("input.password", "{get_secret: db}"),
        ("input.key", KEY),
        ("input.enabled", "false"),
        ("input.zones", "[a, b]"),
        ("input.port", "\"8080\""),
    ] {
        browser.fill(&format!("[name='{name}']"), text);
    }
    browser.select("[name=site]", "berlin");
    browser.click(".commands summary");
    browser.wait_for_text(
        "#commands",
        r"-s berlin --labels 'team:web,env:a\,b,csys-obj-parent:eu'",
    );
    look(&estate, "create");
    browser.click("button[name=then][value='']");
    browser.wait_for_text(".facts", "Parent: eu");
    let stored = api.get("/deployments/values").await;
    let expected =
        json!({"password": {"get_secret": "db"}, "key": KEY, "enabled": false, "zones": ["a", "b"], "port": "8080"});
    assert_eq!((&stored["inputs"], &stored["site_name"]), (&expected, &json!("berlin")));
    estate.open("/deployments/values?show=values");
    browser.wait_for_text(".pairs", "\"8080\"");
    look(&estate, "values");

    estate.open("/execution-schedules?new=New%20schedule&id=grow&deployment_id=eu&workflow_id=scale&since=%2B1d");
    browser.fill(
        "[name='input.parameters']",
        "{scalable_entity_name: app_host, delta: 1}",
    );
    look(&estate, "schedule");
    browser.click(".form button.main");
    browser.wait_for_text("td strong", "grow");
    let schedule = api.list("/execution-schedules").await.remove(0);
    assert_eq!(
        schedule["parameters"],
        json!({"scalable_entity_name": "app_host", "delta": 1})
    );

    api.send(
        "PUT /secrets/hosts",
        json!({"value": ["a"], "schema": {"type": "array"}}),
    )
    .await;
    estate.open("/secrets?new=Change%20value&of=key%3Dhosts");
    browser.fill("[name='input.value']", "[a, b]");
    browser.click(".form button.main");
    browser.run("await page.waitForURL(url => !url.search)", &[]);
    assert_eq!(api.get("/secrets/hosts").await["value"], json!(["a", "b"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_shows_its_differences_and_can_be_undone() {
    let estate = Estate::start().await;
    let api = &estate.api;
    estate.install("eu", json!({})).await;
    let script = FILES[0].1.replace("the price feed", "the stock feed");
    api.upload("shop-2.5", SHOP, &[("run.sh", &script), ("notes.txt", "new\n")])
        .await;
    let browser = estate.open("/deployments/eu/update");
    browser.fill("[name='input.release']", "2.5.0");
    browser.select("[name=blueprint_id]", "shop-2.5");
    browser.wait_for_text("#affected tr:has-text('app_server')", "Reinstall");
    browser.wait_for_text("#changes del", "2.4.1");
    browser.wait_for_text("#changes ins", "2.5.0");
    browser.wait_for_text("#files del", "the price feed");
    browser.wait_for_text("#files", "notes.txt added");
    look(&estate, "update-differences");
    browser.fill("[name=confirmation]", "eu");
    browser.click("[value=apply]");
    browser.wait_for_text(".say", "Succeeded");

    browser.click("a:text('Return to the previous version')");
    browser.wait_for_text("h1", "Return to the previous version");
    browser.wait_for_text("#affected tr:has-text('app_server')", "Reinstall");
    browser.click("[name=reinstall][value=skip_reinstall]");
    browser.wait_for_text("#changes ins", "2.4.1");
    browser.wait_for_text("#pending", "app_server");
    browser.wait_for_text(".say", "3 instances left for a later update");
    look(&estate, "update-return");
    browser.click("[value=apply]");
    browser.wait_for_text(".say", "Succeeded");
    let stored = api.get("/deployments/eu").await;
    assert_eq!(
        (&stored["blueprint_id"], &stored["inputs"]["release"]),
        (&json!("shop-2.4"), &json!("2.4.1"))
    );
    estate.open("/deployments/eu");
    browser.wait_for_text("aside .say", "An update has skipped a change");
    look(&estate, "pending");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_update_form_follows_the_selected_blueprint_and_gives_consent() {
    let estate = Estate::start().await;
    let api = &estate.api;
    api.upload("app", VERSIONED, &[]).await;
    let inputs_at_creation = json!({"size": "small"});
    let creation = json!({"blueprint_id": "app", "inputs": inputs_at_creation});
    api.send("PUT /deployments/app", creation).await;
    api.run("app", "install", json!({})).await;
    let instance = api.column("/node-instances?node_id=app", "id").await.remove(0);
    for (id, workers, size) in [("v2", 2, "small"), ("v3", 3, "medium")] {
        let inputs = format!("inputs:\n  workers: {{type: integer, default: {workers}}}\n");
        let text = VERSIONED.replace("inputs:\n", &inputs).replace("small", size);
        api.upload(id, &format!("{text}{NIGHTLY_STOP}"), &[]).await;
    }
    let browser = estate.open("/deployments/app/update");
    browser.select("[name=blueprint_id]", "v2");
    browser.wait_for_text("#changes h3:has-text('inputs.workers') + pre ins", "2");
    browser.select("[name=blueprint_id]", "v3");
    browser.wait_for_text(".field:has([name='input.size']) .ill", "valid_values");
    let workers = browser.run("return page.inputValue(a)", &["[name='input.workers']"]);
    assert_eq!(workers, "3");
    browser.select("[name='input.size']", "large");
    browser.wait_for_text("#side-effects tr:has-text('size: small')", "Remove");
    browser.wait_for_text("#side-effects tr:has-text('nightly')", "runs stop");
    browser.select("[name='input.debug']", "");
    browser.wait_for_text("#changes", "inputs.debug");
    browser.fill("[name='input.database.port']", "2");
    browser.keys("Tab");
    browser.wait_for_text("#changes", "inputs.database");
    browser.click(".commands summary");
    browser.wait_for_text(".commands", &format!("-r {instance}"));
    look(&estate, "update-labels");
    browser.fill("[name=confirmation]", "app");
    browser.click("[value=apply]");
    browser.wait_for_text(".say", "Succeeded");
    let inputs = json!({"workers": 3, "size": "large", "debug": null, "database": {"port": 2, "hostname": "db"}});
    assert_eq!(api.get("/deployments/app").await["inputs"], inputs);

    browser.click("a:text('Return to the previous version')");
    browser.wait_for_text("#side-effects tr:has-text('nightly')", "Remove");
    browser.fill("[name=confirmation]", "app");
    browser.click("[value=apply]");
    browser.wait_for_text(".say", "Succeeded");
    let stored = api.get("/deployments/app").await;
    assert_eq!(stored["inputs"]["database"]["port"], 1);
    assert_eq!(stored["labels"][0]["value"], "small");
    let given = api.get("/deployments/app?include_given_inputs=true").await["given_inputs"].take();
    assert_eq!(given, inputs_at_creation, "the others follow their defaults again");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_heal_that_may_delete_needs_a_confirmation() {
    let estate = Estate::start().await;
    estate.install("eu", json!({})).await;
    let redis = estate.api.column("/node-instances?node_id=redis", "id").await.remove(0);
    let browser = estate.open("/deployments/eu/run?workflow=heal");
    browser.click(".commands summary");
    browser.wait_for_text("#commands", "heal -d eu -t");
    browser.select("[name='input.allow_reinstall']", "true");
    browser.wait_for_text("#commands", r#"-p '{"allow_reinstall":true}'"#);
    browser.wait_for_text("#loss", "up to 3 instances (3 of app_server) if checks or repairs fail");
    browser.fill("[name='input.node_instance_id']", &redis);
    browser.wait_for_text("#loss", "This deletes 1 instance (1 of redis)");
    look(&estate, "heal");
    browser.fill_and_submit("[name=confirmation]", "eu");
    browser.wait_for_text(".say", "Succeeded");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bulk_run_is_followed_and_cancelled_as_a_whole() {
    let estate = Estate::start().await;
    let api = &estate.api;
    api.upload("slow", SLOW, &[]).await;
    let size = std::env::var("CONCLAVE_BULK_SIZE").map_or(8, |size| size.parse().unwrap());
    let group = json!({"blueprint_id": "slow", "new_deployments": vec![json!({}); size]});
    api.send("PUT /deployment-groups/all", group).await;
    let browser = estate.open("/bulk?all=true");
    browser.select("#workflow", "install");
    browser.click(".commands summary");
    browser.wait_for_text("#commands", "execution-groups");
    browser.fill_and_submit("[name=confirmation]", &size.to_string());
    browser.wait_for_text(".head .say", &format!("5 running, {} waiting", size - 5));
    look(&estate, "bulk-progress");
    browser.click("button:text('Cancel all')");
    browser.wait_for_text(".head .say", &format!("was cancelled. {size} cancelled"));
    assert_eq!(count(browser, "button:text('Cancel all')"), 0);
}
