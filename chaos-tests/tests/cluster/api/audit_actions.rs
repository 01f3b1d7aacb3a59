//! The actions and outcomes that the audit log shows, and its limit on refused requests.

use std::time::Duration;

use bytes::Bytes;
use conclave_chaos_tests::{Api, Cfy, TestCluster, wait_for};
use conclave_rest::Audit;
use serde_json::{Value, json};

use super::atomic_requests::sql;
use super::every_route::{PASSWORD, member, requests};

const TIMEOUT: Duration = Duration::from_secs(120);

async fn latest_entry(admin: &Api) -> Value {
    admin.list("/audit?order_by=id&desc=true&size=1").await.remove(0)
}

/// Returns the entries with an action, each as `CREATOR OUTCOME TENANT:ID`.
async fn entries_of(admin: &Api, action: &str) -> Vec<String> {
    let mut found = Vec::new();
    for entry in admin.list("/audit?size=0").await {
        let text = |pointer| entry.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
        if entry["action"] == action {
            let object = [text("/ref_identifier/tenant_name"), text("/ref_identifier/id")].join(":");
            found.push([text("/creator_name"), text("/outcome"), &object].join(" "));
        }
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn every_changing_route_records_its_action_and_outcome() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    // The users take turns, so that none reaches the limit on refusals. They have no role, and can destroy nothing.
    let mut users = Vec::new();
    for name in ["ada", "bob", "eve"] {
        let user = json!({"username": name, "password": PASSWORD});
        admin.send("PUT /users", user).await;
        users.push((name, test.client(1).as_user(name, PASSWORD)));
    }
    let mut users = users.iter().cycle();
    let requests = requests(&admin, &Default::default()).await;
    let routes = conclave_rest::routes().iter();
    for route in routes.filter(|route| route.action.is_some()) {
        let is_for_route =
            |request: &&super::every_route::Request| request.route == route.path && route.method == *request.method;
        let request = requests.iter().find(is_for_route).expect(route.path);
        let (name, client) = users.next().unwrap();
        let body = Bytes::from(request.body.to_string());
        let response = client.call(&request.method, &request.url, body, TIMEOUT).await.unwrap();
        assert!(route.audit != Audit::Exempt || response.status == 403);

        let entry = latest_entry(&admin).await;
        let path = request.url.split('?').next().unwrap().replace("/api/v3.1", "");
        assert_eq!(entry["request"], format!("{} {path}", request.method));
        assert!(
            entry["creator_name"] == *name && entry["status"] == response.status,
            "{entry}"
        );
        let action = entry["action"].as_str().unwrap();
        let is_variant = |part: &str| route.action_variants.iter().any(|(_, _, variant)| *variant == part);
        assert!(
            route.action == Some(action) || action.split(", ").all(is_variant),
            "{entry}"
        );
        match response.status {
            401 | 403 => assert_eq!(entry["operation"], format!("denied: {action}")),
            400.. => assert_eq!(entry["operation"], format!("refused: {action}")),
            _ => assert_eq!(entry["outcome"], "done"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cfy_shows_actions_refusals_and_entries_of_earlier_releases() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    let as_version_6 = "INSERT INTO audit_log (creator_name, operation, ref_table, ref_identifier, request, status,
        source) VALUES ('admin', 'delete', 'sites', '{\"id\": \"gone\"}', 'DELETE /sites/gone', 204, '::1'),
            ('admin', 'delete', 'sites', '{\"id\": \"kept\"}', 'DELETE /sites/kept', 400, '::1')";
    sql(&test, as_version_6).await;
    admin.send("POST /tenants/shop", json!({})).await;
    let viewer = member(&test, "shop", "viewer").await;
    viewer.assert_rejected("DELETE /sites/rome", json!({}), &["403"]).await;
    viewer.assert_rejected("GET /users", Value::Null, &["403"]).await;
    admin.assert_rejected("DELETE /tenants/shop", json!({}), &["409"]).await;
    let membership = json!({"username": "shop-viewer", "tenant_name": "shop"});
    admin.send("DELETE /tenants/users", membership).await;
    let stranger = Api(test.client(1).as_user("mallory", "wrong"));
    let user = json!({"username": "backdoor", "password": PASSWORD});
    stranger.assert_rejected("PUT /users", user, &["401"]).await;

    let (has_succeeded, table) = Cfy::admin(&test, "admin", 1).run(&["auditlog", "list"]);
    assert!(has_succeeded, "{table}");
    let cells = |line: &str| Vec::from_iter(line.split('|').skip(1).take(3).map(str::trim)).join("|");
    let rows: Vec<String> = table.lines().map(cells).collect();
    for expected in [
        "delete|sites:gone|admin",
        "refused: delete|sites:kept|admin",
        "create|shop:tenants:shop|admin",
        "create|users:shop-viewer|admin",
        "assign role|shop:tenants:shop|admin",
        "denied: delete site|shop:sites:rome|shop-viewer",
        "refused: delete tenant|shop:tenants:shop|admin",
        "revoke role|shop:tenants:shop|admin",
        "denied: create user|users:backdoor|unverified:mallory",
    ] {
        assert!(rows.iter().any(|row| row == expected), "{expected} is not in {table}");
    }
    assert_eq!(entries_of(&admin, "read users").await, ["shop-viewer denied :"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_log_records_each_way_to_read_a_secret_and_to_write_a_file() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    for key in ["direct", "output", "evaluated", "unread"] {
        let secret = json!({"value": "confidential", "visibility": "global"});
        admin.send(&format!("PUT /secrets/{key}"), secret).await;
    }
    let blueprint = "node_templates: {}\noutputs: {url: {value: {get_secret: output}}}";
    admin.deploy("app", blueprint, &[]).await;
    let viewer = member(&test, "default_tenant", "viewer").await;
    admin.send("POST /tenants/shop", json!({})).await;
    let user = member(&test, "shop", "user").await;

    for _ in 0..2 {
        assert_eq!(user.get("/secrets/direct").await["value"], "confidential");
        admin.get("/deployments/app/outputs").await;
    }
    let evaluation = json!({"deployment_id": "app", "payload": {"x": {"get_secret": "evaluated"}}});
    admin.send("POST /evaluate/functions", evaluation).await;
    admin.get("/secrets").await;
    admin.get("/secrets/unread?_skip_value=true").await;
    viewer.get("/deployments/app/outputs").await;
    viewer.get("/secrets/unread").await;
    assert_eq!(
        entries_of(&admin, "read secret value").await,
        [
            "shop-user done default_tenant:direct",
            "admin done default_tenant:output",
            "shop-user done default_tenant:direct",
            "admin done default_tenant:evaluated",
            "default_tenant-viewer denied default_tenant:unread",
        ]
    );

    let connection = json!({"url": "https://vault.invalid", "token": "confidential", "path": "apps"});
    let provider = json!({"name": "vault", "type": "vault", "connection_parameters": connection});
    admin.send("PUT /secrets-providers", provider).await;
    admin.get("/secrets-providers/vault").await;
    let reads = entries_of(&admin, "read provider credentials").await;
    assert_eq!(reads, ["admin done default_tenant:vault"]);

    let file = "deployments/default_tenant/app/note.txt";
    for api in [&admin, &viewer] {
        let url = format!("/resources/{file}");
        api.0.call_raw("PUT", &url, "text".into(), TIMEOUT).await.unwrap();
    }
    let expected = [
        format!("admin done default_tenant:{file}"),
        format!("default_tenant-viewer denied default_tenant:{file}"),
    ];
    assert_eq!(entries_of(&admin, "write file").await, expected);
    assert!(!admin.get("/audit").await.to_string().contains("confidential"));
}

#[tokio::test(flavor = "multi_thread")]
async fn flood_of_denied_requests_is_counted_and_hides_no_other_entry() {
    const REQUESTS: u64 = 300;
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    let flooder = member(&test, "default_tenant", "viewer").await;
    let bystander = member(&test, "default_tenant", "operations").await;
    let before = admin.list("/audit").await;
    let anonymous = Api(test.client(1).anonymous());
    for number in 0..REQUESTS {
        let request = format!("DELETE /sites/site-{number}");
        flooder.assert_rejected(&request, json!({}), &["403"]).await;
        let stranger = match number % 40 {
            0 => &Api(test.client(1).as_user(&format!("name{number}"), "wrong")),
            _ => &anonymous,
        };
        stranger.assert_rejected(&request, json!({}), &["401"]).await;
    }
    bystander
        .assert_rejected("DELETE /users/admin", json!({}), &["403"])
        .await;
    let denials = entries_of(&admin, "delete user").await;
    assert_eq!(denials, ["default_tenant-operations denied :admin"]);

    let entries = wait_for("the counts of suppressed requests", TIMEOUT, || async {
        let entries = admin.list("/audit?size=0").await;
        let flood = |entry: &Value| {
            let suppressed = entry["changes"]["suppressed_requests"].as_u64();
            suppressed.unwrap_or(u64::from(entry["action"] == "delete site"))
        };
        (entries.iter().map(flood).sum::<u64>() == 2 * REQUESTS).then_some(entries)
    })
    .await;
    assert_eq!(entries[..before.len()], before);
    // The user and the address each have their budget and one count.
    assert_eq!(entries.len() - before.len(), (100 + 1) + (20 + 1) + denials.len());
    let counts = ["suppressed: 200 requests", "suppressed: 280 requests"];
    Cfy::admin(&test, "admin", 1).assert_output(&["auditlog", "list"], &counts);
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_on_a_node_are_audited_also_while_the_database_is_down() {
    let test = TestCluster::minimal(1).await;
    let admin = test.api(1);
    test.conclave(1, &["cluster", "undrain", "node1"]).unwrap();
    test.conclave(1, &["cluster", "nodes"]).unwrap();
    test.stop(1).await;
    let login = test.conclave(1, &["admin", "broker-login"]).unwrap();
    test.conclave(1, &["cluster", "remove", "node7"]).unwrap_err();
    let restarted_at = conclave_runtime::clock::now();
    test.cluster.start(1).await.unwrap();

    let entries = wait_for("the entries of the commands", TIMEOUT, || async {
        let page = admin.try_send("GET /audit?ref_table=cluster", Value::Null).await.ok()?;
        let entries = page["items"].as_array()?.clone();
        (entries.last()?["outcome"] == "failed").then_some(entries)
    })
    .await;
    let operations: Vec<&Value> = entries.iter().map(|entry| &entry["operation"]).collect();
    let expected = [
        "start cluster",
        "undrain node",
        "read broker password",
        "failed: remove node",
    ];
    assert_eq!(operations, expected);
    let removal = &entries[3];
    assert_eq!(removal["ref_identifier"], json!({"id": "node7"}));
    assert!(removal["creator_name"].as_str().unwrap().starts_with("node1:"));
    let created_at = format!("{}Z", removal["created_at"].as_str().unwrap());
    assert!(created_at.parse::<jiff::Timestamp>().unwrap() <= restarted_at);
    assert!(!json!(entries).to_string().contains(login["password"].as_str().unwrap()));
}
