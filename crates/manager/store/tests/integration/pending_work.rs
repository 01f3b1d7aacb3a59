//! Tests the shared check for background work, and its notifications.

use conclave_store::WorkKind;
use conclave_testkit_store::TestDatabase;
use futures::StreamExt;

#[tokio::test]
async fn new_work_is_announced_and_also_found_without_a_notification() {
    let database = TestDatabase::create().await;
    let store = database.store().await;
    let address = database.connection_string();
    let (client, connection) = tokio_postgres::connect(&address, tokio_postgres::NoTls).await.unwrap();
    conclave_runtime::Tasks::new("test").spawn("connection", connection);
    let mut notifications = store.listen().await.unwrap();
    // On a slow machine, the first check may time out.
    while store.may_have_work(WorkKind::LogBundles).await {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }

    // The stream yields only the second notification.
    let create = "INSERT INTO log_bundles (id, tenant_name, created_by, execution_id)
            VALUES ('logs', 'default_tenant', 'admin', gen_random_uuid());
        NOTIFY conclave_agents";
    client.batch_execute(create).await.unwrap();
    notifications.next().await.unwrap();
    assert!(store.may_have_work(WorkKind::LogBundles).await);
    let without_listener = database.store().await;
    assert!(without_listener.may_have_work(WorkKind::LogBundles).await);
}
