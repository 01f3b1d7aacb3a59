//! Applications keep their tokens and their services while operators restart and remove nodes.

use conclave_chaos_tests::{TestCluster, poll_until, wait_for};
use serde_json::{Value, json};

use super::{TIMEOUT, create_token};

#[tokio::test(flavor = "multi_thread")]
async fn a_planned_stop_hides_no_service_and_a_removal_locks_out_no_application() {
    let test = TestCluster::minimal(3).await;
    let token = create_token(&test, "shop --key-prefix shop/ --service web");
    let repeated = test.conclave(2, &["consul", "app-token", "create", "shop", "--service", "web"]);
    assert!(repeated.unwrap_err().contains("already exists"));
    for invalid in [
        "none",
        "a.b --service web",
        "unset --key-prefix=",
        "list --service a,b",
        "slash --key-prefix /a",
    ] {
        let command = format!("consul app-token create {invalid}");
        assert!(
            test.conclave(1, &Vec::from_iter(command.split(' '))).is_err(),
            "{invalid}"
        );
    }
    let management = test.consul(1);
    let application = management.with_token(&token);
    for node in 2..=3 {
        let client = test.consul(node).with_token(&token);
        client
            .put_path("/v1/agent/service/register", r#"{"Name": "web"}"#)
            .await
            .unwrap();
    }
    let instances = async || {
        Some(
            application
                .json("/v1/health/service/web?passing")
                .await?
                .as_array()?
                .len(),
        )
    };

    test.stop(3).await;
    test.assert_status_matches_loss_of(3).await;
    let is_declared_dead = || async { (management.json("/v1/agent/members").await?[2]["Status"] == 4).then_some(()) };
    wait_for("the declaration", TIMEOUT, is_declared_dead).await;
    assert_eq!(instances().await, Some(2));
    test.cluster.start(3).await.unwrap();
    test.wait_for_recovery(1).await;
    test.cluster.kill(3);
    wait_for("the end of the service", TIMEOUT, || async {
        instances().await.filter(|count| *count == 1)
    })
    .await;

    let removal = "/v1/operator/raft/peer?id=3";
    assert_eq!(application.delete(removal).await.unwrap().0, 403);
    let remove = || async { management.delete(removal).await.filter(|(status, _)| *status == 200) };
    wait_for("the removal", TIMEOUT, remove).await;
    let is_rotated = || async {
        management
            .get("/v1/kv/shop/a")
            .await
            .filter(|(status, _)| *status == 403)
    };
    wait_for("the key rotation", TIMEOUT, is_rotated).await;
    application.put("shop/a", "1").await.unwrap();
    let audit = test
        .api(1)
        .send("GET /audit?creator_name=consul-api", Value::Null)
        .await;
    let is_removal = |entry: &Value| entry["ref_identifier"] == json!({"id": "node3"}) && entry["status"] == 200;
    assert!(audit["items"].as_array().unwrap().iter().any(is_removal), "{audit}");
    let history = test.client(1).get_status("/v1/cluster/history").await.unwrap();
    assert!(
        history
            .to_string()
            .contains("a client of the Consul API is removing node3"),
        "{history}"
    );

    let listed = test.conclave(2, &["consul", "app-token", "list"]).unwrap();
    assert_eq!(listed["tokens"][0]["key_prefixes"], json!(["shop/"]));
    test.conclave(2, &["consul", "app-token", "revoke", "shop"]).unwrap();
    let is_revoked = || async {
        application
            .get("/v1/kv/shop/a")
            .await
            .filter(|(status, _)| *status == 403)
    };
    wait_for("the revocation", TIMEOUT, is_revoked).await;
    assert!(test.conclave(2, &["consul", "app-token", "revoke", "shpo"]).is_err());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `consul`; it waits for a minute"]
async fn the_services_of_a_node_that_stays_stopped_end() {
    let test = TestCluster::minimal(3).await;
    test.consul(3)
        .put_path("/v1/agent/service/register", r#"{"Name": "web"}"#)
        .await
        .unwrap();
    let client = test.consul(1);
    test.stop(3).await;
    let has_ended = || async {
        client
            .json("/v1/health/service/web?passing")
            .await
            .filter(|list| *list == json!([]))
    };
    assert!(poll_until(TIMEOUT, has_ended).await.is_some());
}
