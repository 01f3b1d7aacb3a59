//! What an operator does to a node that does not run, and what it says when its files are damaged.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use conclave_catalog::{Command, NodeId, NodePorts};
use conclave_consensus::{
    Consensus, ConsensusError, FoundOptions, Profile, StartOptions, StoppedNode, found, identity_dir, life_of, start,
};
use conclave_net::NodeIdentity;
use conclave_runtime::Tasks;

const ADDRESS: &str = "127.0.0.1:8300";
const DEADLINE: Duration = Duration::from_secs(20);

fn found_in(dir: &Path) {
    let options = FoundOptions {
        data_dir: dir.to_owned(),
        node_name: "node1".into(),
        address: "127.0.0.1".into(),
        ports: NodePorts::default(),
        settings: [("kept".to_owned(), true.into())].into(),
    };
    found(&options).unwrap();
}

/// Starts the node; nobody talks to it.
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

async fn until(consensus: &Consensus, what: impl Fn(&conclave_catalog::ClusterState) -> bool) {
    let mut state = consensus.state();
    let seen = tokio::time::timeout(DEADLINE, state.wait_for(|state| what(state))).await;
    drop(seen.expect("in time").expect("the group runs"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_is_brought_back_before_the_first_start() {
    conclave_net::install_crypto_provider();
    let dir = tempfile::tempdir().unwrap();
    found_in(dir.path());
    let stopped = StoppedNode::open(dir.path()).await.unwrap();
    assert_eq!(stopped.others(), Vec::<String>::new());
    let life = life_of(stopped.state());
    let elsewhere = stopped.go_on_with_database("127.0.0.9:8300", "7".into(), 3).await;
    let refused = elsewhere.unwrap_err().to_string();
    assert!(
        refused.contains("node1 at 127.0.0.1") && refused.contains("node.address"),
        "{refused}"
    );

    let stopped = StoppedNode::open(dir.path()).await.unwrap();
    stopped.go_on_with_database(ADDRESS, "7".into(), 3).await.unwrap();
    let tasks = Tasks::new("node");
    let consensus = start_in(dir.path(), &tasks).await.unwrap();
    until(&consensus, |state| state.database().system_id.as_deref() == Some("7")).await;
    let state = consensus.state().borrow().clone();
    assert!(state.settings().contains_key("kept") && state.nodes().contains_key(&NodeId(1)));
    assert_eq!(life_of(&state), life, "the same cluster");
    let write = Command::PutSetting {
        key: "written".into(),
        value: true.into(),
    };
    tokio::time::timeout(DEADLINE, consensus.propose(write))
        .await
        .unwrap()
        .unwrap();
    tasks.stop(DEADLINE).await;
    consensus.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_log_says_what_to_do() {
    conclave_net::install_crypto_provider();
    let dir = tempfile::tempdir().unwrap();
    found_in(dir.path());
    let tasks = Tasks::new("node");
    let consensus = start_in(dir.path(), &tasks).await.unwrap();
    until(&consensus, |state| state.facts().is_some()).await;
    for number in 0..5 {
        let write = Command::PutSetting {
            key: format!("written{number}"),
            value: true.into(),
        };
        consensus.propose(write).await.unwrap();
    }
    tasks.stop(DEADLINE).await;
    consensus.stop().await;
    let segments = std::fs::read_dir(dir.path().join("raft/log")).unwrap();
    let segment = segments.map(|entry| entry.unwrap().path()).min().unwrap();
    let mut bytes = std::fs::read(&segment).unwrap();
    let place = bytes.windows(8).position(|window| window == b"written0").unwrap();
    bytes[place] ^= 1;
    std::fs::write(&segment, bytes).unwrap();

    let tasks = Tasks::new("node");
    let refused = start_in(dir.path(), &tasks).await.err().expect("it does not start");
    let text = refused.to_string();
    assert!(matches!(refused, ConsensusError::Damaged(_)), "{text}");
    for said in ["damaged at byte", "conclave cluster remove", "conclave cluster restore"] {
        assert!(text.contains(said), "{text}");
    }
}
