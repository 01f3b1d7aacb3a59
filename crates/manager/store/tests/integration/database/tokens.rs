//! API tokens.

use conclave_model::TenantRole;
use conclave_store::{NewToken, Store, StoreError, TokenLimit, UserChange, WritableAccount};
use conclave_testkit_store::{TestDatabase, proofs};
use serde_json::json;

use super::store;

#[tokio::test]
async fn tokens_belong_to_users_and_expire() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    store
        .user_create(&proofs::cluster(), &"guest".into(), "hash", "default")
        .await
        .unwrap();
    let guest = store.user_find(&"guest".into()).await.unwrap().unwrap().id;
    let cluster = proofs::cluster();
    let account = cluster.account(guest);
    let token = |id: &str, expires_at: &str| NewToken {
        id: id.into(),
        secret_hash: format!("hash of {id}"),
        description: Some(format!("for {id}")),
        expires_at: Some(expires_at.parse().unwrap()),
    };
    let past = "2001-02-03T04:05:06Z";
    let future = "2121-02-03T04:05:06Z";
    let created = store.token_create(&account, &token("long", future)).await.unwrap();
    let expected = json!({
        "id": "long", "username": "guest", "value": "ctok-long-********", "role": "default", "tenant_name": null,
        "expiration_date": "2121-02-03T04:05:06.000Z", "last_used": null, "description": "for long",
    });
    assert_eq!(json!(created), expected);
    let found = async |id: &str| store.token_find(&id.into(), None).await.unwrap();
    let long = found("long").await.unwrap();
    assert_eq!(
        (long.user.id, long.secret_hash.as_str(), long.expired),
        (guest, "hash of long", false)
    );
    for (id, user) in [("over", guest), ("admins", 0)] {
        store
            .token_create(&cluster.account(user), &token(id, past))
            .await
            .unwrap();
        assert!(found(id).await.unwrap().expired);
    }
    let endless = NewToken {
        expires_at: None,
        ..token("endless", past)
    };
    store.token_create(&account, &endless).await.unwrap();
    assert!(!found("endless").await.unwrap().expired);
    assert_eq!(
        (found("over").await, found("admins").await.is_some()),
        (None, true),
        "creating a token deletes only the same user's expired tokens"
    );
    let duplicate = store.token_create(&cluster.account(0), &token("long", future)).await;
    assert!(matches!(duplicate, Err(StoreError::Conflict(_))));
    let odd = NewToken {
        description: Some("nul \0 byte".into()),
        ..token("odd", future)
    };
    assert!(matches!(
        store.token_create(&account, &odd).await,
        Err(StoreError::BadQuery(_))
    ));

    let missing = |outcome: Result<(), StoreError>| assert!(matches!(outcome, Err(StoreError::NotFound(_))));
    missing(store.token_delete(&account, &"admins".into()).await);
    missing(store.token_revoke(&cluster, &"nope".into()).await);
    store.token_delete(&account, &"long".into()).await.unwrap();
    missing(store.token_delete(&account, &"long".into()).await);
    store.token_revoke(&cluster, &"endless".into()).await.unwrap();
    assert_eq!((found("long").await, found("endless").await), (None, None));
}

fn new_token(id: &str) -> NewToken {
    NewToken {
        id: id.into(),
        secret_hash: "hash".into(),
        description: None,
        expires_at: None,
    }
}

/// Returns the proof that a request of the first administrator gets at its authentication.
async fn authenticate(store: &Store) -> WritableAccount {
    let admin = store.user_find(&"admin".into()).await.unwrap().unwrap();
    #[expect(clippy::disallowed_methods, reason = "this crate has no authenticator")]
    WritableAccount::unchecked(&admin)
}

async fn exists(store: &Store, id: &str) -> bool {
    store.token_find(&id.into(), None).await.unwrap().is_some()
}

#[tokio::test]
async fn a_request_from_before_a_revocation_creates_no_credential() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let cluster = proofs::cluster();
    let password = UserChange::Password("new".into());
    let is_refused = async |stale: &WritableAccount| {
        let token = store.token_create(stale, &new_token("late")).await.map(drop);
        let change = store.user_update(stale, &password).await;
        matches!(
            (token, change),
            (Err(StoreError::Forbidden(_)), Err(StoreError::Forbidden(_)))
        )
    };
    let before_reset = authenticate(&store).await;
    store.user_update(&cluster.account(0), &password).await.unwrap();
    assert!(is_refused(&before_reset).await);

    let before_deactivation = authenticate(&store).await;
    for is_active in [false, true] {
        store.user_activate(&cluster, 0, is_active).await.unwrap();
    }
    assert!(is_refused(&before_deactivation).await);
    let current = authenticate(&store).await;
    store.token_create(&current, &new_token("current")).await.unwrap();
}

#[tokio::test]
async fn a_revocation_spares_only_the_tokens_of_hooks_and_operators() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let cluster = proofs::cluster();
    let execution = conclave_types::ExecutionId(uuid::Uuid::nil());
    let tenant = "default_tenant".into();
    let hook = new_token("hook");
    store.hook_token_create(0, execution, &tenant, &hook).await.unwrap();
    let drill = new_token("drill");
    store.operator_token_create(&cluster, &drill).await.unwrap();
    let own = new_token("own");
    store.token_create(&cluster.account(0), &own).await.unwrap();
    assert!(!store.user_activate(&cluster, 0, true).await.unwrap());
    assert!(exists(&store, "own").await);

    // Version 0.6 deactivates a user without deleting the tokens.
    let client = server.connect().await;
    client.batch_execute("UPDATE users SET active = false").await.unwrap();
    store.user_activate(&cluster, 0, true).await.unwrap();
    assert!(!exists(&store, "own").await);
    assert!(exists(&store, "hook").await && exists(&store, "drill").await);
}

#[tokio::test]
async fn a_limited_token_has_its_own_account_and_a_hash_that_release_6_rejects() {
    let server = TestDatabase::create().await;
    let store = store(&server).await;
    let cluster = proofs::cluster();
    for tenant in ["team", "Team"] {
        store.tenant_create(&cluster, &tenant.into()).await.unwrap();
    }
    for (id, tenant, account) in [
        ("first", "team", "admin:team:viewer"),
        ("second", "team", "admin:team:viewer"),
        ("third", "Team", "admin:Team:viewer:third"),
    ] {
        let limit = TokenLimit {
            tenant: tenant.into(),
            role: TenantRole::Viewer,
        };
        let new = new_token(id);
        store
            .limited_token_create(&cluster.account(0), &limit, &new)
            .await
            .unwrap();
        let found = store.token_find(&new.id, None).await.unwrap().unwrap();
        assert_eq!(found.secret_hash, new.secret_hash);
        assert_eq!(found.user.username, account);
        assert_eq!(json!(found.user.tenants), json!({tenant: ["viewer"]}));
    }
    let accepted_by_release_6 = "SELECT FROM tokens WHERE secret_hash = 'hash'";
    let client = server.connect().await;
    assert!(client.query(accepted_by_release_6, &[]).await.unwrap().is_empty());
}
