//! Tests the deletion of old history.

use conclave_store::{ExpiringRows, ExpiryCursor};
use tokio_postgres::Client;

use super::clock::connect;
use super::*;

pub(super) fn expiring_rows() -> Vec<ExpiringRows> {
    use ExpiringRows as Rows;
    [
        Rows::OF_EXECUTIONS,
        Rows::AUDIT,
        Rows::LOG_BUNDLES,
        Rows::FORGOTTEN_LOGINS,
    ]
    .concat()
}

/// Inserts executions of the deployment, given as rows of a name, a workflow, a status, their operations and their age
/// in days. Each has a task graph with one operation, and one event.
async fn insert_executions(client: &Client, rows: &str) {
    let sql = format!(
        "WITH new AS (
            INSERT INTO executions (id, error, tenant_name, deployment_row_id, workflow_id, status, total_operations,
                finished_operations, created_by, created_at, ended_at)
            SELECT md5(name)::uuid, name, d.tenant_name, d.row_id, workflow, status, operations, operations, 0,
                now() - age * interval '1 day', CASE WHEN status <> 'started' THEN now() - age * interval '1 day' END
            FROM ({rows}) r (name, workflow, status, operations, age), deployments d RETURNING id, tenant_name),
        graphs AS (INSERT INTO tasks_graphs (id, execution_id, name) SELECT id, id, 'graph' FROM new),
        steps AS (INSERT INTO operations (id, tasks_graph_id, position, name, type, state)
            SELECT id, id, 0, 'step', 'RemoteWorkflowTask', 'succeeded' FROM new)
        INSERT INTO events (message_id, execution_id, tenant_name, type, reported_timestamp)
        SELECT id, id, tenant_name, 'cloudify_log', now() FROM new"
    );
    client.batch_execute(&sql).await.unwrap();
}

/// Runs one pass, and returns the number of its batches.
async fn expire_executions(store: &Store, days: u16) -> usize {
    let mut batches = 0;
    let mut cursor = ExpiryCursor::default();
    while let Some(next) = store.executions_expire(days, cursor).await.unwrap() {
        cursor = next;
        batches += 1;
    }
    batches
}

async fn count(client: &Client, rows: &str) -> i64 {
    let sql = format!("SELECT count(*) FROM {rows}");
    client.query_one(&sql, &[]).await.unwrap().get(0)
}

#[tokio::test]
async fn old_executions_are_deleted_except_those_that_health_and_resuming_need() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let client = connect(&server).await;
    let aged = "UPDATE executions SET created_at = now() - interval '999 days', ended_at = now() - interval '999 days'";
    client.batch_execute(aged).await.unwrap();
    let rows = "VALUES ('old install', 'install', 'terminated', 5, 400),
        ('kept: resumable', 'install', 'failed', 5, 300),
        ('kept: forbids that resume', 'uninstall', 'terminated', 5, 290),
        ('kept: newest of its workflow', 'uninstall', 'failed', 0, 280),
        ('kept: running', 'check_status', 'started', 1, 270),
        ('old check', 'check_status', 'failed', 1, 260),
        ('kept: young', 'check_status', 'terminated', 1, 20),
        ('kept: newest', 'check_status', 'terminated', 1, 10)";
    insert_executions(&client, rows).await;
    let deployment = client.query_one("SELECT max(row_id) FROM deployments", &[]).await;
    let row_ids: [i64; 1] = [deployment.unwrap().get(0)];
    let summary = async || {
        format!(
            "{:?}",
            store.health_facts(&tenant_query().scope, &row_ids).await.unwrap()
        )
    };
    let before = summary().await;

    client
        .batch_execute("INSERT INTO recovery.hold DEFAULT VALUES")
        .await
        .unwrap();
    assert_eq!(expire_executions(&store, 30).await, 0, "a held cluster deletes nothing");
    let old_events = "UPDATE events SET reported_timestamp = now() - interval '999 days'";
    client.batch_execute(old_events).await.unwrap();
    assert_eq!(store.events_expire(30).await.unwrap(), 0);
    assert_eq!(store.expiry_time().await.unwrap(), None);
    client.batch_execute("DELETE FROM recovery.hold").await.unwrap();
    expire_executions(&store, 30).await;

    assert_eq!(count(&client, "executions WHERE error LIKE 'old%'").await, 0);
    assert_eq!(count(&client, "executions WHERE error LIKE 'kept%'").await, 6);
    assert_eq!(
        count(&client, "executions").await,
        8,
        "the upload and the creation are kept"
    );
    for rest in ["tasks_graphs", "operations", "events WHERE message_id = execution_id"] {
        assert_eq!(count(&client, rest).await, 6, "{rest}");
    }
    assert_eq!(summary().await, before);
}

