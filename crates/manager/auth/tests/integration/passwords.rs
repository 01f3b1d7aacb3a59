//! Whom passwords let in, against a real PostgreSQL.

use std::net::IpAddr;

use base64::Engine;
use conclave_auth::{AuthError, Authenticator, hash_password};
use conclave_runtime::Tasks;
use conclave_testkit::TestDatabase;
use http::HeaderMap;

const HOME: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));
const ELSEWHERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));

fn shown(username: &str, password: &str) -> HeaderMap {
    let pair = base64::engine::general_purpose::STANDARD.encode(format!("{username}:{password}"));
    let mut headers = HeaderMap::new();
    headers.insert("authorization", format!("Basic {pair}").parse().unwrap());
    headers
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_passwords_lock_out_only_where_they_come_from() {
    let server = TestDatabase::create().await;
    let store = server.store().await;
    store
        .user_create("anna", &hash_password("right"), "default")
        .await
        .unwrap();
    let tasks = Tasks::new("test");
    let authenticator = Authenticator::new(store.clone(), &tasks, Vec::new());
    let let_in =
        async |password: &str, from: IpAddr| match authenticator.authenticate(&shown("Anna", password), from).await {
            Ok(_) => true,
            Err(AuthError::Unauthorized(_)) => false,
            Err(other) => panic!("{other}"),
        };

    // Of a dozen guesses at once only the first few are looked at: the right one, which comes last, is not.
    let wrong: Vec<String> = (0..12).map(|n| format!("wrong{n}")).collect();
    let guesses = futures::future::join_all(wrong.iter().map(|guess| let_in(guess, ELSEWHERE)));
    assert_eq!(guesses.await, [false; 12]);
    assert!(!let_in("right", ELSEWHERE).await);
    assert!(let_in("right", HOME).await, "whose password it is still comes in");
    assert!(!let_in("right", ELSEWHERE).await, "also when the password is known");

    let anna = store.user_find("anna").await.unwrap().unwrap();
    assert!(store.user_unlock(anna.id).await.unwrap());
    assert!(
        !store.user_unlock(anna.id).await.unwrap(),
        "there is nothing left to unlock"
    );
    assert!(let_in("right", ELSEWHERE).await);

    // One who logs in many times at once makes one guess.
    let same = futures::future::join_all((0..12).map(|_| let_in("right", ELSEWHERE)));
    assert_eq!(same.await, [true; 12]);
    // A good login forgives what was wrong before.
    for _ in 0..5 {
        assert!(!let_in("wrong", HOME).await);
        assert!(let_in("right", HOME).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_logins_with_the_right_password_do_not_lock_the_user() {
    let database = TestDatabase::create().await;
    let store = database.store().await;
    let hash = hash_password("right");
    store.user_create("anna", &hash, "default").await.unwrap();
    let tasks = Tasks::new("test");
    let authenticator = Authenticator::new(store, &tasks, Vec::new());
    let headers = shown("anna", "right");
    let (sql, connection) = tokio_postgres::connect(&database.connection_string(), tokio_postgres::NoTls)
        .await
        .unwrap();
    tasks.spawn("connection", connection);

    // Each login fails at its last step, as it would if the primary failed at that moment.
    let reject_logins = "ALTER TABLE users ADD CONSTRAINT outage CHECK (last_login_at IS NULL) NOT VALID";
    sql.batch_execute(reject_logins).await.unwrap();
    for _ in 0..6 {
        let interrupted = authenticator.authenticate(&headers, HOME).await;
        assert!(matches!(interrupted, Err(AuthError::Store(_))), "{interrupted:?}");
    }
    sql.batch_execute("ALTER TABLE users DROP CONSTRAINT outage")
        .await
        .unwrap();
    authenticator.authenticate(&headers, HOME).await.unwrap();
}
