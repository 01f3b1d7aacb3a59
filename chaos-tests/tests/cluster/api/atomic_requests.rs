//! A write request either completes or leaves nothing.
//!
//! The tests end the request's database connection, which is what PostgreSQL sees when a manager dies.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use conclave_chaos_tests::resources::resources_dir;
use conclave_chaos_tests::webhook_receiver::Receiver;
use conclave_chaos_tests::{TestCluster, pack_plugin, wait_for};
use conclave_net::{BufferedResponse, HttpsClient};
use http_body_util::Full;
use serde_json::{Map, Value, json};

use super::every_route::member;
use super::webhooks::allow_receiver;

const TIMEOUT: Duration = Duration::from_secs(120);
pub(super) const BLUEPRINT: &str = "
inputs: {version: {default: 1}}
node_templates: {app: {type: cloudify.nodes.Root}}
";

/// Ends the connection of each request that writes as many rows as the sequence says. Only the transactions of requests
/// have this lock timeout, so background work is not interrupted.
const INSTALL_FAULT: &str = "
    CREATE SEQUENCE rows_until_fault MINVALUE 0 START 0;
    CREATE FUNCTION count_row() RETURNS trigger LANGUAGE plpgsql AS $$
    DECLARE written int := coalesce(nullif(current_setting('test.rows', true), ''), '0')::int + 1;
    BEGIN
        PERFORM set_config('test.rows', written::text, true);
        IF current_setting('lock_timeout') = '1min' AND written = (SELECT last_value FROM rows_until_fault) THEN
            PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(60);
        END IF;
        RETURN NULL;
    END $$;
    CREATE VIEW checked_tables AS SELECT format('%I.%I', schemaname, tablename) AS name FROM pg_tables
        WHERE tablename = 'idempotency_keys' OR schemaname = 'public' AND tablename NOT IN (
            'audit_log', 'events', 'event_counts', 'login_attempts', 'plugin_states', 'users', 'worker_leases');
    DO $$ DECLARE name text; BEGIN
        FOR name IN SELECT * FROM checked_tables LOOP
            EXECUTE format('CREATE TRIGGER fault AFTER INSERT OR UPDATE OR DELETE ON %s
                FOR EACH ROW EXECUTE FUNCTION count_row()', name);
        END LOOP;
    END $$";
const TABLE_CHECKSUMS: &str = "SELECT name || ' ' || md5(query_to_xml(
    format('SELECT x::text FROM %s x ORDER BY 1', name), true, false, '')::text) FROM checked_tables ORDER BY name";

pub(super) async fn sql(test: &TestCluster, statements: &str) -> Vec<String> {
    test.database(1).run(statements).await.unwrap()
}

pub(super) async fn wait_until(test: &TestCluster, condition: &str) {
    let query = format!("SELECT 1 WHERE {condition}");
    wait_for(condition, TIMEOUT, || async { sql(test, &query).await.pop() }).await;
}

/// Sends requests to a manager whose database has the fault installed.
struct Interrupter {
    test: TestCluster,
    tested_routes: BTreeSet<String>,
    request_count: usize,
}

impl Interrupter {
    async fn start() -> Self {
        let test = TestCluster::standalone().await;
        // Creating the triggers locks all tables, which can deadlock with the manager's background work.
        while let Err(error) = test.database(1).run(INSTALL_FAULT).await {
            assert!(error.contains("deadlock"), "{error}");
        }
        Self {
            test,
            tested_routes: BTreeSet::new(),
            request_count: 0,
        }
    }

