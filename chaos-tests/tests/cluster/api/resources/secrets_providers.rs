//! The sources, permissions and outages of secrets that have a provider, against a mock of Vault.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::http::{StatusCode, Uri};
use conclave_chaos_tests::{Api, TestCluster, wait_for};
use conclave_runtime::Tasks;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(120);

struct MockVault {
    url: String,
    is_sealed: Arc<AtomicBool>,
    _tasks: Tasks,
}

impl MockVault {
    /// Starts a Vault with one secret at `apps/web`, and with the policy `secret/data/apps/*`.
    async fn start() -> Self {
        let is_sealed = Arc::new(AtomicBool::new(false));
        let seal = Arc::clone(&is_sealed);
        let respond = move |uri: Uri| {
            let values = json!({"password": "sesame", "port": 5432, "moved": 1});
            let (status, body) = match uri.path() {
                _ if seal.load(Ordering::Relaxed) => (503, json!({"errors": ["Vault is sealed"]})),
                "/v1/secret/data/apps/web" => (200, json!({"data": {"data": values}})),
                path if path.starts_with("/v1/secret/data/apps/") => (404, json!({"errors": []})),
                _ => (403, json!({"errors": ["permission denied"]})),
            };
            std::future::ready((StatusCode::from_u16(status).unwrap(), body.to_string()))
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let router = axum::Router::new().fallback(respond);
        let tasks = Tasks::new("test");
        tasks.spawn("vault", async move { axum::serve(listener, router).await });
        Self {
            url,
            is_sealed,
            _tasks: tasks,
        }
    }

    /// Tests and creates a provider, as `cfy` does.
    async fn register(&self, api: &Api, name: &str, visibility: &str) {
        for is_test in [true, false] {
            let provider = json!({"name": name, "type": "vault", "visibility": visibility, "test": is_test,
                "connection_parameters": {"url": self.url, "token": "token", "path": "apps"}});
            api.send("PUT /secrets-providers", provider).await;
        }
    }
}

fn reference(provider: &str, path: &str) -> Value {
    json!({"value": "", "provider_name": provider, "provider_options": {"path": path}})
}

async fn member(test: &TestCluster, name: &str, tenant: &str) -> Api {
    let admin = test.api(1);
    admin
        .send("PUT /users", json!({"username": name, "password": "long-password"}))
        .await;
    admin
        .send(
            "PUT /tenants/users",
            json!({"username": name, "tenant_name": tenant, "role": "user"}),
        )
        .await;
    Api(test.client(1).as_user(name, "long-password").in_tenant(tenant))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_has_one_source_and_keeps_the_type_of_its_value() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    let vault = MockVault::start().await;
    vault.register(&api, "vault", "tenant").await;
    api.send("PUT /secrets/port", reference("vault", "web")).await;
    api.send("PUT /secrets/moved", json!({"value": "local-password"})).await;
    for (request, body, expected) in [
        ("PATCH /secrets/port", json!({"value": "new"}), "change the value there"),
        (
            "PUT /secrets/port",
            json!({"value": "new", "update_if_exists": true}),
            "change the value there",
        ),
        (
            "PUT /secrets/both",
            json!({"value": "new", "provider_name": "vault"}),
            "change the value there",
        ),
        (
            "PATCH /secrets/port",
            json!({"provider_options": {"pth": "web"}}),
            "pth",
        ),
        (
            "PATCH /secrets/moved",
            json!({"provider_options": {"path": "web"}}),
            "provider_options",
        ),
        (
            "PATCH /secrets-providers/vault",
            json!({"type": "local"}),
            "secrets use the provider",
        ),
    ] {
        api.assert_rejected(request, body, &[expected]).await;
    }
    api.send("PATCH /secrets/moved", reference("vault", "other")).await;
    let expected = ["400", "`moved`", "secret/data/apps/other"];
    api.assert_rejected("GET /secrets/moved", Value::Null, &expected).await;
    api.send("PATCH /secrets/moved", reference("vault", "web")).await;

    let exported = api.get("/secrets/share/export").await;
    assert!(!exported.to_string().contains("local-password"), "{exported}");
    let import = json!({"secrets_list": exported, "override_collisions": true});
    assert_eq!(
        api.send("POST /secrets/share/import", import).await["secrets_errors"],
        json!({})
    );
    assert_eq!(api.get("/secrets/port").await["value"], 5432);
    assert_eq!(api.get("/secrets/moved").await["value"], "1");
    let blueprint = "node_templates: {n: {type: cloudify.nodes.Root}}
outputs: {both: {value: [{get_secret: port}, {get_secret: moved}]}}";
    api.deploy("app", blueprint, &[]).await;
    assert_eq!(
        api.get("/deployments/app/outputs").await["outputs"]["both"],
        json!([5432, "1"])
    );

    api.send("PUT /secrets-providers", json!({"name": "here", "type": "local"}))
        .await;
    api.assert_rejected(
        "PATCH /secrets/moved",
        json!({"provider_name": "here"}),
        &["needs a value"],
    )
    .await;
    api.send(
        "PATCH /secrets/moved",
        json!({"provider_name": "here", "value": "back"}),
    )
    .await;
    assert_eq!(api.get("/secrets/moved").await["value"], "back");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_provider_does_not_bypass_the_protection_of_secrets() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    admin.send("POST /tenants/other", json!({})).await;
    let user = member(&test, "sue", "default_tenant").await;
    let stranger = member(&test, "tom", "other").await;
    let vault = MockVault::start().await;
    vault.register(&admin, "shared", "global").await;
    vault.register(&admin, "own", "private").await;

    let change = json!({"connection_parameters": {"url": vault.url, "token": "other", "path": "apps"}});
    admin.send("PUT /secrets/password", reference("shared", "web")).await;
    user.send("PATCH /secrets-providers/shared", change.clone()).await;
    stranger.send("PUT /secrets/port", reference("shared", "web")).await;
    user.assert_rejected("PATCH /secrets-providers/shared", change.clone(), &["403"])
        .await;
    stranger.send("DELETE /secrets/port", Value::Null).await;
    admin
        .send("PATCH /secrets/password", json!({"is_hidden_value": true}))
        .await;
    user.assert_rejected("PATCH /secrets-providers/shared", change.clone(), &["403"])
        .await;
    admin.send("PATCH /secrets-providers/shared", change).await;

    let other_path = json!({"provider_options": {"path": "web"}});
    stranger
        .assert_rejected("PUT /secrets/password", reference("shared", "./web/"), &["403"])
        .await;
    stranger
        .send("PUT /secrets/password", reference("shared", "mine"))
        .await;
    stranger
        .assert_rejected("PATCH /secrets/password", other_path.clone(), &["403"])
        .await;
    admin.send("PUT /secrets/port", reference("own", "staging")).await;
    user.assert_rejected("PATCH /secrets/port", other_path, &["403"]).await;
    user.assert_rejected("PUT /secrets/moved", reference("own", "web"), &["404"])
        .await;
}

const USES_PASSWORD: &str = "inputs: {password: {get_secret: password}}, max_retries: 200, retry_interval: 1";

#[tokio::test(flavor = "multi_thread")]
async fn operations_and_schedules_outlast_a_sealed_vault() {
    let test = TestCluster::in_process(1).await;
    let api = test.api(1);
    let vault = MockVault::start().await;
    vault.register(&api, "vault", "tenant").await;
    api.send("PUT /secrets/password", reference("vault", "web")).await;
    api.deploy(
        "app",
        &crate::api::node_with_create_script("n", USES_PASSWORD),
        &[("create.sh", "#!/bin/sh\n[ \"$password\" = sesame ]")],
    )
    .await;
    let path = "/execution-schedules/nightly?deployment_id=app";
    let schedule = json!({"workflow_id": "execute_operation", "since": "2099-01-01",
        "recurrence": "1 d", "slip": 2000,
        "parameters": {"operation": "cloudify.interfaces.lifecycle.start",
            "operation_kwargs": {"password": {"get_secret": "password"}}}});
    api.send(&format!("PUT {path}"), schedule).await;

    vault.is_sealed.store(true, Ordering::Relaxed);
    api.assert_rejected("GET /secrets/password", Value::Null, &["503", "sealed"])
        .await;
    test.wait_for_failing_providers(1, 1).await;
    let execution = api.start("app", "install", json!({})).await;
    let has_failed_once = async || api.log(&execution).await.contains("sealed").then_some(());
    wait_for("the first attempt", TIMEOUT, has_failed_once).await;

    let store = test.store();
    let mut stored = store
        .schedule_get(&"default_tenant".into(), &"app".into(), &"nightly".into())
        .await
        .unwrap();
    stored.spec.since = "2020-01-01T00:00:00Z".parse().unwrap();
    stored.spec.next = Some(stored.spec.since);
    let deployment = conclave_testkit_store::proofs::object("default_tenant", "app");
    assert!(store.schedule_change(&deployment, &stored, &stored.spec).await.unwrap());
    let is_postponed = async || api.get(path).await.to_string().contains("postponed").then_some(());
    wait_for("the postponed occurrence", TIMEOUT, is_postponed).await;

    vault.is_sealed.store(false, Ordering::Relaxed);
    api.succeed(&execution["id"]).await;
    let has_started = async || api.list("/executions?workflow_id=execute_operation").await.pop();
    wait_for("the scheduled execution", TIMEOUT, has_started).await;
    test.wait_for_failing_providers(1, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_heal_deletes_nothing_while_its_status_check_cannot_read_a_secret() {
    let test = TestCluster::in_process(1).await;
    let api = test.api(1);
    let vault = MockVault::start().await;
    vault.register(&api, "vault", "tenant").await;
    api.send("PUT /secrets/password", reference("vault", "web")).await;
    let blueprint = r##"
node_templates:
  db:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        delete: {executor: central_deployment_agent, implementation: "#!/bin/sh\ntrue"}
      cloudify.interfaces.validation:
        check_status:
          executor: central_deployment_agent
          implementation: "#!/bin/sh\ntrue"
          inputs: {password: {get_secret: password}}
"##;
    api.deploy("app", blueprint, &[]).await;
    api.run("app", "install", json!({})).await;

    vault.is_sealed.store(true, Ordering::Relaxed);
    let consent = json!({"allow_reinstall": true});
    let heal = api.run_failing("app", "heal", consent, "state is unknown").await;
    let log = api.log(&heal).await;
    assert!(log.contains("sealed") && !log.contains("Deleting"), "{log}");
}
