//! Tests the start of the change feed.

use std::time::Duration;

use conclave_runtime::Tasks;
use conclave_testkit::TestPostgres;
use conclave_testkit_store::TestDatabase;

/// Opens a transaction that has a transaction ID, as one that writes does.
async fn begin_writing(address: &str, tasks: &Tasks) -> tokio_postgres::Client {
    let (client, connection) = tokio_postgres::connect(address, tokio_postgres::NoTls).await.unwrap();
    tasks.spawn("connection", connection);
    client
        .batch_execute("BEGIN; SELECT pg_current_xact_id()")
        .await
        .unwrap();
    client
}

#[tokio::test]
async fn the_feed_waits_only_for_transactions_of_its_own_database() {
    let database = TestDatabase::create().await;
    let tasks = Tasks::new("test");
    let store = database.store().await;
    let address = database.connection_string();
    let _other = begin_writing(&address.replace(&database.name, TestPostgres::DATABASE), &tasks).await;
    let own = begin_writing(&address, &tasks).await;
    let mut beginning = std::pin::pin!(store.changes_begin());
    assert!(
        tokio::time::timeout(Duration::from_millis(500), &mut beginning)
            .await
            .is_err()
    );
    own.batch_execute("COMMIT").await.unwrap();
    tokio::time::timeout(Duration::from_secs(60), beginning)
        .await
        .unwrap()
        .unwrap();
}
