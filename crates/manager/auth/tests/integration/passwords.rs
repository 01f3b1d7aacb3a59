//! Tests of password authentication against a real PostgreSQL.

use std::net::IpAddr;

use base64::Engine;
use conclave_auth::{AuthError, Authenticator, hash_password};
use conclave_runtime::Tasks;
use conclave_store::StoreError;
use conclave_testkit_store::TestDatabase;
use conclave_testkit_store::proofs;
use http::HeaderMap;

const USER_ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));
const OTHER_ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));

fn basic_auth_headers(username: &str, password: &str) -> HeaderMap {
    let pair = base64::engine::general_purpose::STANDARD.encode(format!("{username}:{password}"));
    let mut headers = HeaderMap::new();
    headers.insert("authorization", format!("Basic {pair}").parse().unwrap());
    headers
}

#[tokio::test(flavor = "multi_thread")]
async fn lockout_applies_only_to_address_of_failed_logins() {
    let server = TestDatabase::create().await;
    let store = server.store().await;
    store
        .user_create(&proofs::cluster(), &"anna".into(), &hash_password("right"), "default")
        .await
        .unwrap();
    let tasks = Tasks::new("test");
    let authenticator = Authenticator::new(store.clone(), &tasks, Vec::new());
    let can_log_in = async |password: &str, from: IpAddr| match authenticator
        .authenticate(&basic_auth_headers("Anna", password), from)
        .await
    {
        Ok(_) => true,
        Err(AuthError::Unauthorized(_)) => false,
        Err(other) => panic!("{other}"),
    };

    // Only the first few of twelve concurrent attempts are verified. After that, even the correct password is rejected.
    let wrong: Vec<String> = (0..12).map(|n| format!("wrong{n}")).collect();
    let attempts = futures::future::join_all(
        wrong
            .iter()
            .map(|wrong_password| can_log_in(wrong_password, OTHER_ADDRESS)),
    );
    assert_eq!(attempts.await, [false; 12]);
    assert!(!can_log_in("right", OTHER_ADDRESS).await);
    assert!(
        can_log_in("right", USER_ADDRESS).await,
        "the user can still log in from another address"
    );
    assert!(
        !can_log_in("right", OTHER_ADDRESS).await,
        "the lockout also applies when the password is cached"
    );

    let anna = store.user_find(&"anna".into()).await.unwrap().unwrap();
    assert!(store.user_unlock(&proofs::cluster(), anna.id).await.unwrap());
    assert!(
        !store.user_unlock(&proofs::cluster(), anna.id).await.unwrap(),
        "there is nothing left to unlock"
    );
    assert!(can_log_in("right", OTHER_ADDRESS).await);

    // Concurrent logins with the same password count as one attempt.
    let same = futures::future::join_all((0..12).map(|_| can_log_in("right", OTHER_ADDRESS)));
    assert_eq!(same.await, [true; 12]);
    // A successful login resets the count of failed logins.
    for _ in 0..5 {
        assert!(!can_log_in("wrong", USER_ADDRESS).await);
        assert!(can_log_in("right", USER_ADDRESS).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_logins_with_the_right_password_do_not_lock_the_user() {
    let database = TestDatabase::create().await;
    let store = database.store().await;
    let hash = hash_password("right");
    store
        .user_create(&proofs::cluster(), &"anna".into(), &hash, "default")
        .await
        .unwrap();
    let tasks = Tasks::new("test");
    let authenticator = Authenticator::new(store, &tasks, Vec::new());
    let headers = basic_auth_headers("anna", "right");
    let (sql, connection) = tokio_postgres::connect(&database.connection_string(), tokio_postgres::NoTls)
        .await
        .unwrap();
    tasks.spawn("connection", connection);

    // Each login fails at its last step, as it would if the primary failed at that moment.
    let reject_logins = "ALTER TABLE users ADD CONSTRAINT outage CHECK (last_login_at IS NULL) NOT VALID";
    sql.batch_execute(reject_logins).await.unwrap();
    for _ in 0..6 {
        let interrupted = authenticator.authenticate(&headers, USER_ADDRESS).await;
        assert!(matches!(interrupted, Err(AuthError::Store(_))), "{interrupted:?}");
    }
    sql.batch_execute("ALTER TABLE users DROP CONSTRAINT outage")
        .await
        .unwrap();
    authenticator.authenticate(&headers, USER_ADDRESS).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_user_can_retry_until_the_bootstrap_has_finished() {
    let server = TestDatabase::create().await;
    let store = server.store().await;
    let tasks = Tasks::new("test");
    let (bootstrap, is_bootstrapped) = tokio::sync::watch::channel(false);
    let authenticator = Authenticator::new(store.clone(), &tasks, Vec::new()).with_bootstrap(is_bootstrapped);
    let log_in = async |password: &str| {
        let headers = basic_auth_headers("first", password);
        authenticator.authenticate(&headers, USER_ADDRESS).await.map(drop)
    };

    let too_early = log_in("right").await;
    assert!(
        matches!(too_early, Err(AuthError::Store(StoreError::Unavailable(_)))),
        "{too_early:?}"
    );

    let hash = hash_password("right");
    store
        .user_create(&proofs::cluster(), &"first".into(), &hash, "sys_admin")
        .await
        .unwrap();
    bootstrap.send_replace(true);
    log_in("right").await.unwrap();
    let wrong = log_in("wrong").await;
    assert!(matches!(wrong, Err(AuthError::Unauthorized(_))), "{wrong:?}");
}