    async fn checksums_when_idle(&self) -> Vec<String> {
        // The standalone API does not collect log bundles.
        let is_idle = "NOT EXISTS (SELECT FROM executions WHERE workflow_id <> 'create_log_bundle'
            AND status NOT IN ('terminated', 'failed', 'cancelled', 'scheduled')
            AND NOT EXISTS (SELECT FROM execution_groups g WHERE g.id = execution_group_id AND g.concurrency = 0))";
        wait_until(&self.test, is_idle).await;
        sql(&self.test, TABLE_CHECKSUMS).await
    }

    async fn check(&mut self, route: &str, id: &str, body: Value) -> Value {
        self.check_bytes(route, id, body.to_string().into()).await
    }

    /// Interrupts a request after its first row, then after its second, and so on until it succeeds. No interrupted
    /// attempt may change anything. If the route accepts a key, a further retry must only repeat the response.
    async fn check_bytes(&mut self, route: &str, id: &str, body: Bytes) -> Value {
        self.tested_routes.insert(route.to_owned());
        self.request_count += 1;
        let client = self
            .test
            .client(1)
            .with_idempotency_key(&self.request_count.to_string());
        let (method, pattern) = route.split_once(' ').unwrap();
        let path = format!("/api/v3.1{}", pattern.replace("{id}", id));
        let send = async || client.call(method, &path, body.clone(), TIMEOUT).await.unwrap();

        let before = self.checksums_when_idle().await;
        let mut rows = 1;
        let response = loop {
            sql(&self.test, &format!("SELECT setval('rows_until_fault', {rows})")).await;
            let response = send().await;
            if response.status != 503 {
                break response;
            }
            assert_eq!(sql(&self.test, TABLE_CHECKSUMS).await, before, "{route}, row {rows}");
            rows += 1;
        };
        sql(&self.test, "SELECT setval('rows_until_fault', 0)").await;
        assert!(response.status < 300, "{route}, row {rows}: {response:?}");
        assert!(rows > 1, "{route} was never interrupted");

        if routes_with_keys().contains(route) {
            let completed = self.checksums_when_idle().await;
            let repeated = send().await;
            assert_eq!(repeated.body, response.body, "{route}");
            assert_eq!(repeated.status, response.status, "{route}");
            assert_eq!(self.checksums_when_idle().await, completed, "{route}");
        }
        response.body
    }
}

fn routes_with_keys() -> BTreeSet<String> {
    let routes = conclave_rest::routes()
        .iter()
        .filter(|route| route.accepts_idempotency_key);
    routes.map(|route| format!("{} {}", route.method, route.path)).collect()
}

fn id_of(object: &Value) -> &str {
    object["id"].as_str().unwrap()
}

fn group_update() -> Value {
    json!({
        "deployment_group_id": "group",
        "workflow_id": "csys_update_deployment",
        "default_parameters": {"inputs": {"version": 2}},
    })
}

async fn create_group(test: &TestCluster) {
    let api = test.api(1);
    api.upload("app", BLUEPRINT, &[]).await;
    let group = json!({"blueprint_id": "app", "new_deployments": [{"id": "a"}, {"id": "b"}]});
    api.send("PUT /deployment-groups/group", group).await;
}

