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
