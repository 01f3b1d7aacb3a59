//! The stream of the audit log, and records that the database rejects.

use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use conclave_chaos_tests::TestCluster;
use conclave_net::HttpsClient;
use http_body_util::{BodyExt, Full};
use serde_json::json;

use super::atomic_requests::{BLUEPRINT, create_token, sql, submit_create_and_install, wait_until};

const TIMEOUT: Duration = Duration::from_secs(120);

/// Opens the stream that `cfy auditlog list --follow` reads.
async fn open_stream(test: &TestCluster, token: &str) -> impl BodyExt<Data = Bytes, Error: Debug> + Unpin + use<> {
    let client = HttpsClient::trusting_file(&test.cluster.ca_file()).unwrap();
    let request = http::Request::get(format!("{}/api/v3.1/audit/stream", test.cluster.node(1).rest))
        .header("authentication-token", token)
        .header("tenant", "default_tenant")
        .body(Full::new(Bytes::new()))
        .unwrap();
    let stream = client.send_streaming(request, TIMEOUT).await.unwrap();
    assert_eq!(stream.status().as_u16(), 200);
    stream.into_body()
}

async fn read_until(mut stream: impl BodyExt<Data = Bytes, Error: Debug> + Unpin, expected: &str) -> String {
    let mut records = String::new();
    while !records.contains(expected) {
        let next = tokio::time::timeout(TIMEOUT, stream.frame()).await;
        let frame = next.expect(expected).unwrap().unwrap();
        records.push_str(&String::from_utf8_lossy(frame.data_ref().unwrap()));
    }
    records
}

/// Opens the stream while a console form waits between its two requests.
/// A record with the time of the first request, or of the transaction's start, would precede the stream's position.
#[tokio::test(flavor = "multi_thread")]
async fn audit_stream_delivers_all_records_of_a_slow_transaction() {
    let test = TestCluster::in_process(1).await;
    let api = test.api(1);
    api.upload("app", BLUEPRINT, &[]).await;
    let token = create_token(&test).await;
    let delay_install = "CREATE TABLE gate ();
        CREATE FUNCTION wait_for_gate() RETURNS trigger LANGUAGE plpgsql AS
            'BEGIN WHILE NOT EXISTS (SELECT FROM gate) LOOP PERFORM pg_sleep(0.05); END LOOP; RETURN NULL; END';
        CREATE TRIGGER delay AFTER INSERT ON executions
            FOR EACH ROW WHEN (NEW.workflow_id = 'install') EXECUTE FUNCTION wait_for_gate()";
    sql(&test, delay_install).await;

    let open_stream_during_delay = async {
        let is_delayed =
            "EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep')";
        wait_until(&test, is_delayed).await;
        let stream = open_stream(&test, &token).await;
        sql(&test, "INSERT INTO gate DEFAULT VALUES").await;
        stream
    };
    let (form, stream) = tokio::join!(submit_create_and_install(&test, &token), open_stream_during_delay);
    assert_eq!(form.status, 303, "{}", String::from_utf8_lossy(&form.body));

    // The records arrive in order, so the deployment's record precedes the execution's.
    let records = read_until(stream, "\"executions\"").await;
    assert!(records.contains("\"deployments\""), "{records}");

    let installs = api.list("/executions?workflow_id=install").await;
    api.succeed(&installs[0]["id"]).await;
}

