//! Checks the status API against what clients experience.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use conclave_consensus::identity_dir;
use conclave_net::{HttpsClient, NodeIdentity};
use serde_json::Value;

use crate::{TestCluster, poll_until, upload};

const TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for a write that should succeed. It allows for many round trips on a slow link.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after which a write that should fail counts as failed, because it may hang instead.
const FAILING_WRITE_TIMEOUT: Duration = Duration::from_secs(3);
const BLUEPRINT: &str =
    "tosca_definitions_version: cloudify_dsl_1_3\nnode_types: {t: {}}\nnode_templates: {n: {type: t}}\n";

impl TestCluster {
    /// Returns the cluster status as a node reports it.
    pub async fn status(&self, via_node: u8) -> Option<Value> {
        self.client(via_node).get_status("/v1/cluster/status").await.ok()
    }

    /// Waits until a node's status satisfies `condition`, and returns that status.
    pub async fn wait_for_status(&self, via_node: u8, description: &str, condition: impl Fn(&Value) -> bool) -> Value {
        match poll_until(TIMEOUT, || async { self.status(via_node).await.filter(&condition) }).await {
            Some(status) => status,
            None => self.fail(&format!(
                "timed out waiting for {description}: {:?}",
                self.status(via_node).await.map(|status| status["causes"].to_string())
            )),
        }
    }

    /// Waits until a node's status has a cause with this code, and returns the cause.
    pub async fn wait_for_cause(&self, via_node: u8, code: &str) -> Value {
        let find = |status: &Value| {
            status["causes"]
                .as_array()?
                .iter()
                .find(|cause| cause["code"] == code)
                .cloned()
        };
        find(
            &self
                .wait_for_status(via_node, code, |status| find(status).is_some())
                .await,
        )
        .unwrap_or_default()
    }

    /// Waits until a node cannot read `count` secrets providers, and checks that this changes no verdict.
    pub async fn wait_for_failing_providers(&self, via_node: u8, count: u64) {
        let has_count = |status: &Value| {
            let report = &status["nodes"][usize::from(via_node) - 1]["report"];
            report["parts"]["secrets"]["details"]["unavailable_providers"] == count
        };
        let status = self
            .wait_for_status(via_node, "the state of the providers", has_count)
            .await;
        assert!(!status["causes"].to_string().contains("provider"), "{status}");
    }

    /// Returns the status with other systems' error texts, as `conclave status` on that node requests it.
    pub async fn detailed_status(&self, via_node: u8) -> Option<Value> {
        let node = self.cluster.node(via_node);
        let identity = NodeIdentity::load(&identity_dir(&node.data_dir)).ok()?;
        let authorization = identity.member_keys.authorization(conclave_status_api::TOKEN_PURPOSE);
        let request = http::Request::get(format!("{}/v1/cluster/status", node.status))
            .header(http::header::AUTHORIZATION, authorization)
            .body(http_body_util::Full::default());
        let client = HttpsClient::trusting(&identity.ca_bundle).ok()?;
        let response = client.send(request.ok()?, WRITE_TIMEOUT).await.ok()?;
        serde_json::from_slice(&response.body).ok()
    }

    /// Waits until a node's detailed status has a cause with this code whose description contains `text`.
    pub async fn wait_for_detail(&self, via_node: u8, code: &str, text: &str) -> Value {
        let is_match =
            |cause: &&Value| cause["code"] == code && cause["why"].as_str().is_some_and(|why| why.contains(text));
        let find = || async {
            let status = self.detailed_status(via_node).await?;
            status["causes"].as_array()?.iter().find(is_match).cloned()
        };
        match poll_until(TIMEOUT, find).await {
            Some(cause) => cause,
            None => self.fail(&format!(
                "timed out waiting for {code} with {text:?}: {:?}",
                self.detailed_status(via_node)
                    .await
                    .map(|status| status["causes"].to_string())
            )),
        }
    }

    /// Waits until the cluster has recovered, and returns the number of the primary's node.
    pub async fn wait_for_recovery(&self, via_node: u8) -> u8 {
        self.cluster
            .wait_healthy(via_node, TIMEOUT)
            .await
            .unwrap_or_else(|error| self.fail(&error));
        let status = self
            .wait_for_status(via_node, "a primary", |status| status["database"]["primary"].is_u64())
            .await;
        status["database"]["primary"]
            .as_u64()
            .and_then(|id| id.try_into().ok())
            .unwrap_or_default()
    }

    /// Returns whether `/health/ready` responds with 200 on a node.
    pub async fn is_ready(&self, number: u8) -> bool {
        self.client(number)
            .get_status("/health/ready")
            .await
            .is_ok_and(|body| body["ready"] == true)
    }

    /// Waits until writes succeed through the nodes in `working` and fail through those in `failing`, and until the
    /// status and the readiness of each of these nodes say the same.
    pub async fn assert_status_matches_writes(&self, working: &[u8], failing: &[u8]) {
        let check = async |number: u8| {
            let expected = working.contains(&number);
            let observe = || async {
                let accepts_writes = self
                    .accepts_write(number, if expected { WRITE_TIMEOUT } else { FAILING_WRITE_TIMEOUT })
                    .await;
                let is_available = self
                    .status(number)
                    .await
                    .is_some_and(|status| status["status"] != "unavailable");
                (accepts_writes, self.is_ready(number).await, is_available)
            };
            // A cluster is available while any node works, even if another cannot use it.
            let is_match = |(accepts_writes, is_ready, is_available): &(bool, bool, bool)| {
                (*accepts_writes, *is_ready) == (expected, expected)
                    && (*is_available == expected || !expected && !working.is_empty())
            };
            if poll_until(TIMEOUT, || async { Some(observe().await).filter(is_match) })
                .await
                .is_none()
            {
                self.fail(&format!(
                    "node{number} should work: {expected}; (writes, ready, available) = {:?}",
                    observe().await
                ));
            }
        };
        futures::future::join_all(working.iter().chain(failing).copied().map(check)).await;
    }

    /// Checks the cluster after the loss of one node: the others accept writes and say so, and they report the loss.
    pub async fn assert_status_matches_loss_of(&self, lost: u8) {
        let survivors: Vec<u8> = (1..=self.cluster.size()).filter(|number| *number != lost).collect();
        self.assert_status_matches_writes(&survivors, &[]).await;
        let reports_loss = |status: &Value| {
            let mut nodes = status["nodes"].as_array().into_iter().flatten();
            status["status"] == "degraded"
                && nodes.any(|node| node["name"] == format!("node{lost}") && node["status"] == "unavailable")
        };
        for number in survivors {
            let description = format!("node{number} to report the loss of node{lost}");
            self.wait_for_status(number, &description, reports_loss).await;
        }
    }

    /// Returns whether a node accepts a blueprint, which needs the database, Raft and file replication.
    async fn accepts_write(&self, number: u8, timeout: Duration) -> bool {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let id = format!("status-check-{}", NEXT.fetch_add(1, Ordering::Relaxed));
        let blueprint = format!("{BLUEPRINT}description: {id}\n");
        let client = self.client(number);
        let files = [("blueprint.yaml", blueprint)].into();
        matches!(
            tokio::time::timeout(timeout, upload(&client, &id, &files)).await,
            Ok(Ok(_))
        )
    }
}