#[test]
fn only_queries_logins_and_workflow_reports_run_without_a_transaction() {
    let exempt = [
        "POST /searches/",
        "POST /metrics/",
        "POST /evaluate/functions",
        "POST /execution-previews",
        "POST /events",
        "POST /tokens",
        "POST /tasks_graphs",
        "PUT /operations/",
        "PATCH /operations/",
        "PATCH /executions/",
        "PATCH /node-instances/",
    ];
    for route in conclave_rest::routes().iter().filter(|route| !route.method.is_safe()) {
        let name = format!("{} {}", route.method, route.path);
        let is_exempt = exempt.iter().any(|prefix| name.starts_with(prefix));
        assert_eq!(route.is_atomic, !is_exempt, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_that_start_work_take_effect_once_despite_interruptions() {
    let mut requests = Interrupter::start().await;
    requests.test.api(1).upload("app", BLUEPRINT, &[]).await;
    requests.check("PUT /snapshots/{id}", "first", json!({})).await;
    requests
        .check("POST /snapshots/{id}/restore", "first", json!({"force": true}))
        .await;

    requests
        .check("PUT /deployments/{id}", "a", json!({"blueprint_id": "app"}))
        .await;
    let group = json!({"blueprint_id": "app", "new_deployments": [{}]});
    requests.check("PUT /deployment-groups/{id}", "group", group).await;
    let members = json!({"add": {"deployment_ids": ["a"], "new_deployments": [{}]}});
    requests.check("PATCH /deployment-groups/{id}", "group", members).await;

    let rollout = requests.check("POST /execution-groups", "", group_update()).await;
    requests
        .check("POST /execution-groups/{id}/revert", id_of(&rollout), json!({}))
        .await;
    let preview = json!({"inputs": {"version": 5}, "preview": true});
    let api = requests.test.api(1);
    let preview = api.send("POST /deployment-updates/a/update/initiate", preview).await;
    requests
        .check("POST /deployment-updates/{id}/apply", id_of(&preview), json!({}))
        .await;
    for (method, version) in [("POST", 3), ("PUT", 4)] {
        let route = format!("{method} /deployment-updates/{{id}}/update/initiate");
        requests
            .check(&route, "a", json!({"inputs": {"version": version}}))
            .await;
    }
    requests
        .check("POST /plugins-updates/{id}/update/initiate", "app", json!({}))
        .await;

    let scheduled = json!({"deployment_id": "a", "workflow_id": "install", "scheduled_time": "212101010000+0000"});
    let execution = requests.check("POST /executions", "", scheduled).await;
    requests
        .check("POST /executions/{id}", id_of(&execution), json!({"action": "cancel"}))
        .await;
    let paused = json!({"deployment_group_id": "group", "workflow_id": "install", "concurrency": 0});
    let group = requests.check("POST /execution-groups", "", paused).await;
    for action in ["cancel", "resume", "kill"] {
        requests
            .check("POST /execution-groups/{id}", id_of(&group), json!({"action": action}))
            .await;
    }

    let schedule = json!({"workflow_id": "install", "since": "2121-01-01T00:00:00.000Z", "count": 1});
    requests
        .check("PUT /execution-schedules/{id}", "later?deployment_id=a", schedule)
        .await;
    let modification = json!({"deployment_id": "a", "nodes": {"app": {"instances": 2}}});
    requests.check("POST /deployment-modifications", "", modification).await;
    requests.check("PUT /log-bundles/{id}", "logs", json!({})).await;
    assert_eq!(requests.tested_routes, routes_with_keys());
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_uploads_imports_and_deletions_change_nothing() {
    let mut requests = Interrupter::start().await;
    let api = requests.test.api(1);
    let download = async |path| api.0.call_raw("GET", path, Bytes::new(), TIMEOUT).await.unwrap().body;
    create_group(&requests.test).await;

    let archive = download("/api/v3.1/blueprints/app/archive").await;
    requests.check_bytes("PUT /blueprints/{id}", "copy", archive).await;
    let files = resources_dir(&requests.test, 1);
    assert!(files.join("blueprints/default_tenant/copy/blueprint.yaml").exists());
    requests.check("DELETE /blueprints/{id}", "copy", json!({})).await;

    api.succeed(&api.send("PUT /snapshots/first", json!({})).await["id"])
        .await;
    let archive = download("/api/v3.1/snapshots/first/archive").await;
    requests
        .check_bytes("PUT /snapshots/{id}/archive", "copy", archive.clone())
        .await;
    assert_eq!(download("/api/v3.1/snapshots/copy/archive").await, archive);
    requests.check("DELETE /snapshots/{id}", "copy", json!({})).await;

    let (wagon, _) = pack_plugin(&requests.test.dir().join("plugin"), "1.0.0");
    let wagon = std::fs::read(wagon).unwrap();
    let plugin = requests.check_bytes("POST /plugins", "", wagon.into()).await;
    requests.check("DELETE /plugins/{id}", id_of(&plugin), json!({})).await;

    for path in [
        "blueprints/default_tenant/copy",
        "snapshots/copy",
        &format!("plugins/{}", id_of(&plugin)),
    ] {
        wait_for(path, TIMEOUT, || async { (!files.join(path).exists()).then_some(()) }).await;
    }

    // The repeated key causes a conflict, which the import handles without losing its transaction.
    let secrets = ["one", "one", "two"].map(|key| {
        json!({
            "key": key, "value": "text", "tenant_name": "default_tenant", "visibility": "tenant",
            "is_hidden_value": false, "encrypted": false,
        })
    });
    let import = json!({"secrets_list": secrets, "override_collisions": true});
    requests.check("POST /secrets/share/import", "", import).await;
    assert_eq!(api.column("/secrets?_sort=key", "key").await, ["one", "two"]);

    api.deploy("parent", "node_templates: {host: {type: cloudify.nodes.Compute}}", &[])
        .await;
    let host = api.instances("parent", "host").await.remove(0);
    let agent = json!({"node_instance_id": host["id"], "install_method": "provided", "state": "creating"});
    requests.check("PUT /agents/{id}", "agent", agent).await;
    let child = json!({"blueprint_id": "app", "labels": [{"csys-obj-parent": "parent"}]});
    api.send("PUT /deployments/child", child).await;
    requests
        .check("DELETE /deployments/{id}?recursive=true", "parent", json!({}))
        .await;
    requests
        .check(
            "DELETE /deployment-groups/{id}?delete_deployments=true",
            "group",
            json!({}),
        )
        .await;
    assert!(api.list("/deployments").await.is_empty());

    requests.check("POST /tenants/{id}", "other", json!({})).await;
    requests.check("DELETE /tenants/{id}", "other", json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn group_update_completes_after_its_client_disconnects() {
    let test = TestCluster::standalone().await;
    create_group(&test).await;
    let delay_second_update = "CREATE TABLE gate ();
        CREATE FUNCTION wait_for_gate() RETURNS trigger LANGUAGE plpgsql AS
            'BEGIN WHILE NOT EXISTS (SELECT FROM gate) LOOP PERFORM pg_sleep(0.05); END LOOP; RETURN NULL; END';
        CREATE TRIGGER delay AFTER INSERT ON deployment_updates
            FOR EACH ROW WHEN (NEW.id LIKE 'b-%') EXECUTE FUNCTION wait_for_gate()";
    sql(&test, delay_second_update).await;
    let is_delayed =
        "EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep')";
    let api = test.api(1);
    tokio::select! {
        response = api.try_send("POST /execution-groups", group_update()) => panic!("no delay: {response:?}"),
        () = wait_until(&test, is_delayed) => {}
    }
    assert!(
        api.list("/execution-groups?workflow_id=csys_update_deployment")
            .await
            .is_empty()
    );
    sql(&test, "INSERT INTO gate DEFAULT VALUES").await;
    wait_until(&test, "(SELECT bool_and(inputs ->> 'version' = '2') FROM deployments)").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_member_leaves_no_group() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    api.upload("app", BLUEPRINT, &[]).await;
    let group = json!({"blueprint_id": "app", "new_deployments": [{"id": "same"}, {"id": "same"}]});
    api.assert_rejected("PUT /deployment-groups/group", group, &["409"])
        .await;
    assert!(api.list("/deployment-groups").await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn files_of_an_abandoned_upload_are_removed_unless_it_was_repeated() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    let interrupt_commit = "CREATE FUNCTION disconnect() RETURNS trigger LANGUAGE plpgsql AS
            'BEGIN PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(60); RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER fault AFTER INSERT ON blueprints INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION disconnect();
        ALTER TABLE requests.commit_markers ADD CONSTRAINT outcome_stays_unknown CHECK (is_committed)";
    sql(&test, interrupt_commit).await;
    for id in ["abandoned", "repeated"] {
        let error = api.try_upload(id, BLUEPRINT, &[]).await.unwrap_err();
        assert!(error.contains("the outcome is unknown"), "{error}");
    }
    sql(&test, "DROP TRIGGER fault ON blueprints").await;
    api.upload("repeated", BLUEPRINT, &[]).await;
    let blueprints = resources_dir(&test, 1).join("blueprints/default_tenant");
    assert!(blueprints.join("abandoned").exists());

    // This cleanup has an invalid path. It fails, and must not block the others of its batch.
    let make_due = r#"UPDATE requests.file_cleanups SET due_at = now();
        INSERT INTO requests.file_cleanups VALUES (gen_random_uuid(), '{"kind": "tenant", "id": ".."}', now())"#;
    sql(&test, make_due).await;
    let kinds = "SELECT array_agg(resource ->> 'kind') FROM requests.file_cleanups";
    wait_until(&test, &format!("({kinds}) = '{{tenant}}'")).await;
    assert!(!blueprints.join("abandoned").exists());
    assert!(blueprints.join("repeated/blueprint.yaml").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn write_that_loses_its_connection_once_succeeds_with_one_audit_record() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    let fault = "CREATE SEQUENCE attempts;
        CREATE FUNCTION disconnect_once() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            IF nextval('attempts') % 2 = 1 THEN
                PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(60);
            END IF;
            RETURN NULL;
        END $$";
    sql(&test, fault).await;
    for (site, table, timing) in [
        ("change", "sites", "IMMEDIATE"),
        ("audit", "audit_log", "IMMEDIATE"),
        ("commit", "sites", "DEFERRED"),
    ] {
        let install = format!(
            "CREATE CONSTRAINT TRIGGER fault AFTER INSERT ON {table} INITIALLY {timing}
                FOR EACH ROW EXECUTE FUNCTION disconnect_once()"
        );
        sql(&test, &install).await;
        api.send(&format!("PUT /sites/{site}"), json!({})).await;
        let records = format!(
            "SELECT (status < 300)::text FROM audit_log, sites WHERE ref_identifier ->> 'id' = name AND name = '{site}'"
        );
        assert_eq!(sql(&test, &records).await, ["true"], "{site}");
        sql(&test, &format!("DROP TRIGGER fault ON {table}")).await;
    }
    assert_eq!(sql(&test, "SELECT last_value FROM attempts").await, ["6"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_of_a_write_is_rejected_after_the_user_loses_the_role() {
    let test = TestCluster::standalone().await;
    let manager = member(&test, "default_tenant", "manager").await;
    manager.send("PUT /sites/allowed", json!({})).await;
    let disconnect_after_demotion = "CREATE SEQUENCE attempts;
        CREATE VIEW membership AS SELECT * FROM tenant_users
            WHERE user_id = (SELECT id FROM users WHERE username = 'default_tenant-manager');
        CREATE FUNCTION disconnect_once() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            IF nextval('attempts') = 1 THEN
                WHILE EXISTS (SELECT FROM membership WHERE role = 'manager') LOOP PERFORM pg_sleep(0.01); END LOOP;
                PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(60);
            END IF;
            RETURN NULL;
        END $$;
        CREATE TRIGGER fault AFTER INSERT ON sites FOR EACH ROW EXECUTE FUNCTION disconnect_once()";
    sql(&test, disconnect_after_demotion).await;

    // The database itself waits for the first attempt, because the manager retries only for a few seconds.
    let demote_during_first_attempt = "DO $$ BEGIN
            WHILE NOT (SELECT is_called FROM attempts) LOOP PERFORM pg_sleep(0.01); END LOOP;
            UPDATE membership SET role = 'viewer';
        END $$";
    tokio::join!(
        sql(&test, demote_during_first_attempt),
        manager.assert_rejected("PUT /sites/forbidden", json!({}), &["403"]),
    );
    assert_eq!(sql(&test, "SELECT name FROM sites").await, ["allowed"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn webhook_tests_and_plugin_installations_and_deletions_are_not_retried() {
    let test = TestCluster::standalone_with(allow_receiver(Map::new())).await;
    let api = test.api(1);
    let receiver = Receiver::start();
    api.send("PUT /webhooks/chat", json!({"url": receiver.url("")})).await;
    let (wagon_path, _) = pack_plugin(&test.dir().join("plugin"), "1.0.0");
    let wagon = Bytes::from(std::fs::read(wagon_path).unwrap());
    let plugin = api.0.expect("POST", "/api/v3.1/plugins", wagon).await.unwrap();
    let plugin_id = id_of(&plugin);

    // The audit record is the last write of each attempt. The lock timeout excludes the separate record of the 503.
    let disconnect_each_attempt = "CREATE SEQUENCE attempts;
        CREATE FUNCTION disconnect() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            IF current_setting('lock_timeout') = '1min' THEN
                PERFORM nextval('attempts');
                PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(60);
            END IF;
            RETURN NULL;
        END $$;
        CREATE TRIGGER fault AFTER INSERT ON audit_log FOR EACH ROW EXECUTE FUNCTION disconnect()";
    sql(&test, disconnect_each_attempt).await;
    let installation = json!({"action": "install", "managers": [], "agents": []});
    for (request, body) in [
        ("POST /webhooks/chat/test".to_owned(), json!({})),
        (format!("POST /plugins/{plugin_id}"), installation),
        (format!("DELETE /plugins/{plugin_id}"), json!({})),
    ] {
        api.assert_rejected(&request, body, &["503 service_unavailable"]).await;
        let attempts = sql(&test, "SELECT last_value FROM attempts WHERE is_called").await;
        assert_eq!(attempts, ["1"], "{request}");
        sql(&test, "SELECT setval('attempts', 1, false)").await;
    }
    assert_eq!(receiver.accepted().len(), 1);
    assert_eq!(api.column("/plugins", "id").await, [plugin_id]);
}

/// Returns a new token of the administrator, which also serves as a console session.
pub(super) async fn create_token(test: &TestCluster) -> String {
    let token = test.api(1).send("POST /tokens", json!({"description": "test"})).await;
    token["value"].as_str().unwrap().to_owned()
}

/// Submits the console's form "Create and install" for the blueprint `app` and the deployment `shop`.
pub(super) async fn submit_create_and_install(test: &TestCluster, token: &str) -> BufferedResponse {
    let base = test.cluster.node(1).rest;
    let request = http::Request::post(format!("{base}/console/tenants/default_tenant/blueprints/app/deploy"))
        .header("cookie", format!("conclave_session={token}"))
        .header("content-type", "application/x-www-form-urlencoded")
        .body(Full::new(Bytes::from(
            "id=shop&display_name=shop&yaml=version:+2&then=install",
        )))
        .unwrap();
    let client = HttpsClient::trusting_file(&test.cluster.ca_file()).unwrap();
    client.send(request, TIMEOUT).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn console_form_changes_nothing_if_its_second_request_fails() {
    let test = TestCluster::in_process(1).await;
    let api = test.api(1);
    api.upload("app", BLUEPRINT, &[]).await;
    let token = create_token(&test).await;
    let reject_install = "ALTER TABLE executions ADD CONSTRAINT fault CHECK (workflow_id <> 'install')";
    sql(&test, reject_install).await;
    let failed = submit_create_and_install(&test, &token).await;
    assert!(failed.status >= 400, "{}", failed.status);
    assert!(api.list("/deployments").await.is_empty());

    // The same form now succeeds, so only its second request failed before.
    sql(&test, "ALTER TABLE executions DROP CONSTRAINT fault").await;
    let succeeded = submit_create_and_install(&test, &token).await;
    assert_eq!(succeeded.status, 303, "{}", String::from_utf8_lossy(&succeeded.body));
    let installs = api.list("/executions?deployment_id=shop&workflow_id=install").await;
    assert_eq!(installs.len(), 1);
    api.succeed(&installs[0]["id"]).await;
}
