//! The whole record, copied and brought back, against a real PostgreSQL.

use conclave_store::{
    ListQuery, NewBlueprint, NewDeployment, NewExecution, NewSnapshot, NewSnapshotJob, Reader, Resource, SnapshotJob,
    SnapshotTask, Store, StoreError, TableRows, TenantScope, Visibility,
};
use conclave_testkit::TestDatabase;
use conclave_types::{ExecutionId, ExecutionStatus};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::json;
use uuid::Uuid;

const TENANT: &str = "default_tenant";

fn admin() -> Reader {
    Reader {
        tenant: TENANT.into(),
        user: "admin".into(),
    }
}

async fn blueprint(store: &Store, id: &str) {
    let new = NewBlueprint {
        tenant: TENANT.into(),
        id: id.into(),
        visibility: Visibility::TENANT,
        creator: 0,
        main_file_name: "blueprint.yaml".into(),
        description: Some("a\tb\\c\nd".into()),
        plan: json!({"nodes": []}),
        labels: json!([]),
        upload_execution: ExecutionId(Uuid::now_v7()),
    };
    store.blueprint_create(&new).await.unwrap();
}

async fn deployment(store: &Store) {
    let new = NewDeployment {
        tenant: TENANT.into(),
        id: "dep".into(),
        display_name: "dep".into(),
        blueprint: "first".into(),
        visibility: Visibility::TENANT,
        creator: 0,
        description: None,
        inputs: json!({}),
        outputs: json!({}),
        capabilities: json!({}),
        workflows: json!({}),
        groups: json!({}),
        scaling_groups: json!({}),
        site: None,
        labels: json!([]),
        resource_tags: json!({}),
        runtime_only_evaluation: false,
        create_execution: ExecutionId(Uuid::now_v7()),
        nodes: Vec::new(),
        instances: Vec::new(),
        dependencies: Vec::new(),
        schedules: Vec::new(),
        default_groups: Vec::new(),
    };
    store.deployment_create(&new).await.unwrap();
}

async fn execution(store: &Store) -> ExecutionId {
    let id = ExecutionId(Uuid::now_v7());
    let new = NewExecution {
        id,
        tenant: TENANT.into(),
        deployment: "dep".into(),
        workflow: "install".into(),
        parameters: json!({}),
        creator: 0,
        is_dry_run: false,
        allow_custom_parameters: false,
        force: false,
        ignore_users: false,
        queue: false,
        scheduled_for: None,
        group: None,
        wait_after_fail: 600,
        token_hash: "hash".into(),
    };
    store.execution_create(&new).await.unwrap();
    id
}

fn new_job() -> NewSnapshotJob {
    NewSnapshotJob {
        execution: ExecutionId(Uuid::now_v7()),
        creator: 0,
        parameters: json!({"snapshot_id": "s"}),
    }
}

type Copy = (i32, Vec<(String, Vec<String>, Vec<u8>)>);

async fn copied(store: &Store) -> Copy {
    let record = store.record_read().await.unwrap();
    // Nothing that happens from now on is in it.
    blueprint(store, "late").await;
    let mut tables = Vec::new();
    for table in record.tables().await.unwrap() {
        let rows = record.rows(&table, &["cloudify_log"]).await.unwrap();
        let rows = rows.try_fold(Vec::new(), async |all, piece| Ok([all, piece.to_vec()].concat()));
        tables.push((table.name, table.columns, rows.await.unwrap()));
    }
    (record.schema(), tables)
}

/// The same as an earlier version has made it, whose users lacked the last column.
fn older((schema, mut tables): Copy) -> Copy {
    let users = tables.iter_mut().find(|(name, ..)| name == "users").unwrap();
    assert_eq!(users.1.pop().as_deref(), Some("show_getting_started"));
    let rows = String::from_utf8(std::mem::take(&mut users.2)).unwrap();
    let rows = rows
        .lines()
        .map(|row| row.rsplit_once('\t').unwrap().0.to_owned() + "\n");
    users.2 = rows.collect::<String>().into_bytes();
    (schema - 1, tables)
}

async fn replace(store: &Store, job: &SnapshotJob, (schema, tables): Copy) -> Result<(), StoreError> {
    let rows = |(name, columns, rows): (String, Vec<String>, Vec<u8>)| TableRows {
        name,
        columns,
        rows: stream::iter([Ok(rows.into())]).boxed(),
    };
    store
        .record_replace(job, schema, tables.into_iter().map(rows).collect())
        .await
}

