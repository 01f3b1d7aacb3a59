//! Tests the transaction that spans all store calls of a request.

use std::time::Duration;

use conclave_store::request_transaction::{self, Outcome};
use conclave_store::{NewSecret, StoreError, Visibility};
use conclave_testkit_store::TestDatabase;
use conclave_testkit_store::proofs;
use tokio::sync::oneshot;

#[tokio::test]
async fn failed_request_rolls_back_nested_requests() {
    let database = TestDatabase::create().await;
    let store = database.store().await;
    let (sender, outcome) = oneshot::channel();
    let request = async {
        request_transaction::run(Box::pin(store.tenant_create(&proofs::cluster(), &"first".into()))).await?;
        request_transaction::after_end(|outcome| async move { sender.send(outcome).unwrap() }).await;
        assert!(store.tenant_exists(&"first".into()).await?);
        assert!(!request_transaction::outside(store.tenant_exists(&"first".into())).await?);
        store.tenant_create(&proofs::cluster(), &"first".into()).await
    };
    let result = request_transaction::run(Box::pin(request)).await;
    assert!(matches!(result, Err(StoreError::Conflict(_))), "{result:?}");
    assert_eq!(outcome.await, Ok(Outcome::RolledBack));
    assert!(!store.tenant_exists(&"first".into()).await.unwrap());
}

#[tokio::test]
async fn failed_call_is_rolled_back_alone_at_any_position() {
    let database = TestDatabase::create().await;
    let store = database.store().await;
    // The creation of this tenant fails after its row has been inserted.
    let files = conclave_store::ResourceWithFiles::Tenant { id: "busy".to_owned() };
    store.file_cleanups_create(vec![files], Duration::ZERO).await.unwrap();
    let request = async {
        for name in ["busy", "first", "default_tenant", "busy", "second", "busy"] {
            let created = store.tenant_create(&proofs::cluster(), &name.into()).await;
            assert_eq!(created.is_ok(), ["first", "second"].contains(&name), "{created:?}");
        }
        Ok::<_, StoreError>(())
    };
    request_transaction::run(Box::pin(request)).await.unwrap();
    for (name, exists) in [("busy", false), ("first", true), ("second", true)] {
        assert_eq!(store.tenant_exists(&name.into()).await.unwrap(), exists, "{name}");
    }
}

#[tokio::test]
async fn ignored_statement_error_fails_the_request_with_that_error() {
    let database = TestDatabase::create().await;
    let store = database.store().await;
    let request = async {
        store.tenant_create(&proofs::cluster(), &"first".into()).await?;
        store.tenant_create(&proofs::cluster(), &"second".into()).await?;
        store.tenant_exists(&"\0".into()).await.unwrap_err();
        store
            .tenant_create(&proofs::cluster(), &"third".into())
            .await
            .unwrap_err();
        Ok::<_, StoreError>(())
    };
    let result = request_transaction::run(Box::pin(request)).await;
    assert!(matches!(result, Err(StoreError::BadQuery(_))), "{result:?}");
    assert!(!store.tenant_exists(&"first".into()).await.unwrap());
}

#[tokio::test]
async fn dropped_request_rolls_back_and_releases_its_connection() {
    let database = TestDatabase::create().await;
    let store = database.store().await;
    let (sender, written) = oneshot::channel();
    let request = async {
        store.tenant_create(&proofs::cluster(), &"first".into()).await?;
        sender.send(()).unwrap();
        std::future::pending::<Result<(), StoreError>>().await
    };
    tokio::select! {
        result = request_transaction::run(Box::pin(request)) => panic!("the request ended: {result:?}"),
        written = written => written.unwrap(),
    }
    assert!(store.is_idle());
    store.tenant_create(&proofs::cluster(), &"first".into()).await.unwrap();
}

#[tokio::test]
#[allow(clippy::disallowed_methods, reason = "the test has no principal")]
async fn uncommitted_global_resource_reserves_its_id_in_other_tenants() {
    let database = TestDatabase::create().await;
    let store = database.store().await;
    store.admin_bootstrap("hash").await.unwrap();
    store.tenant_create(&proofs::cluster(), &"other".into()).await.unwrap();
    let secret = |visibility| NewSecret {
        key: "key".into(),
        source: conclave_store::SecretSource::value(vec![1]),
        visibility,
        ..NewSecret::default()
    };
    let local = secret(Visibility::TENANT);
    let other = proofs::tenant("other");
    let mut competitor = Box::pin(request_transaction::outside(store.secret_create(&other, &local)));
    let request = async {
        store
            .secret_create(&proofs::tenant("default_tenant"), &secret(Visibility::global()))
            .await?;
        let waited = tokio::time::timeout(Duration::from_millis(300), &mut competitor).await;
        assert!(waited.is_err(), "{waited:?}");
        Ok::<_, StoreError>(())
    };
    request_transaction::run(Box::pin(request)).await.unwrap();
    assert!(matches!(competitor.await, Err(StoreError::Conflict(_))));
}

