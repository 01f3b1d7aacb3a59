//! Nothing is begun while the primary is about to be another.

use std::time::Duration;

use conclave_store::{Store, StoreOptions};
use conclave_testkit::TestDatabase;
use tokio::sync::watch;

#[tokio::test]
async fn a_hold_stops_who_was_still_logging_in() {
    let server = TestDatabase::create().await;
    let (holder, hold) = watch::channel(false);
    let store = Store::open(&StoreOptions {
        hold,
        patience: Duration::from_secs(3),
        ..server.store_options()
    })
    .unwrap();
    let mut asking = std::pin::pin!(store.revision());
    assert!(futures::poll!(&mut asking).is_pending());
    holder.send_replace(true);
    let refused = asking.await.unwrap_err().to_string();
    assert!(refused.contains("a failover or switchover is in progress"), "{refused}");
    holder.send_replace(false);
    store.revision().await.unwrap();
}
