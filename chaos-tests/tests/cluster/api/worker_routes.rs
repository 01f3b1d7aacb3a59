//! The routes for management workers (docs/development/messages.md#management-workers).

use std::time::Duration;

use bytes::Bytes;
use conclave_chaos_tests::TestCluster;
use conclave_net::HttpsClient;
use http_body_util::Full;

const INTERNAL_PORT: u16 = 53333;
const TIMEOUT: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread")]
async fn worker_routes_reject_a_missing_or_wrong_secret() {
    let test = TestCluster::standalone().await;
    let client = HttpsClient::trusting_file(&test.cluster.ca_file()).unwrap();
    let address = test.cluster.node(1).address;
    for route in ["leases", "task", "directories"] {
        for secret in [None, Some(""), Some("wrong")] {
            let mut request = http::Request::post(format!("https://{address}:{INTERNAL_PORT}/worker/{route}"));
            if let Some(secret) = secret {
                request = request.header("conclave-worker", secret);
            }
            let request = request.body(Full::new(Bytes::new())).unwrap();
            let response = client.send(request, TIMEOUT).await.unwrap();
            let body = String::from_utf8_lossy(&response.body);
            assert_eq!(response.status, 401, "{route} with {secret:?}: {body}");
            // A missing task token also results in 401, so only the message shows that the secret was checked.
            assert!(
                body.contains("worker's secret is not valid"),
                "{route} with {secret:?}: {body}"
            );
        }
    }
}
