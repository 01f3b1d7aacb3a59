//! As each role, the API accepts every action that a page offers, and refuses every one that it shows as unavailable.

use std::collections::BTreeSet;

use conclave_chaos_tests::Api;
use serde::Deserialize;
use serde_json::{Value, json};

use super::browser::Browser;
use super::estate::Estate;
use super::roles::TENANT;

const PASSWORD: &str = "secret-enough";
const APP: &str = r##"
inputs: {create: {default: "#!/bin/sh\ntrue"}}
node_templates:
  app:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create:
          implementation: script.script_runner.tasks.run
          inputs: {script_source: {get_input: create}}
          executor: central_deployment_agent
          max_retries: 0
"##;

const READ_ACTIONS: &str = "const request = Object.assign(new XMLHttpRequest(), { responseType: 'document' });
    request.open('GET', given);
    await new Promise((onload, onerror) => Object.assign(request, { onload, onerror }).send());
    const find = (selector) => [...request.response.querySelectorAll(selector)];
    return {
        unavailable: find('.unavailable').map((button) => [button.textContent, button.dataset.request]),
        available: find('main form[method=post]:not(.form, .find, [data-derives]) button[name]').map((button) => [
            button.form.getAttribute('action') ?? given,
            [...[...button.form.querySelectorAll('[type=hidden]'), button]]
                .map(({ name, value }) => new URLSearchParams([[name, value]])).join('&'),
        ]),
    };";
const SUBMIT: &str = "const [url, fields] = JSON.parse(given);
    const response = await fetch(url, { method: 'POST', body: new URLSearchParams(fields), redirect: 'manual' });
    return response.ok || response.type === 'opaqueredirect' ? null : (await response.text()).split('<main')[1];";

#[derive(Deserialize)]
struct Actions {
    /// The caption of each, and the request that the API has refused.
    unavailable: Vec<(String, String)>,
    /// The URL and the fields of each.
    available: Vec<(String, String)>,
}

fn actions_of(browser: &Browser, page: &str) -> Actions {
    serde_json::from_value(browser.evaluate(READ_ACTIONS, page)).unwrap()
}

/// Creates objects in the states that limit actions. Their names end with `suffix`.
async fn create_objects(api: &Api, suffix: &str) {
    let send = async |request: &str, body: Value| {
        let body = serde_json::from_str(&body.to_string().replace('@', suffix)).unwrap();
        api.send(&request.replace('@', suffix), body).await
    };
    send("PUT /secrets/plain@", json!({"value": "text"})).await;
    send(
        "PUT /secrets/hidden@",
        json!({"value": "text", "is_hidden_value": true}),
    )
    .await;
    send("PUT /sites/site@", json!({})).await;
    send(
        "PUT /webhooks/hook@",
        json!({"url": "https://127.0.0.1:1/", "labels": ["none"]}),
    )
    .await;
    send("PUT /deployment-groups/group@", json!({})).await;
    let labels = |key: &str, value: &str| json!([{key: value}]);
    for (name, settings, workflow) in [
        ("new", json!({}), None),
        ("parent", json!({}), Some("install")),
        (
            "child",
            json!({"labels": labels("csys-obj-parent", "parent@")}),
            Some("install"),
        ),
        (
            "protected",
            json!({"labels": labels("csys-deletion-protection", "true")}),
            Some("install"),
        ),
        (
            "failed",
            json!({"inputs": {"create": "#!/bin/sh\nfalse"}}),
            Some("install"),
        ),
        (
            "running",
            json!({"inputs": {"create": "#!/bin/sh\nsleep 600"}}),
            Some("install"),
        ),
    ] {
        let mut body = settings;
        body["blueprint_id"] = json!("app");
        send(&format!("PUT /deployments/{name}@"), body).await;
        if let Some(workflow) = workflow {
            let execution = api.start(&format!("{name}{suffix}"), workflow, json!({})).await;
            if name != "running" {
                api.finish(&execution["id"]).await;
            }
        }
    }
    for (name, enabled) in [("active", true), ("paused", false)] {
        let schedule = json!({"workflow_id": "check_status", "since": "+1 day", "count": 1, "enabled": enabled});
        send(
            &format!("PUT /execution-schedules/{name}@?deployment_id=protected@"),
            schedule,
        )
        .await;
    }
}

async fn create_shared_objects(estate: &Estate) {
    let api = &estate.api;
    let snapshot = api.send("PUT /snapshots/monday", json!({})).await;
    api.succeed(&snapshot["id"]).await;
    api.upload("app", APP, &[]).await;
    api.upload(
        "library",
        "node_types: {Part: {derived_from: cloudify.nodes.Root}}",
        &[],
    )
    .await;
    let importing = "tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml, 'lib--blueprint:library']";
    let files = [("blueprint.yaml", importing.to_owned())];
    conclave_chaos_tests::upload(&api.0, "importing", &files.into())
        .await
        .unwrap();
    for tenant in ["empty", "other"] {
        api.send(&format!("POST /tenants/{tenant}"), json!({})).await;
    }
    let other = Api(api.0.clone().in_tenant("other"));
    other
        .send("PUT /secrets/global", json!({"value": "text", "visibility": "global"}))
        .await;
    for group in ["unused", "team"] {
        api.send("POST /user-groups", json!({"group_name": group})).await;
    }
    for username in ["idle", "viewer", "operations", "user", "manager"] {
        api.send("PUT /users", json!({"username": username, "password": PASSWORD}))
            .await;
        if username != "idle" {
            let member = json!({"tenant_name": "default_tenant", "username": username, "role": username});
            api.send("PUT /tenants/users", member).await;
        }
    }
    api.send(
        "PUT /user-groups/users",
        json!({"group_name": "team", "username": "viewer"}),
    )
    .await;
}

