//! A removed node whose folder has come into other hands.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use conclave_chaos_tests::{TestCluster, call, wait_for};
use conclave_consensus::{StoppedNode, identity_dir};
use conclave_messaging::{Access, BrokerAddress, Publisher};
use conclave_net::{
    CertificateAuthority, Credentials, HttpsClient, MemberKeys, NodeIdentity, PeerConnector, new_key_and_request,
};
use conclave_runtime::Tasks;
use http_body_util::Full;
use serde_json::Value;
use tokio::io::AsyncReadExt;
use tokio::sync::watch;

const LONG: Duration = Duration::from_secs(60);
/// The system's account for nobody.
pub const NOBODY: u32 = 65534;
/// Raft, gossip, the database's relay, files.
const PEER_PORTS: [u16; 4] = [8300, 8301, 15432, 22000];

/// What whoever has the folder can prove to be: node 1, for the cluster's key opens that of the authority which signed its certificate.
async fn forged(data_dir: &Path) -> NodeIdentity {
    let identity = NodeIdentity::load(&identity_dir(data_dir)).unwrap();
    let stopped = StoppedNode::open(data_dir).await.unwrap();
    let facts = stopped.state().facts().unwrap();
    let ca_key = identity.cluster_key.open(&facts.sealed_ca_key).unwrap();
    let authority = CertificateAuthority::load(&facts.ca_certificate, str::from_utf8(&ca_key).unwrap()).unwrap();
    let (key, request) = new_key_and_request("node1").unwrap();
    let certificate = authority.sign(&request, &facts.cluster_id, 1, "node1", "127.0.0.11");
    let credentials = Credentials::new(certificate.unwrap(), key, &facts.ca_certificate).unwrap();
    NodeIdentity {
        node_id: 1,
        member_keys: MemberKeys::first(&credentials, &facts.ca_certificate, &identity.cluster_key).unwrap(),
        credentials,
        ..identity
    }
}

/// Whether a node refuses the certificate. Some servers say nothing to whom they let in.
pub async fn is_refused(identity: &NodeIdentity, node: u64, address: &str, port: u16) -> bool {
    let connector = PeerConnector::new(identity).unwrap();
    let mut stream = connector.connect(node, address, port).await.unwrap();
    let said = tokio::time::timeout(Duration::from_millis(500), stream.read_u8()).await;
    said.is_ok_and(|said| said.is_err_and(|error| error.to_string().contains("UnknownCA")))
}

/// Not even on a member's machine, as a script there would try them.
fn passwords_of_the_database_are_of_no_use(removed: &NodeIdentity, host: &str) {
    if !nix::unistd::Uid::effective().is_root() {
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
        let said = psql.uid(NOBODY).gid(NOBODY).output().unwrap().stderr;
        let said = String::from_utf8_lossy(&said);
        assert!(
            said.contains("this login is reserved for the cluster"),
            "{user}: {said}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_removed_node_knew_opens_nothing() {
    let test = TestCluster::three().await;
    // With the token of now.
    let consul = test.consul(2);
    assert!(consul.put("key", "value").await.is_some());
    conclave_chaos_tests::Cfy::admin(&test, "user", 1).shows(&["cluster", "remove", "node3"], &["removed"]);
    wait_for("the end of the removed node's manager", LONG, || async {
        test.cluster.manager(3).is_none().then_some(())
    })
    .await;
    let removed = forged(&test.cluster.node(3).data_dir).await;
    let address = test.cluster.node(2).address.to_string();
    for port in PEER_PORTS {
        wait_for("the end of the former keys", LONG, || async {
            is_refused(&removed, 2, &address, port).await.then_some(())
        })
        .await;
    }
    let member = NodeIdentity::load(&identity_dir(&test.cluster.node(1).data_dir)).unwrap();
    for port in PEER_PORTS {
        assert!(!is_refused(&member, 2, &address, port).await, "a member at {port}");
    }
    assert_eq!(consul.get("/v1/kv/key").await.unwrap().0, 403);
    assert!(test.consul(2).entry("key").await.is_some(), "the token of today");

    passwords_of_the_database_are_of_no_use(&removed, &address);

    let tasks = Tasks::new("test");
    let broker = BrokerAddress {
        name: "node2".into(),
        host: address,
        port: 5671,
    };
    let log_in = |identity| {
        let brokers = watch::channel(vec![broker.clone()]).1;
        Publisher::start(Access::of_managers(identity), brokers, &tasks)
    };
    let connected = log_in(&member);
    tokio::time::timeout(LONG, connected.connected()).await.unwrap();
    let (stranger, again) = (log_in(&removed), log_in(&member));
    tokio::time::timeout(LONG, again.connected()).await.unwrap();
    assert!(!stranger.is_connected(), "the brokers have another password");
    tasks.stop(LONG).await;
    for number in [1, 2] {
        let path = format!("/api/v3.1/tenants/from{number}");
        let written = call(&test.client(number), "POST", &path, Value::Null).await;
        written.unwrap_or_else(|error| test.fail(&error));
    }

    // Who had its disk could still pose as a manager, until users trust another authority.
    let replaced = ["cluster", "certificates", "replace-authority", "--clients-know-it"];
    test.conclave(1, &replaced).unwrap_or_else(|error| test.fail(&error));
    let today = identity_dir(&test.cluster.node(1).data_dir).join("ca.pem");
    for number in [1, 2] {
        let url = format!("https://{}/api/v3.1/status", test.cluster.node(number).address);
        let ask = async |authorities: &Path| {
            let client = HttpsClient::trusting_file(authorities).unwrap();
            let request = http::Request::get(&url).body(Full::new(Bytes::new())).unwrap();
            client.send(request, LONG).await.map(|answer| answer.status)
        };
        wait_for("a certificate of the new authority", LONG, || async {
            ask(&test.cluster.ca_file()).await.is_err().then_some(())
        })
        .await;
        assert!(ask(&today).await.is_ok(), "node{number}");
    }
}
