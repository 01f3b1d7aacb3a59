//! Submits every form of the console, and checks the action that the audit log shows for it.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use conclave_chaos_tests::{TestCluster, pack_plugin, package_dir};
use conclave_net::HttpsClient;
use http_body_util::Full;
use serde_json::{Value, json};

use super::atomic_requests::{BLUEPRINT, create_token, sql};

const TIMEOUT: Duration = Duration::from_secs(120);
const MISSING: &str = "00000000-0000-4000-8000-000000000000";
const UPLOAD: &str = "--b\r\nContent-Disposition: form-data; name=\"id\"\r\n\r\nuploaded\r\n\
    --b\r\nContent-Disposition: form-data; name=\"archive\"; filename=\"a.zip\"\r\n\r\ninvalid\r\n--b--\r\n";

/// The page, the fields and the expected action of each form, in an order in which their objects exist. The API refuses
/// some of these requests, which the audit log records under the same action. `UPLOAD` stands for a file.
#[rustfmt::skip]
const FORMS: &[(&str, &str, &str)] = &[
    ("/tenants", "new=New tenant&input.name=shop", "create tenant"),
    ("/users", "new=New user&input.username=ada&input.password=long-enough", "create user"),
    ("/users", "new=Assign role&input.username=ada&input.tenant_name=shop&input.role=user", "assign role"),
    ("/users", "new=Change role&input.username=ada&input.tenant_name=shop&input.role=viewer", "change role"),
    ("/users", "new=Revoke role&input.username=ada&input.tenant_name=shop", "revoke role"),
    ("/users", "new=Set password&of=username=ada&input.password=long-enough", "change password"),
    ("/users", "new=Edit&of=username=ada&input.role=sys_admin", "change system role"),
    ("/users", "new=Link to provider&input.username=ada&input.subject=1", "link single sign-on account"),
    ("/users", "action=Unlock&of=username=ada", "unlock user"),
    ("/users", "action=Deactivate&of=username=ada", "deactivate user"),
    ("/users", "action=Activate&of=username=ada", "activate user"),
    ("/user-groups", "new=New group&input.group_name=team", "create group"),
    ("/user-groups", "new=Add member&input.group_name=team&input.username=ada", "add member"),
    ("/user-groups", "new=Remove member&input.group_name=team&input.username=ada", "remove member"),
    ("/user-groups", "new=Assign role&input.group_name=team&input.tenant_name=shop&input.role=user",
        "assign group role"),
    ("/user-groups", "new=Change role&input.group_name=team&input.tenant_name=shop&input.role=viewer",
        "change group role"),
    ("/user-groups", "new=Revoke role&input.group_name=team&input.tenant_name=shop", "revoke group role"),
    ("/user-groups", "new=Edit&of=name=team&input.oidc_group=staff", "update group"),
    ("/user-groups", "action=Delete&of=name=team", "delete group"),
    ("/users", "action=Delete&of=username=ada", "delete user"),
    ("/tenants", "action=Delete&of=name=shop", "delete tenant"),
    ("/tokens", "new=New token&input.description=ci", "create token"),
    ("/tokens", "action=Delete&of=id=TOKEN", "revoke token"),
    ("/cli", "", "create token"),
    ("/password", "current=wrong&password=long-enough&repeated=long-enough", "change password"),
    ("/secrets", "new=New secret&input.key=pin&input.value=1234", "create secret"),
    ("/secrets", "new=Change value&of=key=pin&input.value=4321", "update secret"),
    ("/secrets", "action=Show&of=key=pin", "read secret value"),
    ("/secrets", "action=Delete&of=key=pin", "delete secret"),
    ("/sites", "new=New site&input.name=rome", "create site"),
    ("/sites", "new=Edit&of=name=rome&input.location=41.9,12.5", "update site"),
    ("/sites", "action=Delete&of=name=rome", "delete site"),
    // The egress filter rejects this address, so nothing is sent.
    ("/webhooks", "new=New webhook&input.name=chat&input.url=http://127.0.0.1:1/", "save webhook"),
    ("/webhooks", "new=Edit&of=name=chat&input.format=slack", "update webhook"),
    ("/webhooks", "action=Send test&of=name=chat", "test webhook"),
    ("/webhooks", "action=Delete&of=name=chat", "delete webhook"),
    ("/upload", "UPLOAD", "upload blueprint"),
    ("/upload/plugins", "UPLOAD", "upload plugin"),
    ("/upload/snapshots", "UPLOAD", "upload snapshot"),
    ("/plugins", "action=Delete&of=PLUGIN", "delete plugin"),
    ("/blueprints/app/deploy", "id=shop&display_name=shop&yaml=version: 2", "create deployment"),
    ("/deployments/app/edit", "display_name=App&visibility=tenant", "update deployment"),
    ("/deployments/app/policies", "action=pause", "pause policies"),
    ("/deployments/app/update", "", "preview deployment update"),
    ("/execution-schedules", "new=New schedule&input.id=later&input.deployment_id=app&input.workflow_id=install\
        &input.since=2099-01-01 00:00", "create schedule"),
    ("/execution-schedules", "new=Edit&of=id=later%26deployment_id=app&input.slip=5", "update schedule"),
    ("/execution-schedules", "action=Pause&of=id=later%26deployment_id=app", "pause schedule"),
    ("/execution-schedules", "action=Resume&of=id=later%26deployment_id=app", "resume schedule"),
    ("/execution-schedules", "action=Delete&of=id=later%26deployment_id=app", "delete schedule"),
    ("/deployment-groups", "action=Delete&of=id=all", "delete deployment group"),
    ("/deployments/app/run", "workflow=install", "start execution"),
    ("/bulk", "workflow=install&on.app=on&confirmation=1", "start execution group"),
    ("/executions", "group=MISSING", "cancel execution group"),
    ("/executions/MISSING", "action=kill", "kill execution"),
    ("/deployments/missing", "action=Delete", "delete deployment"),
    ("/blueprints/app", "action=Delete", "delete blueprint"),
    ("", "", "start execution"),
    ("/api", "operation=GET /secrets/{key}&path=/secrets/kept", "read secret value"),
    ("/log-bundles", "new=New log bundle&input.id=logs", "create log bundle"),
    ("/log-bundles", "action=Delete&of=id=logs", "delete log bundle"),
    ("/snapshots", "new=New snapshot&input.id=copy", "create snapshot"),
    ("/snapshots", "action=Restore&of=id=failed", "restore snapshot"),
    ("/snapshots", "action=Delete&of=id=failed", "delete snapshot"),
    ("/cluster/invite", "name=node2&address=127.0.0.2", "invite node"),
    ("/cluster", "action=Make active&of=missing", "make node active"),
    ("/cluster", "action=Drain&of=missing", "drain node"),
    ("/cluster", "action=Undrain&of=missing", "undrain node"),
    ("/cluster", "action=Restart&of=missing", "restart node"),
    ("/cluster", "action=Remove&of=missing", "remove node"),
    ("/cluster", "action=Enter maintenance mode", "enter maintenance mode"),
    ("/cluster", "action=End maintenance mode", "end maintenance mode"),
    ("/cluster", "action=Rolling restart", "start rolling restart"),
];