async fn ids(store: &Store) -> Vec<String> {
    let page = store
        .list(Resource::BLUEPRINTS, &ListQuery::all(TenantScope::All))
        .await;
    let ids = page.unwrap().items.into_iter();
    ids.map(|item| item["id"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test]
async fn the_record_is_replaced_whole_or_not_at_all() {
    let server = TestDatabase::create().await;
    let store = server.store().await;
    blueprint(&store, "first").await;
    deployment(&store).await;
    let running = execution(&store).await;
    let claim = store
        .execution_claim(running, 0, "node1", "hash")
        .await
        .unwrap()
        .unwrap();
    store.execution_begin(&claim, &[]).await.unwrap();
    let copy = copied(&store).await;
    assert_eq!(ids(&store).await, ["first", "late"]);

    let new = NewSnapshot {
        id: "s".into(),
        tenant: TENANT.into(),
        visibility: Visibility::TENANT,
        creator: "admin".into(),
    };
    store.snapshot_create(&new, None).await.unwrap();
    let refused = |outcome: Result<(), StoreError>, why: &str| match outcome {
        Err(StoreError::Illegal(text)) => assert!(text.contains(why), "{text}"),
        other => panic!("{why}: {other:?}"),
    };
    let order = new_job();
    refused(store.snapshot_restore("s", true, &order).await, "(install)");
    store
        .execution_finish(&claim, ExecutionStatus::Terminated, None, &[])
        .await
        .unwrap();
    refused(store.snapshot_restore("s", false, &order).await, "--force");
    store.snapshot_restore("s", true, &order).await.unwrap();
    assert!(store.door(None).await.unwrap().is_restoring);
    refused(store.snapshot_restore("s", true, &new_job()).await, "restore_snapshot");
    let own = store.own(&admin(), Resource::SNAPSHOTS, "s").await.unwrap();
    assert!(matches!(store.snapshot_delete(&own).await, Err(StoreError::InUse(_))));

    let deposed = store.snapshot_job_claim("node1", &[]).await.unwrap().unwrap();
    assert_eq!(
        (deposed.task, deposed.execution),
        (SnapshotTask::Restore, order.execution)
    );
    assert_eq!(
        store.snapshot_job_claim("node2", &["node1".into()]).await.unwrap(),
        None
    );
    let job = store.snapshot_job_claim("node2", &[]).await.unwrap().unwrap();
    let outcome = replace(&store, &deposed, copy.clone()).await;
    assert!(matches!(outcome, Err(StoreError::Fenced(_))), "{outcome:?}");
    refused(replace(&store, &job, (copy.0 + 1, copy.1.clone())).await, "newer");
    let mut damaged = copy.clone();
    damaged.1.last_mut().unwrap().2 = b"no row\n".to_vec();
    refused(replace(&store, &job, damaged).await, "damaged");
    assert_eq!(ids(&store).await, ["first", "late"]);
    assert!(!store.snapshot_is_loaded(&job).await.unwrap());

    replace(&store, &job, older(copy)).await.unwrap();
    assert_eq!(ids(&store).await, ["first"]);
    assert!(store.snapshot_is_loaded(&job).await.unwrap());
    // What ran has ended, and nobody who ran it writes any more.
    let row = store.execution_get(TENANT, running).await.unwrap();
    assert_eq!(row.status, ExecutionStatus::Failed);
    let late = store.execution_begin(&claim, &[]).await;
    assert!(matches!(late, Err(StoreError::Fenced(_))), "{late:?}");
    store
        .snapshot_job_end(&job, ExecutionStatus::Terminated, None, &[])
        .await
        .unwrap();
    assert!(!store.door(None).await.unwrap().is_restoring);
    // Numbers go on where they were.
    blueprint(&store, "new").await;
    let things = store.recorded_things().await.unwrap();
    let number = |id: &str| things.iter().find(|thing| thing.id == id).unwrap().number;
    assert!(number("new") > number("first") + 1);
    store.snapshot_delete(&own).await.unwrap();
}

#[tokio::test]
async fn a_snapshot_is_made_by_one_manager() {
    let server = TestDatabase::create().await;
    let store = server.store().await;
    let new = NewSnapshot {
        id: "s".into(),
        tenant: TENANT.into(),
        visibility: Visibility::TENANT,
        creator: "admin".into(),
    };
    store.snapshot_create(&new, Some(&new_job())).await.unwrap();
    let again = store.snapshot_create(&new, None).await;
    assert!(matches!(again, Err(StoreError::Conflict(_))), "{again:?}");
    let job = store.snapshot_job_claim("node1", &[]).await.unwrap().unwrap();
    assert_eq!((job.task, job.snapshot.as_str()), (SnapshotTask::Create, "s"));
    assert_eq!(store.snapshot_job_status(&job).await.unwrap(), ExecutionStatus::Started);
    store
        .snapshot_job_end(&job, ExecutionStatus::Failed, Some("no room"), &[])
        .await
        .unwrap();
    let shown = store.one(Resource::SNAPSHOTS, &(&admin()).into(), "s").await.unwrap();
    assert_eq!(
        (&shown["status"], &shown["error"]),
        (&json!("failed"), &json!("no room"))
    );
    assert_eq!(store.snapshot_job_claim("node1", &[]).await.unwrap(), None);
}