/// The stream opens after the request, so only the time of the late write lets it deliver the record.
#[tokio::test(flavor = "multi_thread")]
async fn audit_record_that_cannot_be_written_arrives_later_with_its_time() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    let token = create_token(&test).await;
    api.send("PUT /secrets/pin", json!({"value": "1234"})).await;
    sql(
        &test,
        "ALTER TABLE audit_log ADD CONSTRAINT fault CHECK (false) NOT VALID",
    )
    .await;
    assert_eq!(api.get("/secrets/pin").await["value"], "1234");

    let stream = open_stream(&test, &token).await;
    let repaired_at = sql(&test, "SELECT clock_timestamp()::text").await.remove(0);
    sql(&test, "ALTER TABLE audit_log DROP CONSTRAINT fault").await;
    read_until(stream, "read secret value").await;
    let is_early = format!("SELECT (created_at < '{repaired_at}')::text FROM audit_log WHERE action LIKE 'read%'");
    assert_eq!(sql(&test, &is_early).await, ["true"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_entries_say_what_changed() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    let operator = super::every_route::member(&test, "default_tenant", "operations").await;
    admin.send("PUT /permissions/viewer/site_create", json!({})).await;
    admin.deploy("app", BLUEPRINT, &[]).await;
    let execution = admin.list("/executions?deployment_id=app").await[0]["id"].clone();
    let line = json!({"message": {"text": "added"}, "level": "info", "context": {}});
    operator
        .send("POST /events", json!({"execution_id": execution, "logs": [line]}))
        .await;
    admin.send("DELETE /deployments/app?force=true", json!({})).await;

    let entries = admin.list("/audit").await;
    let username = "default_tenant-operations";
    for expected in [
        json!({"username": username, "password": "(hidden)"}),
        json!({"username": username, "tenant_name": "default_tenant", "role": "operations"}),
        json!({"role": "viewer"}),
        json!({"execution_id": execution, "logs": "(hidden)"}),
        json!({"force": "true"}),
    ] {
        assert!(
            entries.iter().any(|entry| entry["changes"] == expected),
            "{expected} is not in {entries:#?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_entries_name_indirect_changes_and_exports() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    admin.deploy("parent", BLUEPRINT, &[]).await;
    let child = json!({"blueprint_id": "parent", "labels": [{"csys-obj-parent": "parent"}]});
    admin.send("PUT /deployments/child", child).await;
    let group = json!({"blueprint_id": "parent", "new_deployments": [{"id": "member"}]});
    admin.send("PUT /deployment-groups/all", group).await;
    let install = admin.run("child", "install", json!({})).await;
    admin.run("child", "uninstall", json!({})).await;
    admin.send("DELETE /executions?workflow_id=install", json!({})).await;
    admin.send("DELETE /deployments/parent?recursive=true", json!({})).await;
    admin
        .send("DELETE /deployment-groups/all?delete_deployments=true", json!({}))
        .await;
    admin.send("PUT /secrets/exported", json!({"value": "text"})).await;
    admin.get("/secrets/share/export?_passphrase=confidential").await;

    let entries = admin.list("/audit").await;
    let changes_of = |operation: &str| {
        let found = entries.iter().filter(|entry| entry["operation"] == operation);
        Vec::from_iter(found.map(|entry| entry["changes"].clone()))
    };
    for deleted in ["child", "member"] {
        let names_it = |changes: &serde_json::Value| changes["affected"] == json!({"deployments": [deleted]});
        assert!(changes_of("delete").iter().any(names_it), "{entries:#?}");
    }
    let names_execution = |changes: &serde_json::Value| changes["affected"] == json!({"executions": [install["id"]]});
    assert!(changes_of("delete").iter().any(names_execution), "{entries:#?}");
    assert_eq!(
        changes_of("export"),
        [json!({"_passphrase": "(hidden)", "affected": {"secrets": ["exported"]}})]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_entries_name_the_members_schedules_and_executions_that_a_request_reaches() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    admin.deploy("app", BLUEPRINT, &[]).await;
    admin.send("PUT /sites/berlin", json!({})).await;
    admin
        .send("POST /deployments/app/set-site", json!({"site_name": "berlin"}))
        .await;
    let schedule = json!({"workflow_id": "install", "since": "2099-01-01T00:00:00.000Z", "count": 1});
    admin
        .send("PUT /execution-schedules/later?deployment_id=app", schedule)
        .await;
    let affected_by = async |request: &str, body| {
        let response = admin.send(request, body).await;
        let entry = admin.list("/audit?order_by=id&desc=true&size=1").await.remove(0);
        (response, entry["changes"]["affected"].clone())
    };
    let rule = json!({"key": "blueprint_id", "values": ["app"], "operator": "any_of", "type": "attribute"});
    let by_filter = json!({"filter_rules": [rule]});
    for (request, body) in [
        ("PUT /deployment-groups/all", by_filter.clone()),
        ("PUT /deployment-groups/all", json!({"labels": [{"env": "prod"}]})),
        ("PATCH /deployment-groups/all", json!({"remove": by_filter})),
        ("DELETE /sites/berlin", json!({})),
    ] {
        assert_eq!(
            affected_by(request, body).await.1["deployments"],
            json!(["app"]),
            "{request}"
        );
    }
    let (_, affected) = affected_by("DELETE /deployments/app", json!({})).await;
    assert_eq!(affected, json!({"execution_schedules": ["later"]}));
    let new_member = json!({"blueprint_id": "app", "new_deployments": [{}]});
    let (group, affected) = affected_by("PUT /deployment-groups/all", new_member).await;
    assert_eq!(affected["deployments"], group["deployment_ids"]);
    let start = json!({"deployment_group_id": "all", "workflow_id": "install"});
    let (group, affected) = affected_by("POST /execution-groups", start).await;
    assert_eq!(affected["executions"], group["execution_ids"]);
}
