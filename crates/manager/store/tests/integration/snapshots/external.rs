//! The store's sessions do not depend on the defaults of an external server.

use conclave_store::{NewSnapshot, Store, Visibility};
use conclave_testkit::TestPostgres;
use conclave_testkit_store::{TestDatabase, proofs};
use tokio_postgres::{Client, NoTls};

use super::{Dump, TENANT, blueprint, dump_database, ids, new_job, replace};

async fn connect(server: &TestDatabase) -> Client {
    let (client, connection) = tokio_postgres::connect(&server.connection_string(), NoTls)
        .await
        .unwrap();
    tokio::spawn(connection);
    client
}

async fn restore(store: &Store, dump: Dump) {
    let new = NewSnapshot {
        id: "s".into(),
        tenant: proofs::tenant(TENANT),
        visibility: Visibility::TENANT,
    };
    store.snapshot_create(&new, None).await.unwrap();
    store.snapshot_upload_finish(&new).await.unwrap();
    store
        .snapshot_restore(&proofs::cluster(), &"s".into(), true, &new_job())
        .await
        .unwrap();
    let job = store.snapshot_job_claim("node1", &[]).await.unwrap().unwrap();
    replace(store, &job, dump).await.unwrap();
}

#[tokio::test]
async fn external_sessions_find_their_tables_and_ignore_the_servers_defaults() {
    let server = TestDatabase::create().await;
    blueprint(&server.store().await, "first").await;
    let admin = connect(&server).await;
    let name = &server.name;
    let setup = format!(
        r#"UPDATE blueprints SET created_at = '2026-03-04 10:00Z';
        CREATE TABLE invoices AS SELECT 1 AS id;
        ALTER SCHEMA public RENAME TO "Own Schema"; CREATE SCHEMA public; SET search_path = "Own Schema";
        ALTER DATABASE {name} SET DateStyle = 'SQL, DMY'; ALTER DATABASE {name} SET TimeZone = 'America/Los_Angeles'"#
    );
    admin.batch_execute(&setup).await.unwrap();
    let password_file = std::env::temp_dir().join(name);
    std::fs::write(&password_file, "outdated").unwrap();
    let store = Store::open(&server.store_options()).unwrap();
    let store = store.with_external_database(password_file.clone()).unwrap();
    let error = store.probe_session().await.err().unwrap().to_string();
    assert!(error.contains("password authentication failed"), "{error}");
    std::fs::write(&password_file, TestPostgres::PASSWORD).unwrap();

    store.migrate().await.unwrap();
    store.probe_session().await.unwrap().active_executions().await.unwrap();
    let (schema, mut tables) = dump_database(&store).await;
    assert!(tables.iter().all(|(table, ..)| table != "invoices"));
    let (_, _, rows) = tables.iter().find(|(table, ..)| table == "blueprints").unwrap();
    let rows = String::from_utf8_lossy(rows);
    assert!(rows.contains("2026-03-04 10:00:00+00"), "{rows}");
    // A snapshot of version 0.4 has the unrelated table too.
    tables.push(("invoices".into(), vec!["id".into()], b"2\n".to_vec()));
    restore(&store, (schema, tables)).await;
    assert_eq!(ids(&store).await, ["first"]);
    let invoice = admin.query_one("SELECT id FROM invoices", &[]).await.unwrap();
    assert_eq!(invoice.get::<_, i32>(0), 1);

    admin
        .batch_execute("ALTER TABLE sites SET SCHEMA public")
        .await
        .unwrap();
    let error = store.database_dump().await.unwrap().tables().await.unwrap_err();
    assert!(error.to_string().contains(": sites."), "{error}");

    let read_only = format!("ALTER DATABASE {name} SET default_transaction_read_only = on");
    admin.batch_execute(&read_only).await.unwrap();
    let error = store.listen().await.err().unwrap().to_string();
    assert!(error.contains("does not allow writes"), "{error}");
    std::fs::remove_file(password_file).unwrap();
}

#[tokio::test]
async fn no_function_names_the_schema_public() {
    let server = TestDatabase::create().await;
    let sql = r"SELECT array(SELECT proname::text FROM pg_proc WHERE prosrc ~ '\mpublic\.\w')";
    let row = connect(&server).await.query_one(sql, &[]).await.unwrap();
    let functions: Vec<String> = row.get(0);
    assert!(
        functions.is_empty(),
        "these functions fail in another schema: {functions:?}"
    );
}