/// Reads the database, because the API refuses this request during maintenance.
async fn latest_entry(test: &TestCluster) -> Value {
    let rows = sql(test, "SELECT object::text FROM api_audit_log ORDER BY id DESC LIMIT 1").await;
    serde_json::from_str(&rows[0]).unwrap()
}

fn console_source(file: &str) -> String {
    let pages = package_dir().join("../crates/manager/console/src/pages");
    std::fs::read_to_string(pages.join(file)).unwrap()
}

/// Returns the string literal at the start of a text.
fn leading_literal(text: &str) -> Option<&str> {
    text.trim_start().strip_prefix('"')?.split('"').next()
}

fn matches_route(route: &str, page: &str) -> bool {
    let (route, page) = (route.trim_end_matches('/').split('/'), page.split('/'));
    route.clone().count() == page.clone().count()
        && route.zip(page).all(|(part, given)| part == "{id}" || part == given)
}

#[test]
fn audit_test_lists_every_form_of_the_console() {
    let mut missing = BTreeSet::new();
    let routes = console_source("mod.rs");
    let with_forms = routes.split(".route(").skip(1).filter(|route| route.contains(".post("));
    for route in with_forms.map(|route| leading_literal(route).unwrap()) {
        if !FORMS.iter().any(|(page, ..)| matches_route(route, page)) {
            missing.insert(route.to_owned());
        }
    }
    let mut labels = 0;
    let resources = package_dir().join("../crates/manager/console/src/pages/resources");
    for file in resources.read_dir().unwrap() {
        let source = std::fs::read_to_string(file.unwrap().path()).unwrap();
        for resource in source.split("entry: entry(").skip(1) {
            let path = leading_literal(resource).unwrap();
            for (constructor, field) in [("form(", "new"), ("edit(", "new"), ("action(", "action")] {
                for label in resource.split(constructor).skip(1).filter_map(leading_literal) {
                    let button = format!("{field}={label}&");
                    labels += 1;
                    if !FORMS
                        .iter()
                        .any(|(page, fields, _)| *page == path && fields.starts_with(&button))
                    {
                        missing.insert(format!("{path} {label}"));
                    }
                }
            }
        }
    }
    assert!(labels > 30 && missing.is_empty(), "{missing:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_form_of_the_console_has_its_audit_action() {
    let test = TestCluster::in_process(1).await;
    let admin = test.api(1);
    let snapshot = admin.send("PUT /snapshots/failed", json!({})).await;
    admin.succeed(&snapshot["id"]).await;
    admin.send("PATCH /snapshots/failed", json!({"status": "failed"})).await;
    admin.deploy("app", BLUEPRINT, &[]).await;
    admin.send("PUT /deployment-groups/all", json!({})).await;
    admin.send("PUT /secrets/kept", json!({"value": "text"})).await;
    let (wagon, _) = pack_plugin(&test.dir().join("plugin"), "1.0.0");
    let wagon = Bytes::from(std::fs::read(wagon).unwrap());
    let plugin = admin.0.expect("POST", "/api/v3.1/plugins", wagon).await.unwrap();
    let plugin_key = ["package_name", "id"].map(|key| format!("{key}={}", plugin[key].as_str().unwrap()));
    let session = create_token(&test).await;
    let token = admin.send("POST /tokens", json!({})).await;

    let client = HttpsClient::trusting_file(&test.cluster.ca_file()).unwrap();
    let base = format!("{}/console/tenants/default_tenant", test.cluster.node(1).rest);
    let mut faults = Vec::new();
    for (page, fields, action) in FORMS {
        let (content_type, body) = match *fields {
            "UPLOAD" => ("multipart/form-data; boundary=b", UPLOAD.to_owned()),
            fields => {
                let fields = fields.replace("TOKEN", token["id"].as_str().unwrap());
                let fields = fields.replace("PLUGIN", &plugin_key.join("%26"));
                ("application/x-www-form-urlencoded", fields.replace("MISSING", MISSING))
            }
        };
        let request = http::Request::post(format!("{base}{}", page.replace("MISSING", MISSING)))
            .header("cookie", format!("conclave_session={session}"))
            .header("content-type", content_type)
            .body(Full::new(Bytes::from(body)))
            .unwrap();
        let previous = latest_entry(&test).await;
        let status = client.send(request, TIMEOUT).await.unwrap().status;
        let entry = latest_entry(&test).await;
        if entry["id"] == previous["id"] || entry["action"] != *action {
            faults.push(format!("{page} {fields}: {status}, and the latest entry is {entry}"));
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
}
