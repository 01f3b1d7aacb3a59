//! Tests dumping and restoring the database against a real PostgreSQL server.

mod external;

use conclave_model::SnapshotId;
use conclave_store::{
    ListQuery, NewBlueprint, NewExecution, NewSnapshot, NewSnapshotJob, Resource, SnapshotJob, SnapshotTask, Store,
    StoreError, TableRows, TenantScope, TenantUser, Visibility,
};
use conclave_testkit_store::TestDatabase;
use conclave_testkit_store::fixtures::new_deployment;
use conclave_testkit_store::proofs;
use conclave_types::{ExecutionId, ExecutionStatus};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::json;
use uuid::Uuid;

const TENANT: &str = "default_tenant";

fn admin() -> TenantUser {
    TenantUser {
        tenant: TENANT.into(),
        user: "admin".into(),
    }
}

async fn blueprint(store: &Store, id: &str) {
    let new = NewBlueprint {
        tenant: proofs::tenant(TENANT),
        id: id.into(),
        visibility: Visibility::TENANT,
        main_file_name: "blueprint.yaml".into(),
        description: Some("a\tb\\c\nd".into()),
        plan: Ok(json!({"nodes": []})),
        labels: Vec::new(),
        upload_execution: ExecutionId(Uuid::now_v7()),
    };
    store.blueprint_create(&new).await.unwrap();
}

async fn deployment(store: &Store) {
    let new = new_deployment(TENANT, "dep", "first");
    store.deployment_create(&new).await.unwrap();
}