/// Returns the audit log's size and the last transaction that has locked or changed each idle deployment.
async fn traces(estate: &Estate) -> Vec<String> {
    let sql = "SELECT count(*)::text FROM api_audit_log
        UNION ALL (SELECT xmin || ' ' || xmax FROM deployments WHERE id NOT LIKE 'running%' ORDER BY id)";
    estate.test.database(1).run(sql).await.unwrap()
}

/// Sends the request of each unavailable action. Returns the pages and captions of those.
async fn assert_refusals(user: &Api, browser: &Browser, pages: &[String]) -> BTreeSet<String> {
    let mut refused = BTreeSet::new();
    for page in pages {
        for (caption, request) in actions_of(browser, page).unavailable {
            let [method, path, body] = request.splitn(3, ' ').collect::<Vec<_>>()[..] else {
                panic!("{request}")
            };
            let response = user
                .try_send(&format!("{method} {path}"), serde_json::from_str(body).unwrap())
                .await;
            let is_withheld = |secret: &Value| method == "GET" && secret["value"] == "";
            assert!(
                response.as_ref().map_or(true, is_withheld),
                "{page}: {request} was accepted"
            );
            refused.insert(format!("{caption} {}", path.split('?').next().unwrap()));
        }
    }
    refused
}

/// Uses each available action once, including those that an earlier one makes available. Returns their number.
fn use_actions(browser: &Browser, pages: &[String], is_spared: impl Fn(&str) -> bool) -> usize {
    let mut used = BTreeSet::new();
    for page in pages {
        loop {
            let mut available = actions_of(browser, page).available.into_iter();
            let Some(action) = available.find(|action| !used.contains(action) && !is_spared(&action.1)) else {
                break;
            };
            let refusal = browser.evaluate(SUBMIT, &json!(action).to_string());
            // An execution can end between the page and the request.
            let is_offered = || actions_of(browser, page).available.contains(&action);
            assert!(refusal.is_null() || !is_offered(), "{page}: {action:?}: {refusal}");
            used.insert(action);
        }
    }
    used.len()
}

#[tokio::test(flavor = "multi_thread")]
async fn available_actions_are_accepted_and_unavailable_ones_are_refused() {
    let estate = Estate::start().await;
    let browser = &estate.browser;
    create_shared_objects(&estate).await;
    let admin = estate.test.cluster.admin();
    #[rustfmt::skip]
    let expectations: [(&str, &[&str]); 5] = [
        ("viewer", &[]),
        ("operations", &["Resume /execution-schedules/paused-operations", "Uninstall /executions"]),
        ("user", &["Show /secrets/hidden-user", "Change value /secrets/hidden-user", "Delete /secrets/global",
            "Delete /blueprints/library", "Force delete /deployments/protected-user"]),
        ("manager", &["Delete /blueprints/app"]),
        ("admin", &["Delete /users/admin", "Delete /tenants/other", "Delete /user-groups/team",
            "Restore /snapshots/monday/restore", "Update /deployment-updates/running-admin/update/initiate"]),
    ];
    for (role, expected) in expectations {
        let suffix = format!("-{role}");
        create_objects(&estate.api, &suffix).await;
        let password = if role == "admin" {
            admin.password.expose()
        } else {
            PASSWORD
        };
        browser.log_in(&estate.url("/password"), role, password);
        browser.wait_for_text(".bar", role);
        let own = estate.api.column(&format!("/deployments?_search={suffix}"), "id").await;
        let executions = estate
            .api
            .column(
                &format!("/executions?deployment_id={}", own.join("&deployment_id=")),
                "id",
            )
            .await;
        let is_relevant = |page: &str| match Vec::from_iter(page[TENANT.len()..].split('/'))[..] {
            ["", "deployments", id, ..] => own.iter().any(|own| own == id),
            ["", "executions", id] => executions.iter().any(|own| own == id),
            _ => true,
        };
        let before = traces(&estate).await;
        let mut pages = Vec::from_iter(browser.crawl_where(|page| !page.contains('?') && is_relevant(page)));
        assert_eq!(traces(&estate).await, before, "a check has written or locked something");

        // The console's requests have a token, with which a user cannot change the own password.
        let session = estate.api.column("/tokens?_sort=-created_at", "id").await.remove(0);
        let with_password = Api(estate.api.0.clone().as_user(role, password));
        let token = with_password.send("POST /tokens", json!({})).await;
        let user = Api(with_password.0.with_token(token["value"].as_str().unwrap()));
        let refused = assert_refusals(&user, browser, &pages).await;
        let missing = Vec::from_iter(expected.iter().filter(|action| !refused.contains(**action)));
        assert!(missing.is_empty(), "{role}: {missing:?} are not in {refused:#?}");

        // The later roles need the blueprints and this session. `forms` restores a snapshot.
        pages.retain(|page| role == "admin" || !page.contains("/blueprints/"));
        let used = use_actions(browser, &pages, |fields| {
            fields.contains(&session) || fields.ends_with("=Restore")
        });
        assert_eq!(used > 3, role != "viewer", "{role} has used {used} actions");
    }
}
