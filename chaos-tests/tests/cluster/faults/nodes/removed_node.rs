//! An attacker who obtains a removed node's data directory gains no access to the cluster.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use conclave_chaos_tests::{TestCluster, call, wait_for};
use conclave_consensus::{StoppedNode, identity_dir};
use conclave_messaging::{BrokerAddress, BrokerCredentials, Publisher};
use conclave_net::{
    CertificateAuthority, Credentials, HttpsClient, MemberKeys, NodeIdentity, PeerConnector, new_key_and_request,
};
use conclave_runtime::Tasks;
use conclave_testkit::{Capability, require};
use http_body_util::Full;
use serde_json::Value;
use tokio::io::AsyncReadExt;
use tokio::sync::watch;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The ID of the system account `nobody`.
pub const NOBODY_UID: u32 = 65534;
/// Ports for Raft, gossip, the database relay and file replication.
const PEER_PORTS: [u16; 4] = [8300, 8301, 15432, 22000];

/// Forges the identity of node 1 from a removed node's data directory. The cluster key in it decrypts the key of the CA
/// that signed node 1's certificate.
async fn forge_identity(data_dir: &Path) -> NodeIdentity {
    let identity = NodeIdentity::load(&identity_dir(data_dir)).unwrap();
    let stopped = StoppedNode::open(data_dir).await.unwrap();
    let cluster_facts = stopped.state().facts().unwrap();
    let ca_key = identity.cluster_key.open(&cluster_facts.sealed_ca_key).unwrap();
    let ca = CertificateAuthority::load(&cluster_facts.ca_certificate, str::from_utf8(&ca_key).unwrap()).unwrap();
    let (key, request) = new_key_and_request("node1").unwrap();
    let certificate = ca.sign(&request, &cluster_facts.cluster_id, 1, "node1", "127.0.0.11");
    let credentials = Credentials::new(certificate.unwrap(), key, &cluster_facts.ca_certificate).unwrap();
    NodeIdentity {
        node_id: 1,
        member_keys: MemberKeys::first(&credentials, &cluster_facts.ca_certificate, &identity.cluster_key).unwrap(),
        credentials,
        ..identity
    }
}

/// Returns whether a node rejects the certificate. Some servers send nothing to a client that they accept.
pub async fn is_rejected(identity: &NodeIdentity, node: u64, address: &str, port: u16) -> bool {
    let connector = PeerConnector::new(identity).unwrap();
    let mut stream = connector.connect(node, address, port).await.unwrap();
    let read_result = tokio::time::timeout(Duration::from_millis(500), stream.read_u8()).await;
    read_result.is_ok_and(|read_result| read_result.is_err_and(|error| error.to_string().contains("UnknownCA")))
}

