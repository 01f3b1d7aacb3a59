//! Tests offline operations on a stopped node, and the error reported when a node's files are corrupt.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::{Command, NodeId, NodePorts};
use conclave_consensus::{
    BootstrapOptions, Consensus, ConsensusError, Profile, StartOptions, StoppedNode, bootstrap_cluster,
    cluster_incarnation, identity_dir, start,
};
use conclave_net::NodeIdentity;
use conclave_runtime::Tasks;

const ADDRESS: &str = "127.0.0.1:8300";
const TIMEOUT: Duration = Duration::from_secs(20);

fn bootstrap_in(dir: &Path) {
    let options = BootstrapOptions {
        data_dir: dir.to_owned(),
        node_name: "node1".into(),
        address: "127.0.0.1".into(),
        ports: NodePorts::default(),
        settings: [("kept".to_owned(), true.into())].into(),
    };
    bootstrap_cluster(&options).unwrap();
}

/// Starts the node without serving its peer port.
async fn start_in(dir: &Path, tasks: &Tasks) -> Result<Consensus, ConsensusError> {
    let options = StartOptions {
        data_dir: dir.to_owned(),
        identity: NodeIdentity::load(&identity_dir(dir)).unwrap(),
        peer_address: ADDRESS.into(),
        profile: Profile::Lan,
        report: Arc::new(|| serde_json::Value::Null),
    };
    start(options, tasks).await.map(|(consensus, _)| consensus)
}

async fn wait_for_state(consensus: &Consensus, condition: impl Fn(&conclave_cluster_state::ClusterState) -> bool) {
    let mut state = consensus.state();
    let result = tokio::time::timeout(TIMEOUT, state.wait_for(|state| condition(state))).await;
    drop(
        result
            .expect("the condition holds before the timeout")
            .expect("the group runs"),
    );
}

#[tokio::test(flavor = "multi_thread")]
#[expect(clippy::disallowed_methods, reason = "the test has no history")]
async fn database_can_be_restored_before_first_start() {
    conclave_net::install_crypto_provider();
    let dir = tempfile::tempdir().unwrap();
    bootstrap_in(dir.path());
    let stopped = StoppedNode::open(dir.path()).await.unwrap();
    assert_eq!(stopped.other_nodes(), Vec::<String>::new());
    let incarnation = cluster_incarnation(stopped.state());
    let wrong_address = stopped.recover_with_database("127.0.0.9:8300", "7".into(), 3).await;
    let rejected = wrong_address.unwrap_err().to_string();
    assert!(
        rejected.contains("node1 at 127.0.0.1") && rejected.contains("node.address"),
        "{rejected}"
    );

    let stopped = StoppedNode::open(dir.path()).await.unwrap();
    stopped.recover_with_database(ADDRESS, "7".into(), 3).await.unwrap();
    let tasks = Tasks::new("node");
    let consensus = start_in(dir.path(), &tasks).await.unwrap();
    wait_for_state(&consensus, |state| state.database().system_id.as_deref() == Some("7")).await;
    let state = consensus.state().borrow().clone();
    assert!(state.settings().contains_key("kept") && state.nodes().contains_key(&NodeId(1)));
    assert_eq!(cluster_incarnation(&state), incarnation, "the same cluster");
    let write = Command::PutSetting {
        key: "written".into(),
        value: true.into(),
    };
    tokio::time::timeout(TIMEOUT, consensus.propose(write))
        .await
        .unwrap()
        .unwrap();
    tasks.stop(TIMEOUT).await;
    consensus.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_recovers_from_a_corrupt_log_as_its_error_says() {
    conclave_net::install_crypto_provider();
    let dir = tempfile::tempdir().unwrap();
    bootstrap_in(dir.path());
    let tasks = Tasks::new("node");
    let consensus = start_in(dir.path(), &tasks).await.unwrap();
    wait_for_state(&consensus, |state| state.facts().is_some()).await;
    for number in 0..5 {
        let write = Command::PutSetting {
            key: format!("written{number}"),
            value: true.into(),
        };
        consensus.propose(write).await.unwrap();
    }
    tasks.stop(TIMEOUT).await;
    consensus.stop().await;
    let segments = std::fs::read_dir(dir.path().join("raft/log")).unwrap();
    let segment = segments.map(|entry| entry.unwrap().path()).min().unwrap();
    let mut bytes = std::fs::read(&segment).unwrap();
    let offset = bytes.windows(8).position(|window| window == b"written0").unwrap();
    bytes[offset] ^= 1;
    std::fs::write(&segment, bytes).unwrap();

    let tasks = Tasks::new("node");
    let rejected = start_in(dir.path(), &tasks)
        .await
        .err()
        .expect("the node fails to start");
    let text = rejected.to_string();
    assert!(matches!(rejected, ConsensusError::Damaged(_)), "{text}");
    for expected in ["damaged at byte", "conclave cluster remove", "conclave cluster recover"] {
        assert!(text.contains(expected), "{text}");
    }
    let strict = StoppedNode::open(dir.path()).await.err();
    assert!(matches!(strict, Some(ConsensusError::Damaged(_))));

    let stopped = StoppedNode::salvage(dir.path(), "127.0.0.1", NodePorts::default())
        .await
        .unwrap();
    let settings = stopped.state().settings();
    assert!(!settings.contains_key("written0") && settings.contains_key("written4"));
    let identity = NodeIdentity::load(&identity_dir(dir.path())).unwrap();
    let recovered = stopped.recover(&identity, ADDRESS).await.unwrap();
    assert!(recovered.damage_warning().unwrap().contains("damaged at byte"));
    let consensus = start_in(dir.path(), &tasks).await.unwrap();
    consensus.propose(Command::RotateCertificates).await.unwrap();
    assert!(consensus.state().borrow().settings().contains_key("kept"));
    let names: Vec<_> = dir
        .path()
        .read_dir()
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    assert!(
        names
            .iter()
            .any(|name| name.to_string_lossy().starts_with("raft.damaged-log-")),
        "{names:?}"
    );
}
