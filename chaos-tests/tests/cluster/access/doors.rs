//! Every port that a node has open, and every command, as those meet them who have no login.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use conclave_chaos_tests::{TestCluster, package_dir};
use conclave_consensus::{FoundOptions, found, identity_dir};
use conclave_messaging::{Access, BrokerAddress, Publisher};
use conclave_net::{HttpsClient, MemberKeys, NodeIdentity};
use conclave_runtime::Tasks;
use http_body_util::Full;
use tokio_postgres::error::SqlState;

use crate::removed::is_refused;

const LONG: Duration = Duration::from_secs(60);

/// The ports that docs/configuration.md names, by their keys.
fn ports() -> BTreeMap<u16, String> {
    let text = std::fs::read_to_string(package_dir().join("../docs/configuration.md")).unwrap();
    let port = |line: &str| {
        let (key, rest) = line.strip_prefix("| `ports.")?.split_once("` | ")?;
        Some((rest.split(' ').next()?.parse().ok()?, key.to_owned()))
    };
    text.lines().filter_map(port).collect()
}

fn listening(address: &str) -> BTreeSet<u16> {
    let output = Command::new("ss").args(["-Hltn", "src", address]).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let port = |line: &str| line.split_whitespace().nth(3)?.rsplit_once(':')?.1.parse().ok();
    text.lines().filter_map(port).collect()
}

/// A node of another cluster, which knows this one: what it meets is refusal by the server.
fn stranger(folder: &Path, member: &NodeIdentity) -> NodeIdentity {
    let options = FoundOptions {
        data_dir: folder.to_owned(),
        node_name: "node1".into(),
        address: "127.0.0.1".into(),
        ports: conclave_catalog::NodePorts::default(),
        settings: BTreeMap::new(),
    };
    found(&options).unwrap();
    let own = NodeIdentity::load(&identity_dir(folder)).unwrap();
    NodeIdentity {
        cluster_id: member.cluster_id.clone(),
        member_keys: MemberKeys::first(&own.credentials, &member.authorities.pem(), &own.cluster_key).unwrap(),
        ..own
    }
}

async fn status(client: &HttpsClient, url: String) -> u16 {
    let request = http::Request::get(url).body(Full::new(Bytes::new())).unwrap();
    client.send(request, LONG).await.unwrap().status
}

async fn is_guest_refused(member: &NodeIdentity, host: &str, port: u16) -> bool {
    let broker = BrokerAddress {
        name: "node1".into(),
        host: host.to_owned(),
        port,
    };
    let tasks = Tasks::new("test");
    let brokers = tokio::sync::watch::channel(vec![broker]).1;
    let managers = Access::of_managers(member);
    let guest = Access {
        username: "guest".into(),
        passwords: std::sync::Arc::new(|| vec!["guest".into()]),
        ..managers.clone()
    };
    let (guest, member) = (
        Publisher::start(guest, brokers.clone(), &tasks),
        Publisher::start(managers, brokers, &tasks),
    );
    // Whoever came first would be in by then.
    tokio::time::timeout(LONG, member.connected()).await.unwrap();
    let is_refused = !guest.is_connected();
    tasks.stop(LONG).await;
    is_refused
}

async fn is_password_asked(host: &str, port: u16) -> bool {
    let mut config = tokio_postgres::Config::new();
    config
        .host(host)
        .port(port)
        .user("postgres")
        .password("wrong")
        .dbname("conclave");
    let refused = config.connect(tokio_postgres::NoTls).await.err();
    refused.is_some_and(|error| error.code() == Some(&SqlState::INVALID_PASSWORD))
}

#[tokio::test(flavor = "multi_thread")]
async fn no_port_and_no_command_serves_strangers() {
    let test = TestCluster::one().await;
    let (node, folder) = (test.cluster.node(1), tempfile::tempdir().unwrap());
    let member = NodeIdentity::load(&identity_dir(&node.data_dir)).unwrap();
    let stranger = stranger(folder.path(), &member);
    let client = HttpsClient::trusting(&member.authorities).unwrap();
    let (host, ports) = (node.address.to_string(), ports());
    let open = listening(&host);
    assert!(open.len() > 5, "{open:?}");
    for port in open {
        let key = ports.get(&port).map(String::as_str);
        let url = |path: &str| format!("https://{host}:{port}{path}");
        let is_closed = match key.unwrap_or_else(|| panic!("docs/configuration.md does not name port {port}")) {
            "rest" | "internal" => status(&client, url("/api/v3.1/blueprints")).await == 401,
            "status" => status(&client, url("/v1/kv/key")).await == 403,
            "peer" | "gossip" | "database" | "files" => is_refused(&stranger, 1, &host, port).await,
            "broker" => is_guest_refused(&member, &host, port).await,
            "database_proxy" => is_password_asked(&host, port).await,
            "metrics" => {
                status(
                    &HttpsClient::for_outside(None, true).unwrap(),
                    format!("http://{host}:{port}/query"),
                )
                .await
                    == 401
            }
            "logs_probe" => std::io::read_to_string(std::net::TcpStream::connect((host.as_str(), port)).unwrap())
                .unwrap()
                .is_empty(),
            // It listens for this machine alone, which the node's address is here.
            "broker_distribution" => test
                .cluster
                .node(1)
                .address
                .parse()
                .is_ok_and(|ip: IpAddr| ip.is_loopback()),
            other => panic!("what does ports.{other} answer strangers?"),
        };
        assert!(is_closed, "{port}: {key:?}");
    }

    super::commands::are_for_operators(&test).await;
}
