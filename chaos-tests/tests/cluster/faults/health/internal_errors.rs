//! Users' writes fail with an internal error, while reads and the node's own probes succeed.

use std::time::Duration;

use conclave_chaos_tests::{TestCluster, wait_for};
use serde_json::json;

use super::{TIMEOUT, has_cause, wait_for_healthy};

const BREAK_WRITES: &str = "
    CREATE FUNCTION broken() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE internal_error; END $$;
    CREATE TRIGGER broken BEFORE INSERT ON secrets FOR EACH ROW EXECUTE FUNCTION broken()";

#[tokio::test(flavor = "multi_thread")]
async fn failing_writes_are_a_cause_that_leaves_the_node_ready() {
    let test = TestCluster::minimal(1).await;
    let api = test.api(1);
    let write = || api.try_send("PUT /secrets/payroll", json!({"value": "1"}));
    test.database(1).run(BREAK_WRITES).await.unwrap();

    let status = wait_for("the cause internal_errors", TIMEOUT, || async {
        write().await.unwrap_err();
        api.list("/secrets").await;
        tokio::time::sleep(Duration::from_millis(500)).await;
        test.status(1)
            .await
            .filter(|status| has_cause(status, "internal_errors"))
    })
    .await;
    assert_eq!(status["status"], "degraded");
    assert_eq!(status["nodes"][0]["report"]["ready"], true);
    let detailed = test
        .conclave(1, &["status"])
        .map_or_else(|output| output, |status| status.to_string());
    assert!(detailed.contains(" of PUT /api/v3.1/secrets/{"), "{detailed}");
    assert!(!detailed.contains("payroll"), "{detailed}");

    test.database(1).run("DROP FUNCTION broken CASCADE").await.unwrap();
    write().await.unwrap();
    wait_for_healthy(&test, 1).await;
}
