//! API tokens.

use conclave_store::{NewToken, StoreError};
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
        "id": "long", "username": "guest", "value": "ctok-long-********", "role": "default",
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