#[tokio::test]
async fn a_backlog_is_deleted_in_batches_and_the_totals_follow() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let client = connect(&server).await;
    let rows = "SELECT 'e' || n, 'heal', 'terminated', CASE n WHEN 7 THEN 50000 ELSE 1 END, 100 + n
        FROM generate_series(1, 1200) n";
    insert_executions(&client, rows).await;
    let chatty = "INSERT INTO events (message_id, execution_id, tenant_name, type, reported_timestamp)
        SELECT gen_random_uuid(), md5('e9')::uuid, 'default_tenant', 'cloudify_log', now()
        FROM generate_series(1, 25000)";
    client.batch_execute(chatty).await.unwrap();
    let total = async |deployment: &str| {
        let mut query = tenant_query().with("deployment_id", deployment);
        query.size = Some(1);
        store.list::<Value>(Resource::EXECUTIONS, &query).await.unwrap().total
    };
    assert_eq!(total("dep").await, 1201);

    assert!(expire_executions(&store, 30).await >= 6);
    assert_eq!(count(&client, "events WHERE execution_id = md5('e9')::uuid").await, 0);
    assert_eq!(total("dep").await, 2);
    client
        .batch_execute("UPDATE executions SET deployment_row_id = NULL WHERE error = 'e1'")
        .await
        .unwrap();
    assert!(!store.execution_counts_merge().await.unwrap());
    assert_eq!(total("dep").await, 1);
    assert_eq!(count(&client, "health.execution_counts").await, 3);
}

#[tokio::test]
async fn other_history_expires_by_its_age() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let client = connect(&server).await;
    let rows = "CREATE TEMPORARY VIEW ages AS
            SELECT age, now() - age * interval '1 day' AS at, md5(age::text)::uuid AS id FROM unnest(ARRAY[10, 50]) age;
        INSERT INTO audit_log (created_at, creator_name, operation, ref_table, ref_identifier, request, status, source)
            SELECT at, 'admin', 'create', 'sites', '{}', 'PUT /sites/x', 200, '192.0.2.1' FROM ages;
        INSERT INTO switches SELECT at, 1, 'node1', 'node2', true, age FROM ages;
        INSERT INTO tokens (id, user_id, secret_hash, expires_at) SELECT age, 0, '', at FROM ages;
        INSERT INTO login_attempts SELECT 0, ('192.0.2.' || age)::inet, 0, at FROM ages;
        INSERT INTO log_bundles SELECT age, 'default_tenant', 'admin', at, 'created', '', id FROM ages;
        INSERT INTO execution_groups (id, tenant_name, visibility, created_by, created_at, workflow_id, concurrency)
            SELECT id, 'default_tenant', 'tenant', 0, at, 'install', 1 FROM ages;
        INSERT INTO deployment_modifications (id, deployment_row_id, status, created_at, modified_nodes, node_instances)
            SELECT a.id, d.row_id, 'finished', at, '{}', '{}' FROM ages a, deployments d;
        INSERT INTO deployment_updates (id, deployment_row_id, state, created_at, old_blueprint_id, new_blueprint_id,
                old_inputs, new_inputs, runtime_only_evaluation, plan, steps, node_instances, labels_to_create,
                dependents)
            SELECT age, row_id, 'successful', at, 'deleted', 'bp', '{}', '{}', false, '{}', '[]', '{}', '[]', '[]'
            FROM ages, deployments";
    client.batch_execute(rows).await.unwrap();
    for rows in expiring_rows() {
        while store.rows_expire(rows, 30).await.unwrap() {}
        let expected = i64::from(rows.table != "plugin_states");
        assert_eq!(count(&client, rows.table).await, expected, "{}", rows.table);
    }
}

#[tokio::test]
async fn a_group_that_is_kept_stays_failed() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let client = connect(&server).await;
    let rows = "VALUES ('member 1', 'install', 'failed', 1, 400), ('member 2', 'heal', 'terminated', 1, 400),
        ('later', 'install', 'terminated', 1, 300)";
    insert_executions(&client, rows).await;
    let group =
        "WITH new AS (INSERT INTO execution_groups (id, tenant_name, workflow_id, concurrency, created_by, visibility)
            VALUES (gen_random_uuid(), 'default_tenant', 'install', 1, 0, 'tenant') RETURNING id)
        UPDATE executions SET execution_group_id = new.id FROM new WHERE error LIKE 'member%'";
    client.batch_execute(group).await.unwrap();
    expire_executions(&store, 30).await;
    assert_eq!(
        count(&client, "api_execution_groups WHERE object ->> 'status' = 'failed'").await,
        1
    );

    insert_executions(&client, "VALUES ('later heal', 'heal', 'terminated', 1, 200)").await;
    expire_executions(&store, 30).await;
    expire_executions(&store, 30).await;
    assert_eq!(count(&client, "executions WHERE error LIKE 'member%'").await, 0);
}

