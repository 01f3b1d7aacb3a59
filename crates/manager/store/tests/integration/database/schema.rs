//! Tests a schema that the next release has migrated.

use conclave_store::SchemaRelease;

use super::clock::connect;
use super::*;

#[tokio::test]
async fn a_build_uses_a_newer_schema_until_that_is_finalized() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let client = connect(&server).await;
    let value = async |sql: &str| client.query_one(sql, &[]).await.unwrap().get::<_, String>(0);
    let added = "ALTER TABLE sites ADD COLUMN region text; CREATE TABLE runs (number int)";
    let next = SchemaRelease::current()
        .successor(added, "INSERT INTO runs VALUES (1)")
        .unwrap();
    store.migrate_to(&next).await.unwrap();
    client
        .batch_execute("COMMENT ON VIEW api_sites IS 'a newer definition'")
        .await
        .unwrap();

    store.migrate().await.unwrap();
    let comment = value("SELECT obj_description('api_sites'::regclass, 'pg_class')").await;
    assert_eq!(comment, "a newer definition");
    store.schema_finalize(&next, next.version() - 1).await.unwrap();
    assert_eq!(value("SELECT count(*)::text FROM runs").await, "0");

    let finalize = || store.schema_finalize(&next, next.version());
    tokio::try_join!(finalize(), finalize()).unwrap();
    assert_eq!(value("SELECT count(*)::text FROM runs").await, "1");
    let refused = store.migrate().await.unwrap_err();
    assert!(refused.to_string().contains("newer conclave"), "{refused}");
    store.migrate_to(&next).await.unwrap();
}

#[tokio::test]
async fn a_failed_migration_reports_the_error_of_postgresql() {
    let server = TestDatabase::create().await;
    let broken = SchemaRelease::current().successor("SELECT 1 / 0", "").unwrap();
    let error = store(&server).await.migrate_to(&broken).await.unwrap_err().to_string();
    assert!(
        error.contains("successor") && error.contains("division by zero"),
        "{error}"
    );
}

/// Returns a release that builds an index between two ordinary migrations, and the release before the index.
fn releases_around_an_index() -> (SchemaRelease, SchemaRelease) {
    let table = "CREATE TABLE health.runs (number int)";
    let index = "-- Runs are found by number.\nCREATE UNIQUE INDEX CONCURRENTLY runs_number\n  ON health.runs(number);";
    let timeout = "CREATE TABLE health.later AS SELECT current_setting('lock_timeout') AS timeout";
    let before = SchemaRelease::current().successor(table, "").unwrap();
    let with_index = before.clone().successor(index, "").unwrap();
    (with_index.successor(timeout, "").unwrap(), before)
}

/// Returns the object ID of the index if it is valid.
async fn valid_index(client: &tokio_postgres::Client) -> Option<u32> {
    let sql = "SELECT indexrelid FROM pg_index WHERE indexrelid = 'health.runs_number'::regclass AND indisvalid";
    client.query_opt(sql, &[]).await.unwrap().map(|row| row.get(0))
}

/// Waits until a session of this database meets an SQL condition, and returns its process ID.
async fn wait_for_session(client: &tokio_postgres::Client, condition: &str) -> i32 {
    let sql = format!("SELECT min(pid) FROM pg_stat_activity WHERE datname = current_database() AND {condition}");
    let find = || async { client.query_one(&sql, &[]).await.unwrap().get::<_, Option<i32>>(0) };
    let found = conclave_testkit::wait_for_value(condition, find, Option::is_some).await;
    found.unwrap()
}

const INDEX_BUILD_WAITS: &str = "query LIKE '%INDEX CONCURRENTLY%' AND wait_event_type = 'Lock'";

#[tokio::test]
async fn a_concurrent_index_build_allows_writes_and_other_starting_nodes() {
    let server = TestDatabase::create().await;
    let store = server.store().await;
    let (release, before) = releases_around_an_index();
    store.migrate_to(&before).await.unwrap();
    let client = connect(&server).await;
    let slow_writer = connect(&server).await;
    slow_writer
        .batch_execute("BEGIN; INSERT INTO health.runs VALUES (1)")
        .await
        .unwrap();
    let write = async {
        wait_for_session(&client, INDEX_BUILD_WAITS).await;
        wait_for_session(&client, "query LIKE 'SELECT pg%advisory_lock%'").await;
        client
            .batch_execute("INSERT INTO health.runs VALUES (2)")
            .await
            .unwrap();
        slow_writer.batch_execute("COMMIT").await.unwrap();
        Ok(())
    };
    tokio::try_join!(store.migrate_to(&release), store.migrate_to(&release), write).unwrap();
    let later = client.query_one("SELECT timeout FROM health.later", &[]).await.unwrap();
    assert_eq!(later.get::<_, &str>(0), "200ms");

    let index = valid_index(&client).await.unwrap();
    store.migrate_to(&release).await.unwrap();
    assert_eq!(
        valid_index(&client).await,
        Some(index),
        "a restart must not build the index again"
    );
}

#[tokio::test]
async fn an_interrupted_index_build_is_repeated() {
    let server = TestDatabase::create().await;
    let store = server.store().await;
    let (release, _) = releases_around_an_index();
    let client = connect(&server).await;
    let dump = store.database_dump().await.unwrap();
    let interrupt = async {
        let pid = wait_for_session(&client, INDEX_BUILD_WAITS).await;
        client
            .execute("SELECT pg_terminate_backend($1)", &[&pid])
            .await
            .unwrap();
    };
    let (interrupted, ()) = tokio::join!(store.migrate_to(&release), interrupt);
    assert!(
        matches!(interrupted, Err(StoreError::Unavailable(_))),
        "{interrupted:?}"
    );
    assert_eq!(valid_index(&client).await, None);
    drop(dump);
    store.migrate_to(&release).await.unwrap();
    assert!(valid_index(&client).await.is_some());

    // A node can also stop after the build, before it has recorded the migration.
    let forget = "DROP TABLE health.later;
        DELETE FROM refinery_schema_history WHERE version > (SELECT max(version) - 2 FROM refinery_schema_history)";
    client.batch_execute(forget).await.unwrap();
    store.migrate_to(&release).await.unwrap();
    assert!(valid_index(&client).await.is_some());
}

#[tokio::test]
async fn a_migration_that_waits_for_a_reader_delays_no_other_node() {
    let server = TestDatabase::create().await;
    let store = server.store().await;
    let added = "ALTER TABLE sites ADD COLUMN region text";
    let next = SchemaRelease::current().successor(added, "").unwrap();
    let reader = connect(&server).await;
    reader.batch_execute("BEGIN; SELECT FROM sites").await.unwrap();
    let error = store.migrate_to(&next).await.unwrap_err();
    assert!(matches!(error, conclave_store::StoreError::InUse(_)), "{error}");

    // A node of the previous release starts while another one holds the lock of the migrations.
    reader
        .batch_execute("SELECT pg_advisory_xact_lock(x'434f4e434c415645'::bigint)")
        .await
        .unwrap();
    store.migrate().await.unwrap();
    reader.batch_execute("COMMIT").await.unwrap();
    store.migrate_to(&next).await.unwrap();
}
