//! Tests that no new work starts while connections are paused for a switchover.

use std::time::Duration;

use conclave_store::{Store, StoreOptions};
use conclave_testkit_store::TestDatabase;
use tokio::sync::watch;

#[tokio::test]
async fn pause_blocks_caller_that_was_still_connecting() {
    let server = TestDatabase::create().await;
    let (pause_sender, pause) = watch::channel(false);
    let store = Store::open(&StoreOptions {
        pause,
        timeout: Duration::from_secs(3),
        ..server.store_options()
    })
    .unwrap();
    let mut query = std::pin::pin!(store.revision());
    assert!(futures::poll!(&mut query).is_pending());
    pause_sender.send_replace(true);
    let rejected = query.await.unwrap_err().to_string();
    assert!(
        rejected.contains("a failover or switchover is in progress"),
        "{rejected}"
    );
    pause_sender.send_replace(false);
    store.revision().await.unwrap();
}
