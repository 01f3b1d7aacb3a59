//! Tests of API token authentication against a real PostgreSQL.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use conclave_auth::{ApiToken, AuthError, Authenticator};
use conclave_runtime::{StopReport, Tasks};
use conclave_store::{NewToken, Resource, Store, TenantScope};
use conclave_testkit_store::TestDatabase;
use conclave_testkit_store::proofs;
use http::HeaderMap;

const CLIENT_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const TIMEOUT: Duration = Duration::from_secs(30);

async fn create_token(store: &Store, expires_at: Option<&str>) -> ApiToken {
    let token = ApiToken::random();
    let new = NewToken {
        id: token.id().into(),
        secret_hash: token.secret_hash(),
        description: None,
        expires_at: expires_at.map(|at| at.parse().unwrap()),
    };
    store.token_create(&proofs::cluster().account(0), &new).await.unwrap();
    token
}

fn token_headers(value: &str) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert("authentication-token", value.parse().unwrap());
    headers
}

#[tokio::test]
async fn token_is_valid_until_deleted_or_expired() {
    let server = TestDatabase::create().await;
    let store = server.store().await;
    let tasks = Tasks::new("test");
    let authenticator = Authenticator::new(store.clone(), &tasks, Vec::new());
    let assert_rejected = async |value: &str, expected_reason: &str| match authenticator
        .authenticate(&token_headers(value), CLIENT_ADDRESS)
        .await
    {
        Err(AuthError::Unauthorized(reason)) => assert_eq!(reason, expected_reason),
        other => panic!("{value}: {other:?}"),
    };
    let token = create_token(&store, None).await;
    let principal = authenticator
        .authenticate(&token_headers(&token.value()), CLIENT_ADDRESS)
        .await
        .unwrap();
    assert_eq!((principal.user.username.as_str(), principal.execution), ("admin", None));

    let unknown_token = ApiToken::random();
    assert_rejected(&unknown_token.value(), "token is not valid").await;
    let secret = unknown_token.value().split('-').nth(2).unwrap().to_owned();
    assert_rejected(&format!("ctok-{}-{secret}", token.id()), "token is not valid").await;
    assert_rejected(&format!("ctok-{}", token.id()), "Invalid token structure").await;
    let expired = create_token(&store, Some("2001-01-01T00:00:00Z")).await;
    assert_rejected(&expired.value(), "Token is expired").await;

    store
        .token_revoke(&proofs::cluster(), &token.id().into())
        .await
        .unwrap();
    assert_rejected(&token.value(), "token is not valid").await;
    assert_eq!(tasks.stop(TIMEOUT).await, StopReport::Clean);
}

#[tokio::test]
async fn last_used_updates_are_rate_limited() {
    let server = TestDatabase::create().await;
    let store = server.store().await;
    let tasks = Tasks::new("test");
    let authenticator = Authenticator::new(store.clone(), &tasks, Vec::new());
    let token = create_token(&store, None).await;
    let fetch_token = async || {
        store
            .resource_get::<serde_json::Value>(Resource::TOKENS, &TenantScope::All, token.id())
            .await
            .unwrap()
    };
    let last_used = async || fetch_token().await["last_used"].clone();
    assert!(last_used().await.is_null());
    authenticator
        .authenticate(&token_headers(&token.value()), CLIENT_ADDRESS)
        .await
        .unwrap();
    let recorded = tokio::time::timeout(TIMEOUT, async {
        loop {
            let at = last_used().await;
            if at.is_string() {
                return at;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    let recorded = recorded.await.unwrap();
    for _ in 0..10 {
        authenticator
            .authenticate(&token_headers(&token.value()), CLIENT_ADDRESS)
            .await
            .unwrap();
    }
    // Any background update that the requests started has finished after this delay.
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(last_used().await, recorded);
}