/// Checks that the removed node's database passwords are rejected even on a member's host, where a script could try
/// them.
fn check_old_database_passwords_are_rejected(removed: &NodeIdentity, host: &str) {
    if !require(Capability::Root) {
        return;
    }
    for (user, password) in [
        (
            conclave_postgres::SUPERUSER,
            conclave_postgres::superuser_password(removed),
        ),
        (conclave_postgres::USER, conclave_postgres::password(removed)),
        (
            conclave_postgres::REPLICATION_USER,
            conclave_postgres::replication_password(removed),
        ),
    ] {
        let mut psql = Command::new("/usr/bin/psql");
        psql.args(["-h", host, "-p", "5432", "-U", user, "-c", "SELECT 1", "conclave"]);
        psql.env_clear().env("PGPASSWORD", password).current_dir("/");
        let stderr = psql.uid(NOBODY_UID).gid(NOBODY_UID).output().unwrap().stderr;
        let stderr = String::from_utf8_lossy(&stderr);
        assert!(
            stderr.contains("this login is reserved for the cluster"),
            "{user}: {stderr}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_of_a_removed_node_are_rejected() {
    check_removal(TestCluster::minimal(3).await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the tests of `messaging` cover the change of the password"]
async fn the_broker_password_of_a_removed_node_is_rejected() {
    check_removal(TestCluster::three().await).await;
}

async fn check_removal(test: TestCluster) {
    // This client keeps the token from before the removal.
    let consul = test.consul(2);
    assert!(consul.put("key", "value").await.is_some());
    let brokers = [1, 2].map(|number| test.cluster.broker(number));
    conclave_chaos_tests::Cfy::admin(&test, "user", 1).assert_output(&["cluster", "remove", "node3"], &["removed"]);
    wait_for("the removed node's manager to exit", TIMEOUT, || async {
        test.cluster.manager(3).is_none().then_some(())
    })
    .await;
    let removed = forge_identity(&test.cluster.node(3).data_dir).await;
    let address = test.cluster.node(2).address.to_string();
    for port in PEER_PORTS {
        wait_for("the old keys to be rejected", TIMEOUT, || async {
            is_rejected(&removed, 2, &address, port).await.then_some(())
        })
        .await;
    }
    let member = NodeIdentity::load(&identity_dir(&test.cluster.node(1).data_dir)).unwrap();
    for port in PEER_PORTS {
        assert!(
            !is_rejected(&member, 2, &address, port).await,
            "a member must be accepted on port {port}"
        );
    }
    assert_eq!(consul.get("/v1/kv/key").await.unwrap().0, 403);
    assert!(
        test.consul(2).entry("key").await.is_some(),
        "the current token must work"
    );

    check_old_database_passwords_are_rejected(&removed, &address);

    if test.has_complete_nodes() {
        let tasks = Tasks::new("test");
        let broker = BrokerAddress {
            name: "node2".into(),
            host: address,
            port: 5671,
        };
        let log_in = |identity| {
            let brokers = watch::channel(vec![broker.clone()]).1;
            Publisher::start(BrokerCredentials::for_managers(identity), brokers, &tasks)
        };
        let connected = log_in(&member);
        tokio::time::timeout(TIMEOUT, connected.connected()).await.unwrap();
        let removed_publisher = log_in(&removed);
        let member_publisher = log_in(&member);
        tokio::time::timeout(TIMEOUT, member_publisher.connected())
            .await
            .unwrap();
        assert!(
            !removed_publisher.is_connected(),
            "the broker password must have changed"
        );
        assert_eq!(
            [1, 2].map(|number| test.cluster.broker(number)),
            brokers,
            "the brokers must not restart"
        );
        tasks.stop(TIMEOUT).await;
    }
    for number in [1, 2] {
        let path = format!("/api/v3.1/tenants/from{number}");
        let written = call(&test.client(number), "POST", &path, Value::Null).await;
        written.unwrap_or_else(|error| test.fail(&error));
    }

    // An attacker with the node's disk could still impersonate a manager until clients trust a new CA.
    let replace_ca = ["cluster", "certificates", "replace-authority", "--clients-know-it"];
    test.conclave(1, &replace_ca).unwrap_or_else(|error| test.fail(&error));
    let current_ca = identity_dir(&test.cluster.node(1).data_dir).join("ca.pem");
    for number in [1, 2] {
        let url = format!("https://{}/api/v3.1/status", test.cluster.node(number).address);
        let request_status = async |ca_file: &Path| {
            let client = HttpsClient::trusting_file(ca_file).unwrap();
            let request = http::Request::get(&url).body(Full::new(Bytes::new())).unwrap();
            client.send(request, TIMEOUT).await.map(|response| response.status)
        };
        wait_for("a certificate from the new CA", TIMEOUT, || async {
            request_status(&test.cluster.ca_file()).await.is_err().then_some(())
        })
        .await;
        assert!(request_status(&current_ca).await.is_ok(), "node{number}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_says_why_an_image_from_before_a_key_rotation_is_rejected() {
    let test = TestCluster::minimal(3).await;
    let data_dir = test.cluster.node(3).data_dir;
    let image = test.dir().join("image");
    test.stop(3).await;
    let copied = Command::new("cp").arg("-a").args([&data_dir, &image]).status();
    assert!(copied.unwrap().success());
    test.cluster.start(3).await.unwrap();
    test.wait_for_recovery(1).await;
    let old_identity = forge_identity(&image).await;
    let rotate = ["cluster", "certificates", "rotate"];
    test.conclave(1, &rotate).unwrap_or_else(|error| test.fail(&error));
    let address = test.cluster.node(2).address.to_string();
    wait_for("the old keys to be rejected", TIMEOUT, || async {
        is_rejected(&old_identity, 2, &address, 8300).await.then_some(())
    })
    .await;

    test.stop(3).await;
    std::fs::remove_dir_all(&data_dir).unwrap();
    std::fs::rename(&image, &data_dir).unwrap();
    test.cluster.start(3).await.unwrap();
    let names_the_reason = |status: &Value| status["causes"].to_string().contains("UnknownIssuer");
    test.wait_for_status(2, "the reason", names_the_reason).await;

    // The outdated node cannot reach the members, but must not advise replacing them.
    let suspects_itself = |status: &Value| {
        let causes = status["causes"].to_string();
        causes.contains("has outdated keys") && !causes.contains("--replace")
    };
    test.wait_for_status(3, "the doubt about its own keys", suspects_itself)
        .await;
}