async fn execution(store: &Store) -> ExecutionId {
    let id = ExecutionId(Uuid::now_v7());
    let new = NewExecution {
        id,
        deployment: proofs::object(TENANT, "dep"),
        workflow: "install".into(),
        parameters: json!({}),
        creator: 0,
        is_dry_run: false,
        allow_custom_parameters: false,
        force: false,
        ignore_dependents: false,
        approval: conclave_store::ApprovalRule::Never,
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

type Dump = (i32, Vec<(String, Vec<String>, Vec<u8>)>);

async fn dump_database(store: &Store) -> Dump {
    let reader = store.database_dump().await.unwrap();
    // Changes after this point are not in the dump.
    blueprint(store, "late").await;
    let mut tables = Vec::new();
    for table in reader.tables().await.unwrap() {
        let rows = reader.rows(&table, &["cloudify_log"]).await.unwrap();
        let rows = rows.try_fold(Vec::new(), async |all, chunk| Ok([all, chunk.to_vec()].concat()));
        tables.push((table.name, table.columns, rows.await.unwrap()));
    }
    (reader.schema(), tables)
}

/// Converts a dump to that of an earlier schema version, in which `users` lacked its last columns.
fn with_older_schema((schema, mut tables): Dump) -> Dump {
    let users = tables.iter_mut().find(|(name, ..)| name == "users").unwrap();
    let kept = users.1.iter().position(|name| name == "show_getting_started").unwrap();
    users.1.truncate(kept);
    let rows = String::from_utf8(std::mem::take(&mut users.2)).unwrap();
    let rows = rows
        .lines()
        .map(|row| Vec::from_iter(row.split('\t').take(kept)).join("\t") + "\n");
    users.2 = rows.collect::<String>().into_bytes();
    (schema - 1, tables)
}

async fn replace(store: &Store, job: &SnapshotJob, (schema, tables): Dump) -> Result<(), StoreError> {
    let rows = |(name, columns, rows): (String, Vec<String>, Vec<u8>)| TableRows {
        name,
        columns,
        rows: stream::iter([Ok(rows.into())]).boxed(),
    };
    store
        .database_restore(job, schema, tables.into_iter().map(rows).collect(), None)
        .await
}

async fn ids(store: &Store) -> Vec<String> {
    let page = store
        .list::<serde_json::Value>(Resource::BLUEPRINTS, &ListQuery::all(TenantScope::All))
        .await;
    let ids = page.unwrap().items.into_iter();
    ids.map(|item| item["id"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test]
async fn database_restore_is_atomic() {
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
    let dump = dump_database(&store).await;
    assert_eq!(ids(&store).await, ["first", "late"]);

    let new = NewSnapshot {
        id: "s".into(),
        tenant: proofs::tenant(TENANT),
        visibility: Visibility::TENANT,
    };
    store.snapshot_create(&new, None).await.unwrap();
    store.snapshot_upload_finish(&new).await.unwrap();
    let rejected = |outcome: Result<(), StoreError>, reason: &str| match outcome {
        Err(StoreError::Illegal(text)) => assert!(text.contains(reason), "{text}"),
        other => panic!("{reason}: {other:?}"),
    };
    let restore_job = new_job();
    rejected(
        store
            .snapshot_restore(&proofs::cluster(), &"s".into(), true, &restore_job)
            .await,
        "(install)",
    );
    store
        .execution_finish(&claim, ExecutionStatus::Terminated, None, &[])
        .await
        .unwrap();
    rejected(
        store
            .snapshot_restore(&proofs::cluster(), &"s".into(), false, &restore_job)
            .await,
        "--force",
    );
    store
        .snapshot_restore(&proofs::cluster(), &"s".into(), true, &restore_job)
        .await
        .unwrap();
    assert!(store.request_preconditions(None).await.unwrap().is_restoring);
    rejected(
        store
            .snapshot_restore(&proofs::cluster(), &"s".into(), true, &new_job())
            .await,
        "restore_snapshot",
    );
    let own = store
        .writable_resource(proofs::tenant(TENANT), &SnapshotId::from("s"))
        .await
        .unwrap();
    assert!(matches!(store.snapshot_delete(&own).await, Err(StoreError::InUse(_))));

    let deposed = store.snapshot_job_claim("node1", &[]).await.unwrap().unwrap();
    assert_eq!(
        (deposed.task, deposed.execution),
        (SnapshotTask::Restore, restore_job.execution)
    );
    assert_eq!(
        store.snapshot_job_claim("node2", &["node1".into()]).await.unwrap(),
        None
    );
    let job = store.snapshot_job_claim("node2", &[]).await.unwrap().unwrap();
    let outcome = replace(&store, &deposed, dump.clone()).await;
    assert!(matches!(outcome, Err(StoreError::Fenced(_))), "{outcome:?}");
    rejected(replace(&store, &job, (dump.0 + 1, dump.1.clone())).await, "newer");
    let mut damaged = dump.clone();
    damaged.1.last_mut().unwrap().2 = b"no row\n".to_vec();
    rejected(replace(&store, &job, damaged).await, "damaged");
    assert_eq!(ids(&store).await, ["first", "late"]);
    assert!(!store.snapshot_is_loaded(&job).await.unwrap());

    replace(&store, &job, with_older_schema(dump)).await.unwrap();
    assert_eq!(ids(&store).await, ["first"]);
    assert!(store.snapshot_is_loaded(&job).await.unwrap());
    // The execution that was running has failed, and its former owner is fenced.
    let row = store.execution_get(&TENANT.into(), running).await.unwrap();
    assert_eq!(row.status, ExecutionStatus::Failed);
    let late = store.execution_begin(&claim, &[]).await;
    assert!(matches!(late, Err(StoreError::Fenced(_))), "{late:?}");
    store
        .snapshot_job_end(&job, ExecutionStatus::Terminated, None, &[])
        .await
        .unwrap();
    assert!(!store.request_preconditions(None).await.unwrap().is_restoring);
    // Row IDs continue from their values before the restore.
    blueprint(&store, "new").await;
    let owners = store.file_owners_list().await.unwrap();
    let row_id = |id: &str| owners.iter().find(|owner| owner.id == id).unwrap().row_id;
    assert!(row_id("new") > row_id("first") + 1);
    store.snapshot_delete(&own).await.unwrap();
}

#[tokio::test]
async fn snapshot_is_created_by_one_manager() {
    let server = TestDatabase::create().await;
    let store = server.store().await;
    let new = NewSnapshot {
        id: "s".into(),
        tenant: proofs::tenant(TENANT),
        visibility: Visibility::TENANT,
    };
    store.snapshot_create(&new, Some(&new_job())).await.unwrap();
    let duplicate = store.snapshot_create(&new, None).await;
    assert!(matches!(duplicate, Err(StoreError::Conflict(_))), "{duplicate:?}");
    let job = store.snapshot_job_claim("node1", &[]).await.unwrap().unwrap();
    assert_eq!((job.task, job.snapshot.as_str()), (SnapshotTask::Create, "s"));
    assert_eq!(store.snapshot_job_status(&job).await.unwrap(), ExecutionStatus::Started);
    store
        .snapshot_job_end(&job, ExecutionStatus::Failed, Some("no room"), &[])
        .await
        .unwrap();
    let snapshot = store
        .resource_get::<serde_json::Value>(Resource::SNAPSHOTS, &(&admin()).into(), "s")
        .await
        .unwrap();
    assert_eq!(
        (&snapshot["status"], &snapshot["error"]),
        (&json!("failed"), &json!("no room"))
    );
    assert_eq!(store.snapshot_job_claim("node1", &[]).await.unwrap(), None);
}