#[tokio::test]
async fn blocked_requests_leave_connections_for_other_work() {
    let database = TestDatabase::create().await;
    let store = database.store().await;
    let written = tokio::sync::Notify::new();
    let request = || async {
        store.tenant_create(&proofs::cluster(), &"first".into()).await?;
        written.notify_one();
        std::future::pending::<Result<(), StoreError>>().await
    };
    let requests = (0..20).map(|_| request_transaction::run(Box::pin(request())));
    let other_work = async {
        written.notified().await;
        store.tenant_create(&proofs::cluster(), &"second".into()).await
    };
    tokio::select! {
        result = futures::future::try_join_all(requests) => panic!("a request ended: {result:?}"),
        result = other_work => result.unwrap(),
    }
}

#[tokio::test]
async fn name_is_not_reused_before_its_files_are_removed() {
    let database = TestDatabase::create().await;
    let store = database.store().await;
    let files = conclave_store::ResourceWithFiles::Tenant { id: "first".to_owned() };
    let cleanups = store.file_cleanups_create(vec![files], Duration::ZERO).await.unwrap();
    let rejected = store.tenant_create(&proofs::cluster(), &"first".into()).await;
    assert!(matches!(rejected, Err(StoreError::Unavailable(_))), "{rejected:?}");
    store.file_cleanups_delete(&[cleanups[0].id]).await.unwrap();
    store.tenant_create(&proofs::cluster(), &"first".into()).await.unwrap();
}

#[tokio::test]
async fn one_query_finds_the_usage_of_every_kind_of_files() {
    use conclave_store::{FileUsage, ResourceWithFiles};

    let database = TestDatabase::create().await;
    let store = database.store().await;
    let of_tenant = |id: &str| ResourceWithFiles::Tenant { id: id.to_owned() };
    let (tenant, id) = (conclave_model::TenantName::from("default_tenant"), "gone".to_owned());
    let blueprint = ResourceWithFiles::Blueprint {
        tenant: tenant.clone(),
        id: id.clone(),
    };
    let upload = store.file_cleanups_create(vec![blueprint.clone()], Duration::from_secs(3600));
    upload.await.unwrap();
    let (resources, expected): (Vec<_>, Vec<_>) = [
        (of_tenant("gone"), FileUsage::Unused),
        (of_tenant("default_tenant"), FileUsage::Used),
        (blueprint, FileUsage::Undecided),
        (ResourceWithFiles::Plugin { id: uuid::Uuid::nil() }, FileUsage::Unused),
        (ResourceWithFiles::Snapshot { id: id.clone() }, FileUsage::Unused),
        (ResourceWithFiles::Deployment { tenant, id }, FileUsage::Unused),
    ]
    .into_iter()
    .unzip();
    let cleanups = store.file_cleanups_create(resources, Duration::ZERO).await.unwrap();
    assert_eq!(store.file_usages(&cleanups).await.unwrap(), expected);
}

#[tokio::test]
async fn lock_timeout_is_60_seconds_in_a_request_and_30_seconds_outside() {
    let database = TestDatabase::create().await;
    let store = database.store().await;
    let address = database.connection_string();
    let (client, connection) = tokio_postgres::connect(&address, tokio_postgres::NoTls).await.unwrap();
    conclave_runtime::Tasks::new("test").spawn("connection", connection);
    // The default value records the setting of the session that inserts a tenant.
    let record_setting = "ALTER TABLE tenants ADD COLUMN lock_timeout text DEFAULT current_setting('lock_timeout')";
    client.batch_execute(record_setting).await.unwrap();

    let request = async { store.tenant_create(&proofs::cluster(), &"inside".into()).await };
    request_transaction::run(Box::pin(request)).await.unwrap();
    store
        .tenant_create(&proofs::cluster(), &"outside".into())
        .await
        .unwrap();

    for (tenant, expected) in [("inside", "1min"), ("outside", "30s")] {
        let query = "SELECT lock_timeout FROM tenants WHERE name = $1";
        let row = client.query_one(query, &[&tenant]).await.unwrap();
        assert_eq!(row.get::<_, &str>(0), expected, "{tenant}");
    }
}

#[tokio::test]
async fn idle_timeout_is_30_seconds_in_a_request() {
    let database = TestDatabase::create().await;
    let store = database.store().await;
    let address = database.connection_string();
    let (client, connection) = tokio_postgres::connect(&address, tokio_postgres::NoTls).await.unwrap();
    conclave_runtime::Tasks::new("test").spawn("connection", connection);
    // The default value records the setting of the session that inserts a tenant.
    let record_setting = "ALTER TABLE tenants ADD COLUMN idle_timeout interval
        DEFAULT current_setting('idle_in_transaction_session_timeout')::interval";
    client.batch_execute(record_setting).await.unwrap();

    let request = async { store.tenant_create(&proofs::cluster(), &"inside".into()).await };
    request_transaction::run(Box::pin(request)).await.unwrap();

    let query = "SELECT extract(epoch FROM idle_timeout)::bigint FROM tenants WHERE name = 'inside'";
    let seconds: i64 = client.query_one(query, &[]).await.unwrap().get(0);
    let expected = conclave_runtime::FailureTimeout::from_secs(30).get();
    assert_eq!(seconds.unsigned_abs(), expected.as_secs());
}
