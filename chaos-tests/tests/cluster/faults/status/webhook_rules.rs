//! The delivery rules that all webhooks share (docs/applications/automation.md#delivery).

use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_chaos_tests::{TestCluster, database_only, wait_for};
use http::StatusCode;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::api::webhooks::{BLUEPRINT, FILES, allow_receiver, install, serve_router};

const TIMEOUT: Duration = Duration::from_secs(90);

/// A receiver that limits the rate of the first request, rejects the second one, and accepts all others.
#[derive(Clone, Default)]
struct StrictReceiver(Arc<Mutex<Vec<(Instant, http::HeaderMap, Value)>>>);

impl StrictReceiver {
    const RETRY_AFTER: Duration = Duration::from_secs(3);

    async fn start(&self, rejection: StatusCode) -> String {
        let receiver = self.clone();
        let respond = move |headers: http::HeaderMap, body: String| {
            let mut requests = receiver.0.lock();
            requests.push((Instant::now(), headers, serde_json::from_str(&body).unwrap()));
            let status = match requests.len() {
                1 => StatusCode::TOO_MANY_REQUESTS,
                2 => rejection,
                _ => StatusCode::OK,
            };
            let retry_after = [("retry-after", Self::RETRY_AFTER.as_secs().to_string())];
            std::future::ready((status, retry_after, "no channel at /MARKER"))
        };
        serve_router(axum::Router::new().fallback(respond)).await + "/MARKER"
    }

    async fn assert_rules_were_followed(&self) {
        wait_for("three requests", TIMEOUT, || async {
            (self.0.lock().len() >= 3).then_some(())
        })
        .await;
        let requests = self.0.lock();
        let (limited_at, limited, body) = &requests[0];
        let (rejected_at, rejected, _) = &requests[1];
        let (_, accepted, _) = &requests[2];
        assert!(*rejected_at - *limited_at >= Self::RETRY_AFTER);
        assert_eq!(limited["webhook-id"], rejected["webhook-id"]);
        assert_ne!(rejected["webhook-id"], accepted["webhook-id"]);
        assert!(accepted["user-agent"].as_bytes().starts_with(b"conclave/"));
        let card = &body["attachments"][0]["content"];
        assert_eq!(card["type"], "AdaptiveCard", "{body}");
        assert!(card["body"][0]["inlines"][0]["text"].is_string(), "{body}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn webhooks_of_the_cluster_and_of_tenants_follow_the_same_delivery_rules() {
    let of_cluster = StrictReceiver::default();
    let of_tenant = StrictReceiver::default();
    let url = of_cluster.start(StatusCode::BAD_REQUEST).await;
    let mut config = allow_receiver(database_only());
    config.insert(
        "status_api".into(),
        json!({"webhooks": [{"url": url, "format": "teams"}]}),
    );
    let test = TestCluster::one_with(config).await;
    let api = test.api(1);
    let url = of_tenant.start(StatusCode::GONE).await;
    api.send("PUT /webhooks/chat", json!({"url": url, "format": "teams"}))
        .await;
    // The start and the end of the pause are events of the cluster.
    test.conclave(1, &["cluster", "failover", "pause"]).unwrap();
    api.upload("app", BLUEPRINT, FILES).await;
    install(&api, "broken", json!([])).await;
    // The history records a cause only after it has lasted a few seconds.
    wait_for("the event of the pause", TIMEOUT, || async {
        let history = test.client(1).get_status("/v1/cluster/history").await.unwrap();
        history.to_string().contains("failover_paused").then_some(())
    })
    .await;
    test.conclave(1, &["cluster", "failover", "resume"]).unwrap();

    of_tenant.assert_rules_were_followed().await;
    of_cluster.assert_rules_were_followed().await;
    let log = json!(api.list("/webhooks/chat/deliveries").await).to_string();
    assert!(log.contains("410: no channel at ***"), "{log}");
    assert!(test.log(1).contains("400: no channel at ***"));
}