#[tokio::test]
async fn webhook_deliveries_expire_and_are_omitted_from_dumps() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let client = connect(&server).await;
    // The webhook `failing` has just had a failed attempt, `untried` has had none, and `busy` has a long log.
    let rows = "UPDATE health.clock SET horizon = now();
        INSERT INTO webhooks (tenant_name, name, host, receiver, format, events, workflows, labels, created_by)
            SELECT 'default_tenant', name, '', '', 'json', '{}', '{}', '{}', 0
            FROM unnest(ARRAY['failing', 'untried', 'busy']) name;
        INSERT INTO health.webhook_deliveries (webhook_row_id, event, created_at, last_attempt_at, last_error)
            SELECT row_id, '{}', now() - hours * interval '1 hour', attempted_at, error
            FROM (VALUES ('failing', 74, now(), 'status 503'), ('failing', 73, NULL, NULL), ('failing', 71, NULL, NULL),
                ('untried', 74, NULL, NULL), ('busy', 1, NULL, NULL)) d (name, hours, attempted_at, error)
            JOIN webhooks USING (name) ORDER BY name, hours DESC;
        INSERT INTO health.webhook_deliveries (webhook_row_id, event, state)
            SELECT row_id, jsonb_build_object('number', n), 'delivered' FROM webhooks, generate_series(1, 1005) n
            WHERE name = 'busy' ORDER BY n";
    client.batch_execute(rows).await.unwrap();

    store.deliveries_expire().await.unwrap();

    let sql = "SELECT concat_ws(', ', name, state, last_error)
        FROM health.webhook_deliveries JOIN webhooks ON row_id = webhook_row_id
        WHERE state <> 'delivered' ORDER BY position";
    let undelivered = client.query(sql, &[]).await.unwrap();
    let undelivered: Vec<&str> = undelivered.iter().map(|row| row.get(0)).collect();
    let expected = [
        "busy, pending",
        "failing, failed, not delivered within three days: status 503",
        "failing, failed, not delivered within three days",
        "failing, pending",
        "untried, pending",
    ];
    assert_eq!(undelivered, expected);
    let delivered = "health.webhook_deliveries WHERE state = 'delivered'";
    assert_eq!(count(&client, delivered).await, 1000);
    let oldest = format!("{delivered} AND (event ->> 'number')::integer <= 5");
    assert_eq!(count(&client, &oldest).await, 0);

    let dump = store.database_dump().await.unwrap();
    let tables = dump.tables().await.unwrap();
    let names = tables.iter().map(|table| table.name.as_str());
    let webhook_tables: Vec<&str> = names.filter(|name| name.contains("webhook")).collect();
    assert_eq!(webhook_tables, ["webhooks"]);
}

#[tokio::test]
async fn last_50_directory_versions_are_kept_for_30_days_after_their_replacement() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    create_deployment(&store).await;
    let client = connect(&server).await;
    // The tree of each version is its number. All versions were created, and so replaced, 29 days ago.
    let versions = "UPDATE health.clock SET horizon = now();
        INSERT INTO directories.versions (deployment, tree, is_checkpoint, created_at)
            SELECT deployment, to_jsonb(n), false, now() - interval '29 days'
            FROM directories.heads, generate_series(1, 60) n ORDER BY n";
    client.batch_execute(versions).await.unwrap();
    let kept_versions = async || {
        let roots = store.collection_roots().await.unwrap();
        let mut numbers: Vec<i64> = roots.iter().filter_map(Value::as_i64).collect();
        numbers.sort_unstable();
        numbers
    };
    assert_eq!(kept_versions().await, (11..=60).collect::<Vec<i64>>());

    // Version 20 is now 31 days old, but version 21 replaced it only 29 days ago.
    let age = "UPDATE directories.versions SET created_at = now() - interval '31 days' WHERE tree::integer <= 20";
    client.batch_execute(age).await.unwrap();
    assert_eq!(kept_versions().await, (20..=60).collect::<Vec<i64>>());
}
