//! Tokens that are limited to one tenant and role.

use conclave_chaos_tests::{Api, Cfy, TestCluster};
use serde_json::{Value, json};

use super::every_route::{
    DEPLOYMENT, PASSWORD, create_objects, member, objects_of_admin, requests, running_execution, send,
};
use super::revocation::{browse, log_in};

const TENANT: &str = "default_tenant";

async fn limited(user: &Api, tenant: &str, role: &str) -> Api {
    let token = user
        .send("POST /tokens", json!({"tenant_name": tenant, "role": role}))
        .await;
    assert_eq!([&token["tenant_name"], &token["role"]], [tenant, role]);
    let client = user.0.clone().in_tenant(tenant);
    Api(client.with_token(token["value"].as_str().unwrap()))
}

/// Returns whether a route only reads, although its method is not `GET`.
fn is_query(route: &str) -> bool {
    route.starts_with("/searches/") || route.starts_with("/metrics/") || route.starts_with("/summary/")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_viewer_token_of_an_administrator_only_reads_on_every_route() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    admin.send("POST /tenants/other", json!({})).await;
    let requests = requests(&admin, &create_objects(&admin, "tenant").await).await;
    let before = objects_of_admin(&admin).await;
    let viewer = member(&test, TENANT, "viewer").await;
    let token = limited(&admin, TENANT, "viewer").await;
    let stranger = member(&test, "other", "manager").await.0.in_tenant(TENANT);
    let token_of_other = limited(&admin, "other", "manager").await.0.in_tenant(TENANT);

    // `send` also checks that no response has the administrator's hidden secret.
    for request in &requests {
        let is_read = request.method == "GET" || is_query(&request.route);
        for (token, equal_user) in [(&token.0, &viewer.0), (&token_of_other, &stranger)] {
            let (status, context) = send(token, request).await;
            if is_read {
                assert_eq!(status, send(equal_user, request).await.0, "{context}");
            } else {
                assert!(status >= 400, "{context}");
            }
        }
    }
    assert_eq!(objects_of_admin(&admin).await, before);
    assert_eq!(token.column("/deployments", "id").await, [DEPLOYMENT]);
    assert_eq!(token.column("/tenants", "name").await, [TENANT]);
    assert!(token.list("/tokens").await.is_empty());

    let blueprint = "/resources/blueprints/default_tenant/web-shop/blueprint.yaml";
    assert_eq!(token.0.get(blueprint).await.unwrap().status, 200);
    assert_eq!(token_of_other.get(blueprint).await.unwrap().status, 403);
    let file = format!("/resources/deployments/{TENANT}/{DEPLOYMENT}/new");
    let refusal = token.0.expect("PUT", &file, "text".into()).await.unwrap_err();
    assert!(refusal.to_string().contains("403"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_work_of_a_limited_token_has_no_more_rights_than_the_token() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    let other_user = member(&test, TENANT, "user").await;
    let private = json!({"visibility": "private"});
    other_user.send("PUT /sites/private", private).await;
    let token = limited(&admin, TENANT, "user").await;
    let (execution, script) = running_execution(&token).await;
    let script = Api(script);
    script.send("PUT /sites/shared", json!({})).await;
    for caller in [&token, &script] {
        assert_eq!(caller.column("/sites", "name").await, ["shared"]);
        let credentials = [
            ("POST /tokens", json!({})),
            ("POST /tokens", json!({"tenant_name": TENANT, "role": "viewer"})),
            ("POST /users/admin", json!({"password": PASSWORD})),
            ("POST /users/admin:default_tenant:user", json!({"password": PASSWORD})),
        ];
        for (request, body) in credentials {
            caller.assert_rejected(request, body, &["403"]).await;
        }
    }
    assert_eq!(limited(&admin, TENANT, "manager").await.list("/sites").await.len(), 2);

    // A schedule runs as its creator, and a policy as the creator of its deployment.
    let schedule = json!({"workflow_id": "install", "since": "2099-01-01T00:00:00.000Z", "count": 1});
    token
        .send("PUT /execution-schedules/later?deployment_id=waiting", schedule)
        .await;
    for list in ["/execution-schedules", "/deployments"] {
        assert_eq!(admin.column(list, "created_by").await, ["admin:default_tenant:user"]);
    }
    let kill = format!("POST /executions/{}", execution.as_str().unwrap());
    token.send(&kill, json!({"action": "kill"})).await;
    token.finish(&execution).await;
    let audited = admin.list("/audit?ref_table=execution_schedules").await;
    assert_eq!(audited[0]["creator_name"], "admin");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limited_token_starts_no_work_as_another_owner() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    let token = limited(&admin, TENANT, "user").await;
    let manager_token = limited(&admin, TENANT, "manager").await;
    let failing = super::node_with_create_script("node", "max_retries: 0");
    admin
        .deploy("failing", &failing, &[("create.sh", "#!/bin/sh\nexit 1")])
        .await;
    admin.upload("with-policy", super::execution_tokens::NODE, &[]).await;
    admin
        .deploy("plain", "node_templates: {node: {type: cloudify.nodes.Root}}", &[])
        .await;
    admin
        .send("PUT /deployments/guarded", json!({"blueprint_id": "with-policy"}))
        .await;
    let failed = admin.run_failing("failing", "install", json!({}), "").await["id"].take();
    let resume = |id: &Value| format!("POST /executions/{}", id.as_str().unwrap());
    let action = json!({"action": "resume"});
    for (request, body) in [
        (resume(&failed).as_str(), action.clone()),
        ("POST /deployments/guarded/policies", action.clone()),
        (
            "POST /deployment-updates/plain/update/initiate",
            json!({"blueprint_id": "with-policy"}),
        ),
    ] {
        let refusal = ["403", "rights of the creator"];
        token.assert_rejected(request, body.clone(), &refusal).await;
        manager_token.send(request, body).await;
    }
    admin.finish(&failed).await;

    let own = token.run_failing("failing", "install", json!({}), "").await["id"].take();
    token.send(&resume(&own), action).await;
    token.finish(&own).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limited_token_never_has_more_rights_than_its_user() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    admin.send("POST /tenants/team", json!({})).await;
    let user = member(&test, "team", "user").await;
    for (request, expected) in [
        (json!({"tenant_name": "team", "role": "manager"}), "only the role user"),
        (json!({"tenant_name": "team", "role": "sys_admin"}), "400"),
        (json!({"tenant_name": TENANT}), "no role in the tenant"),
        (json!({"role": "viewer"}), "needs tenant_name"),
    ] {
        user.assert_rejected("POST /tokens", request, &[expected]).await;
    }
    admin
        .assert_rejected("POST /tokens", json!({"tenant_name": "absent"}), &["404"])
        .await;
    assert_eq!(
        user.send("POST /tokens", json!({"tenant_name": "team"})).await["role"],
        "user"
    );

    admin.send("PUT /permissions/viewer/site_create", Value::Null).await;
    let viewer_token = limited(&user, "team", "viewer").await;
    viewer_token.send("PUT /sites/granted", json!({})).await;
    admin.send("DELETE /permissions/user/site_create", Value::Null).await;
    viewer_token
        .assert_rejected("PUT /sites/refused", json!({}), &["403"])
        .await;

    let token = limited(&user, "team", "user").await;
    token.send("DELETE /sites/granted", Value::Null).await;
    token.send("PUT /deployment-groups/kept", json!({})).await;
    let mut membership = json!({"username": "team-user", "tenant_name": "team", "role": "viewer"});
    admin.send("PATCH /tenants/users", membership.clone()).await;
    let caller = token.get("/user?_get_data=true").await;
    assert_eq!(caller["tenants"]["team"]["roles"], json!(["viewer"]));
    token
        .assert_rejected("DELETE /deployment-groups/kept", Value::Null, &["403"])
        .await;
    admin.send("DELETE /tenants/users", membership.clone()).await;
    token.assert_rejected("GET /sites", Value::Null, &["403"]).await;

    // A limited account cannot be administered, but what it owns keeps its user from being deleted.
    assert_eq!(admin.column("/users", "username").await, ["admin", "team-user"]);
    membership["username"] = caller["username"].clone();
    admin.assert_rejected("PUT /tenants/users", membership, &["404"]).await;
    admin
        .assert_rejected("DELETE /users/team-user", Value::Null, &["owns resources", "kept"])
        .await;
    let admins_token = limited(&admin, "team", "operations").await;
    admins_token.send("DELETE /deployment-groups/kept", Value::Null).await;
    admin.send("DELETE /users/team-user", Value::Null).await;
    admin.send("DELETE /tenants/team", Value::Null).await;
    admin.send("POST /tenants/team", json!({})).await;
    for ended in [token, admins_token] {
        ended.assert_rejected("GET /sites", Value::Null, &["401"]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_from_the_console_keeps_its_limit_in_cfy_in_the_console_and_after_a_restore() {
    let test = &TestCluster::in_process(1).await;
    let admin = test.api(1);
    let session = log_in(test, "admin", test.cluster.admin().password.expose());
    let form = [
        ("new", "New token"),
        ("input.description", "dashboard"),
        ("input.tenant_name", TENANT),
        ("input.role", "viewer"),
    ];
    let tokens_page = "/console/tenants/default_tenant/tokens";
    let (_, page) = browse(test, 1, tokens_page, &session, &form);
    let (_, revealed) = page.split_once(r#"class="revealed">"#).expect(&page);
    let token = revealed.split('<').next().unwrap();

    let snapshot = admin.send("PUT /snapshots/all", json!({})).await;
    admin.succeed(&snapshot["id"]).await;
    let restore = admin.send("POST /snapshots/all/restore", json!({})).await;
    admin.succeed(&restore["id"]).await;

    let cfy = Cfy::connect(test, "dashboard", 1, &["-T", token]);
    cfy.assert_output(&["sites", "list"], &["Showing 0 of 0"]);
    cfy.assert_fails(&["sites", "create", "berlin"], "403");
    for path in [tokens_page, "/console/tenants/default_tenant/cli"] {
        let (status, page) = browse(test, 1, path, token, &form[..2]);
        assert!(status == 403 && !page.contains("ctok-"), "{page}");
    }
}
