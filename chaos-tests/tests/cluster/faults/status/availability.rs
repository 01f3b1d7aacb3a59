//! A failover is recorded as an outage, and loses no event of a tenant's webhook.

use std::time::Duration;

use conclave_chaos_tests::webhook_receiver::Receiver;
use conclave_chaos_tests::{TestCluster, database_only, wait_for};
use conclave_status::{Availability, OutageCause};
use serde_json::json;

use crate::api::webhooks::{BLUEPRINT, FILES, allow_receiver, install};

const TIMEOUT: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_is_recorded_and_loses_no_webhook_event() {
    let test = TestCluster::three_with(allow_receiver(database_only())).await;
    let primary = test.wait_for_recovery(1).await;
    let witness = primary % 3 + 1;
    let api = test.api(witness);
    let receiver = Receiver::start();
    receiver.respond_with(503);
    api.send("PUT /webhooks/chat", json!({"url": receiver.url("")})).await;
    api.upload("app", BLUEPRINT, FILES).await;
    install(&api, "broken", json!([])).await;
    let queued = api
        .list("/webhooks/chat/deliveries")
        .await
        .pop()
        .expect("the event must commit with the execution's end");

    test.cluster.kill(primary);
    receiver.respond_with(204);
    let delivery = receiver.wait_for("execution.failed").await;
    assert_eq!(queued["id"], delivery.headers["webhook-id"]);

    let record = wait_for("the outage", TIMEOUT, || async {
        let record = test.consul(witness).json("/v1/cluster/availability").await?;
        let record: Availability = serde_json::from_value(record).unwrap();
        let is_moved = record
            .outages
            .iter()
            .any(|outage| outage.primary_before != outage.primary_after && !outage.planned);
        is_moved.then_some(record)
    })
    .await;
    let outage = record
        .outages
        .iter()
        .rfind(|outage| outage.primary_before != outage.primary_after)
        .unwrap();
    assert_eq!(outage.primary_before, format!("node{primary}"));
    // On an overloaded machine, the election takes long enough to count as a loss of the quorum.
    let is_expected = matches!(outage.cause, OutageCause::Failover | OutageCause::NoQuorum);
    assert!(is_expected && !outage.drill, "{outage:?}");
    assert!(
        record.availability_excluding_planned.is_some_and(|share| share < 1.0),
        "{record:?}"
    );
}
