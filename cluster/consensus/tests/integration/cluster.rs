//! Tests with real nodes on free loopback ports: joining, proposing, leader failure and restart.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::settings::{CLUSTER_VERSION, COPYING_FILES, NODE_RETENTION, NODE_VERSION};
use conclave_cluster_state::{Command, NodeId, NodePorts, request_client_facing_ca};
use conclave_consensus::{
    AdminClient, BootstrapOptions, Consensus, ConsensusError, JoinOptions, Profile, StartOptions, bootstrap_cluster,
    identity_dir, join, start,
};
use conclave_net::{
    CertificateAuthority, Credentials, MemberKeys, NodeIdentity, ServerTls, bind, new_key_and_request, serve,
};
use conclave_proto::consensus::membership_client::MembershipClient;
use conclave_proto::consensus::{ReadIndexRequest, ReportRequest};
use conclave_runtime::{StopReport, Tasks};
use conclave_testkit::{free_port, wait_until};

const TIMEOUT: Duration = Duration::from_secs(20);

/// A node with its own runtime. Dropping the runtime closes the node's connections, as a process exit would.
struct Node {
    runtime: Option<tokio::runtime::Runtime>,
    tasks: Tasks,
    consensus: Consensus,
    dir: PathBuf,
    address: String,
    port: u16,
}

impl Node {
    fn start(dir: PathBuf, address: &str, port: u16) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let identity = NodeIdentity::load(&identity_dir(&dir)).unwrap();
        let options_dir = dir.clone();
        let host = address.to_owned();
        let (consensus, tasks) = runtime.block_on(async move {
            let tasks = Tasks::new("node");
            let tls = ServerTls::for_peers_and_joiners(&identity).unwrap();
            let listener = bind(format!("{host}:{port}").parse().unwrap()).await.unwrap();
            let node_id = identity.node_id;
            let options = StartOptions {
                data_dir: options_dir,
                identity,
                peer_address: format!("{host}:{port}"),
                profile: Profile::Cautious,
                report: Arc::new(move || serde_json::json!({ "node": node_id })),
            };
            let (consensus, routes) = start(options, &tasks).await.unwrap();
            serve(&tasks, "peers", listener, tls, routes.into_router());
            (consensus, tasks)
        });
        Self {
            runtime: Some(runtime),
            tasks,
            consensus,
            dir,
            address: address.into(),
            port,
        }
    }

    fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.as_ref().unwrap().block_on(work)
    }

    /// Stops the node abruptly, like a killed process.
    fn kill(&mut self) {
        self.runtime.take().unwrap().shutdown_timeout(Duration::from_secs(1));
    }

    fn put(&self, key: &str) -> Result<(), ConsensusError> {
        let command = Command::PutSetting {
            key: key.into(),
            value: true.into(),
        };
        self.block_on(self.consensus.propose(command)).map(drop)
    }

    fn has(&self, key: &str) -> bool {
        self.consensus.state().borrow().settings().contains_key(key)
    }

    fn token(&self, lifetime: Duration) -> String {
        let identity = NodeIdentity::load(&identity_dir(&self.dir)).unwrap();
        let connecting = async {
            let admin = AdminClient::new(identity, &self.address, self.port)?;
            admin.create_join_token(lifetime).await
        };
        self.block_on(connecting).unwrap()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // The port is released only after the tasks have stopped, and a restarted node may need it.
            runtime.shutdown_timeout(TIMEOUT);
        }
    }
}

fn ports(peer: u16) -> NodePorts {
    NodePorts {
        peer,
        ..NodePorts::default()
    }
}

fn bootstrap_node(root: &std::path::Path) -> Node {
    bootstrap_with_settings(root, BTreeMap::new())
}

fn bootstrap_with_settings(root: &std::path::Path, settings: BTreeMap<String, serde_json::Value>) -> Node {
    let dir = root.join("node1");
    let port = free_port();
    let options = BootstrapOptions {
        data_dir: dir.clone(),
        node_name: "node1".into(),
        address: "127.0.0.1".into(),
        ports: ports(port),
        settings,
    };
    bootstrap_cluster(&options).unwrap();
    assert!(
        bootstrap_cluster(&options).is_err(),
        "a node can bootstrap only one cluster"
    );
    let node = Node::start(dir, "127.0.0.1", port);
    wait_until("the cluster bootstrap", || {
        node.consensus.state().borrow().facts().is_some()
    });
    node
}

fn join_node(root: &std::path::Path, member: &Node, name: &str, token: &str) -> Result<Node, ConsensusError> {
    let dir = root.join(format!("{name}-{}", free_port()));
    let port = free_port();
    let options = JoinOptions {
        replaces: None,
        data_dir: dir.clone(),
        node_name: name.into(),
        address: "127.0.0.1".into(),
        ports: ports(port),
        token: token.into(),
        peer: format!("127.0.0.1:{}", member.port),
    };
    let id = member.block_on(join(&options))?.node_id;
    // These nodes have no files to copy.
    member.block_on(member.consensus.propose(COPYING_FILES.of(id).clear()))?;
    Ok(Node::start(dir, "127.0.0.1", port))
}

#[test]
fn cluster_survives_leader_failure_and_old_leader_rejoins() {
    let root = tempfile::tempdir().unwrap();
    let mut one = bootstrap_node(root.path());
    let lifetime = Duration::from_secs(60);
    let two = join_node(root.path(), &one, "node2", &one.token(lifetime)).unwrap();
    let three = join_node(root.path(), &two, "node3", &one.token(lifetime)).unwrap();
    for (node, key) in [(&one, "a"), (&two, "b"), (&three, "c")] {
        wait_until("a first leader", || node.consensus.leadership().borrow().has_quorum);
        node.put(key).unwrap();
    }
    let settled_on_three = |node: &Node| node.consensus.voters().is_some_and(|voters| voters.len() == 3);
    wait_until("three voters", || {
        [&one, &two, &three].into_iter().all(settled_on_three)
    });
    let read_state = two.block_on(two.consensus.linearizable()).unwrap();
    assert!(
        ["a", "b", "c"]
            .iter()
            .all(|key| read_state.settings().contains_key(*key))
    );
    assert_eq!(two.block_on(two.consensus.report_of(NodeId(1))).unwrap()["node"], 1);

    one.kill();
    let survivors = [&two, &three];
    wait_until("a new leader", || {
        survivors
            .iter()
            .any(|node| node.consensus.leadership().borrow().is_leader)
    });
    two.put("d").unwrap();
    three.put("e").unwrap();
    wait_until("declaring the killed node dead", || {
        let state = two.consensus.state().borrow().clone();
        state.nodes().get(&NodeId(1)).is_some_and(|node| !node.alive)
    });

    let dir = one.dir.clone();
    let port = one.port;
    drop(one);
    let one = Node::start(dir, "127.0.0.1", port);
    wait_until("the killed node's catch-up", || {
        ["a", "b", "c", "d", "e"].iter().all(|key| one.has(key))
    });
    wait_until("declaring the restarted node alive", || {
        two.consensus
            .state()
            .borrow()
            .nodes()
            .get(&NodeId(1))
            .is_some_and(|node| node.alive)
    });
    let settled = || {
        let first = one.consensus.state().borrow().clone();
        let second = three.consensus.state().borrow().clone();
        first == second
    };
    wait_until("equal states", settled);
}

/// Returns the voter IDs, or an empty list during a membership change.
fn voters(node: &Node) -> Vec<u64> {
    let voters = node.consensus.voters().unwrap_or_default();
    voters.into_iter().map(|id| id.0).collect()
}

#[test]
fn reads_succeed_during_leadership_transfer() {
    let root = tempfile::tempdir().unwrap();
    let one = bootstrap_node(root.path());
    let lifetime = Duration::from_secs(60);
    let two = join_node(root.path(), &one, "node2", &one.token(lifetime)).unwrap();
    let three = join_node(root.path(), &one, "node3", &one.token(lifetime)).unwrap();
    let nodes = [&one, &two, &three];
    wait_until("three voters", || nodes.iter().all(|node| voters(node).len() == 3));
    for _ in 0..6 {
        let is_leader = |node: &&&Node| node.consensus.leadership().borrow().is_leader;
        wait_until("a leader", || nodes.iter().filter(is_leader).count() == 1);
        let at = nodes.iter().position(|node| is_leader(&node)).unwrap();
        let [old, new, reader] = [0, 1, 2].map(|step| nodes[(at + step) % 3]);
        std::thread::scope(|scope| {
            let moving = scope.spawn(|| old.block_on(old.consensus.transfer_leader(new.consensus.me())));
            while !moving.is_finished() {
                reader.block_on(reader.consensus.linearizable()).unwrap();
            }
            moving.join().unwrap().unwrap();
        });
        wait_until("the leadership transfer", || is_leader(&&new));
    }
}

fn start_three_voters(root: &std::path::Path) -> [Node; 3] {
    let one = bootstrap_node(root);
    let two = join_node(root, &one, "node2", &one.token(TIMEOUT * 3)).unwrap();
    let three = join_node(root, &one, "node3", &one.token(TIMEOUT * 3)).unwrap();
    let nodes = [one, two, three];
    wait_until("three voters", || nodes.iter().all(|node| voters(node).len() == 3));
    nodes
}

/// Kills a node, copies its data directory and starts it again.
fn copy_node(node: &mut Node, copy: &std::path::Path) {
    node.kill();
    let copied = std::process::Command::new("cp")
        .arg("-a")
        .arg(&node.dir)
        .arg(copy)
        .status();
    assert!(copied.unwrap().success());
    *node = Node::start(node.dir.clone(), "127.0.0.1", node.port);
    wait_until("the restarted node's first write", || node.put("restarted").is_ok());
}

#[test]
fn clone_of_a_running_node_is_not_admitted() {
    let root = tempfile::tempdir().unwrap();
    let [_one, _two, mut three] = start_three_voters(root.path());
    let image = root.path().join("image");
    copy_node(&mut three, &image);
    let clone = Node::start(image, "127.0.0.1", free_port());
    wait_until("the detection of the clone", || clone.consensus.is_duplicate());
    assert!(clone.block_on(clone.consensus.linearizable()).is_err());
    three.put("original").unwrap();
}

#[test]
fn node_with_lost_entries_keeps_them_and_records_the_loss() {
    let root = tempfile::tempdir().unwrap();
    let [mut one, mut two, mut three] = start_three_voters(root.path());
    let image = root.path().join("image");
    copy_node(&mut one, &image);
    two.kill();
    // Each entry saves the commit of the previous one.
    for key in ["lost", "lost too", "lost as well"] {
        wait_until("a write on two nodes", || three.put(key).is_ok());
    }
    one.kill();
    three.kill();
    let one = Node::start(image, "127.0.0.1", one.port);
    let _two = Node::start(two.dir.clone(), "127.0.0.1", two.port);
    wait_until("the end of the wait", || one.put("later").is_ok());

    let mut three = Node::start(three.dir.clone(), "127.0.0.1", three.port);
    wait_until("the request for a restart", || three.consensus.fatal_error().is_some());
    three.kill();
    let three = Node::start(three.dir.clone(), "127.0.0.1", three.port);
    wait_until("the late node's catch-up", || three.has("later"));
    assert!(!three.has("lost"));
    let kept = three.consensus.lost_entry_dirs().pop().unwrap();
    assert!(three.dir.join(&kept).join("log").is_dir());
    wait_until("the record for the history", || {
        let state = one.consensus.state().borrow().clone();
        conclave_consensus::IrreversibleStep::pending(&state).any(|step| step.unwrap().text.contains(&kept))
    });
    std::fs::rename(three.dir.join(&kept), root.path().join("archived")).unwrap();
    wait_until("the end of the report", || three.consensus.lost_entry_dirs().is_empty());
}

#[test]
fn five_voters_tolerate_two_failures() {
    let root = tempfile::tempdir().unwrap();
    let mut nodes = vec![bootstrap_node(root.path())];
    let lifetime = Duration::from_secs(60);
    for number in 2..=5 {
        let token = nodes[0].token(lifetime);
        let node = join_node(root.path(), &nodes[0], &format!("node{number}"), &token).unwrap();
        nodes.push(node);
        let expected_voters: Vec<u64> = (1..=number).collect();
        wait_until("the change to the expected voters", || {
            nodes.iter().all(|node| voters(node) == expected_voters)
        });
    }
    nodes[0].put("before").unwrap();

    // The test kills the leader and one more voter.
    for mut lost in nodes.drain(..2) {
        lost.kill();
    }
    wait_until("a new leader", || {
        nodes.iter().any(|node| node.consensus.leadership().borrow().is_leader)
    });
    let keys = ["x", "y", "z"];
    for (node, key) in nodes.iter().zip(keys) {
        node.put(key).unwrap();
    }
    wait_until("every write on every survivor", || {
        nodes.iter().all(|node| keys.iter().all(|key| node.has(key)))
    });
    assert!(
        nodes.iter().all(|node| node.has("before")),
        "writes acknowledged before the failure survive"
    );
    for id in [1, 2] {
        wait_until("declaring the killed nodes dead", || {
            let state = nodes[0].consensus.state().borrow().clone();
            state.nodes().get(&NodeId(id)).is_some_and(|node| !node.alive)
        });
    }
    nodes[0]
        .block_on(nodes[0].consensus.propose(Command::RemoveNode(NodeId(2))))
        .unwrap();
    wait_until("the change to four voters", || {
        nodes.iter().all(|node| voters(node) == [1, 3, 4, 5])
    });
    nodes[1].put("three").unwrap();
}

#[test]
fn node_stops_promptly_with_uncommitted_proposals() {
    let root = tempfile::tempdir().unwrap();
    let one = bootstrap_node(root.path());
    let lifetime = Duration::from_secs(60);
    let mut others: Vec<Node> = ["node2", "node3"]
        .iter()
        .map(|name| join_node(root.path(), &one, name, &one.token(lifetime)).unwrap())
        .collect();
    wait_until("three voters", || voters(&one) == [1, 2, 3]);
    one.put("before").unwrap();
    for other in &mut others {
        other.kill();
    }
    let consensus = one.consensus.clone();
    let stuck = one.runtime.as_ref().unwrap().spawn(async move {
        let command = Command::PutSetting {
            key: "after".into(),
            value: true.into(),
        };
        consensus.propose(command).await
    });
    // Another holder of the handle does not prevent the node from stopping.
    assert_eq!(one.block_on(one.tasks.stop(TIMEOUT)), StopReport::Clean);
    let outcome = one.block_on(stuck).unwrap();
    assert!(matches!(outcome, Err(ConsensusError::Unavailable(_))), "{outcome:?}");
}

#[test]
fn join_token_is_single_use_expires_and_is_bound_to_its_cluster() {
    let root = tempfile::tempdir().unwrap();
    let one = bootstrap_node(root.path());
    let other_root = tempfile::tempdir().unwrap();
    let other = bootstrap_node(other_root.path());
    let rejected = |name: &str, token: &str| match join_node(root.path(), &one, name, token) {
        Ok(_) => panic!("{name} was admitted"),
        Err(error) => error.to_string(),
    };
    let mut forged_token: Vec<String> = one
        .token(Duration::from_secs(60))
        .split('.')
        .map(str::to_owned)
        .collect();
    forged_token[1] = "0".repeat(forged_token[1].len());
    let log_end = || {
        let identity = NodeIdentity::load(&identity_dir(&one.dir)).unwrap();
        one.block_on(async {
            let connector = conclave_net::PeerConnector::new(&identity).unwrap();
            let channel = connector.channel(1, "127.0.0.1", one.port).unwrap();
            let response = MembershipClient::new(channel).read_index(ReadIndexRequest {}).await;
            response.unwrap().into_inner().index
        })
    };
    let written = log_end();
    assert!(rejected("node6", &forged_token.join(".")).contains("wrong secret"));
    forged_token[0] = "0".repeat(forged_token[0].len());
    assert!(rejected("node6", &forged_token.join(".")).contains("is unknown"));
    assert_eq!(log_end(), written, "an invalid token causes no write to the Raft log");
    let token = one.token(Duration::from_secs(60));
    let node2 = join_node(root.path(), &one, "node2", &token).unwrap();
    assert!(
        rejected("node3", &token).contains("has been used"),
        "a token can be used only once"
    );
    assert!(rejected("node4", &one.token(Duration::ZERO)).contains("expired"));
    assert!(rejected("node5", &other.token(Duration::from_secs(60))).contains("does not match the fingerprint"));
    assert!(rejected("node7", "nonsense").contains("three parts"));
    drop(node2);
}

#[test]
fn a_join_waits_until_an_upgrade_from_an_older_release_is_finalized() {
    let root = tempfile::tempdir().unwrap();
    let one = bootstrap_with_settings(root.path(), BTreeMap::from([CLUSTER_VERSION.entry(&5)]));
    let token = one.token(TIMEOUT * 3);
    let refusal = join_node(root.path(), &one, "node2", &token).err().unwrap().to_string();
    assert!(refusal.contains("is not finalized"), "{refusal}");

    let version = conclave_types::CLUSTER_VERSION;
    for command in [NODE_VERSION.of(1).put(&version), CLUSTER_VERSION.put(&version)] {
        one.block_on(one.consensus.propose(command)).unwrap();
    }
    let two = join_node(root.path(), &one, "node2", &token).unwrap();
    wait_until("two voters", || voters(&two) == [1, 2]);
}

#[test]
fn duplicate_name_or_address_is_rejected_without_using_the_token() {
    let root = tempfile::tempdir().unwrap();
    let one = bootstrap_node(root.path());
    let token = one.token(Duration::from_secs(60));
    let try_join = |name: &str, port: u16| {
        let options = JoinOptions {
            replaces: None,
            data_dir: root.path().join(name).join(port.to_string()),
            node_name: name.into(),
            address: "127.0.0.1".into(),
            ports: ports(port),
            token: token.clone().into(),
            peer: format!("127.0.0.1:{}", one.port),
        };
        one.block_on(join(&options)).map(|identity| identity.node_id)
    };
    let name = try_join("node1", free_port()).unwrap_err().to_string();
    assert!(
        name.contains("node 1 at 127.0.0.1") && name.contains("cluster remove node1"),
        "{name}"
    );
    let address = try_join("node2", one.port).unwrap_err().to_string();
    assert!(address.contains("node 1 (node1)"), "{address}");
    assert_eq!(try_join("node2", free_port()).unwrap(), 2, "the token was not spent");

    // Two nodes join concurrently with the same address, each with its own token.
    let port = free_port();
    let peer = format!("127.0.0.1:{}", one.port);
    let tokens = [one.token(Duration::from_secs(60)), one.token(Duration::from_secs(60))];
    let options = ["node3", "node4"]
        .into_iter()
        .zip(tokens)
        .map(|(name, token)| JoinOptions {
            replaces: None,
            data_dir: root.path().join(name),
            node_name: name.into(),
            address: "127.0.0.1".into(),
            ports: ports(port),
            token: token.into(),
            peer: peer.clone(),
        });
    let options: Vec<JoinOptions> = options.collect();
    let (third, fourth) = one.block_on(async { tokio::join!(join(&options[0]), join(&options[1])) });
    assert!(third.is_ok() != fourth.is_ok(), "exactly one of the joins succeeds");
}

#[test]
fn interrupted_join_can_be_retried_only_by_the_same_machine() {
    let root = tempfile::tempdir().unwrap();
    let one = bootstrap_node(root.path());
    let lifetime = Duration::from_secs(600);
    let token = one.token(lifetime);
    let port = free_port();
    let try_join = |machine: &str, token: &str| {
        let options = JoinOptions {
            replaces: None,
            data_dir: root.path().join(machine),
            node_name: "node2".into(),
            address: "127.0.0.1".into(),
            ports: ports(port),
            token: token.into(),
            peer: format!("127.0.0.1:{}", one.port),
        };
        one.block_on(join(&options)).map(|identity| identity.node_id)
    };
    let assert_fails = |machine: &str, expected: &str| {
        let error = try_join(machine, &token).unwrap_err().to_string();
        assert!(error.contains(expected), "{machine}: {error}");
    };
    let key_file = |machine: &str| identity_dir(&root.path().join(machine)).join("joining.json");

    // A directory in the place of a file keeps the machine from storing the response.
    let obstacle = key_file("original").with_file_name("cluster.key");
    std::fs::create_dir_all(&obstacle).unwrap();
    assert_fails("original", "cluster.key");
    assert_fails("other", "has been used");
    assert_fails("original", "cluster.key");
    std::fs::copy(key_file("original"), key_file("other")).unwrap();

    std::fs::remove_dir(&obstacle).unwrap();
    assert_eq!(try_join("original", &one.token(lifetime)).unwrap(), 2);
    assert!(!key_file("original").exists());
    let state = one.block_on(one.consensus.linearizable()).unwrap();
    assert_eq!(state.nodes().len(), 2);
    assert!(state.tokens().is_empty(), "a retry uses up its new token too");

    // Once the node has started, a copy of its request is rejected.
    one.put(NODE_RETENTION.of(2).key()).unwrap();
    assert_fails("other", "has been used");
}

/// Forges an identity for node 1 from another node's data. That node's cluster key decrypts the CA key, which can sign
/// for any node.
fn forge_identity(node: &Node) -> NodeIdentity {
    let identity = NodeIdentity::load(&identity_dir(&node.dir)).unwrap();
    let state = node.consensus.state().borrow().clone();
    let facts = state.facts().unwrap();
    let ca_key = identity.cluster_key.open(&facts.sealed_ca_key).unwrap();
    let authority = CertificateAuthority::load(&facts.ca_certificate, str::from_utf8(&ca_key).unwrap()).unwrap();
    let (key, request) = new_key_and_request("node1").unwrap();
    let certificate = authority.sign(&request, &facts.cluster_id, 1, "node1", "127.0.0.1");
    let credentials = Credentials::new(certificate.unwrap(), key, &facts.ca_certificate).unwrap();
    NodeIdentity {
        node_id: 1,
        member_keys: MemberKeys::first(&credentials, &facts.ca_certificate, &identity.cluster_key).unwrap(),
        credentials,
        ..identity
    }
}

#[test]
fn removed_nodes_keys_are_rejected_after_key_rotation() {
    let root = tempfile::tempdir().unwrap();
    let one = bootstrap_node(root.path());
    let join = |name: &str| join_node(root.path(), &one, name, &one.token(Duration::from_secs(60))).unwrap();
    let mut two = join("node2");
    let three = join("node3");
    wait_until("three voters", || voters(&one) == [1, 2, 3]);
    let removed = join("node4");
    wait_until("four voters", || voters(&removed).len() == 4);
    let forged_identity = forge_identity(&removed);
    let is_accepted = |identity: &NodeIdentity| {
        one.block_on(async {
            let connector = conclave_net::PeerConnector::new(identity).unwrap();
            let channel = connector.channel(1, "127.0.0.1", one.port).unwrap();
            MembershipClient::new(channel).report(ReportRequest {}).await.is_ok()
        })
    };
    two.kill();
    one.block_on(one.consensus.propose(Command::RemoveNode(NodeId(4))))
        .unwrap();
    let has = |node: &Node, id| {
        let state = node.consensus.state().borrow().clone();
        state.generation().unwrap().is_some() && state.has_generation(NodeId(id)).unwrap()
    };
    wait_until("key rotation on the running nodes", || has(&one, 1) && has(&one, 3));
    assert!(
        is_accepted(&forged_identity),
        "the old keys stay valid because node 2 needs them to rejoin"
    );
    let dir = two.dir.clone();
    let port = two.port;
    drop(two);
    let two = Node::start(dir, "127.0.0.1", port);
    wait_until("key rotation on the restarted node", || has(&two, 2));
    wait_until("rejection of the old keys", || !is_accepted(&forged_identity));
    assert!(is_accepted(&NodeIdentity::load(&identity_dir(&two.dir)).unwrap()));

    // The remaining nodes can still write, restart and admit new nodes.
    three.put("after").unwrap();
    let dir = three.dir.clone();
    let port = three.port;
    drop(three);
    let three = Node::start(dir, "127.0.0.1", port);
    let five = join_node(root.path(), &two, "node5", &one.token(Duration::from_secs(60))).unwrap();
    five.put("joined").unwrap();
    wait_until("every write everywhere", || {
        [&one, &two, &three, &five]
            .iter()
            .all(|node| node.has("after") && node.has("joined"))
    });
}

#[test]
fn client_facing_ca_is_replaced_after_all_members_trust_it() {
    let root = tempfile::tempdir().unwrap();
    let one = bootstrap_node(root.path());
    let two = join_node(root.path(), &one, "node2", &one.token(Duration::from_secs(60))).unwrap();
    let authorities = |node: &Node| NodeIdentity::load(&identity_dir(&node.dir)).unwrap().ca_bundle;
    let original_ca = authorities(&one).pem();
    one.block_on(one.consensus.propose(Command::RotateCertificates))
        .unwrap();
    for node in [&one, &two] {
        wait_until("trusting both the current and the next CA", || {
            authorities(node).starts_with(&original_ca) == (true, true)
        });
    }
    let next = one.consensus.state().borrow().generation().unwrap().unwrap().id;
    one.block_on(one.consensus.propose(request_client_facing_ca(&next)))
        .unwrap();
    for node in [&one, &two] {
        wait_until("the switch to the next CA", || {
            !authorities(node).starts_with(&original_ca).0
        });
    }
    let three = join_node(root.path(), &two, "node3", &one.token(Duration::from_secs(60))).unwrap();
    three.put("joined").unwrap();
}

#[test]
fn removed_node_and_foreign_node_are_rejected() {
    let root = tempfile::tempdir().unwrap();
    let one = bootstrap_node(root.path());
    let token = one.token(Duration::from_secs(60));
    let two = join_node(root.path(), &one, "node2", &token).unwrap();
    wait_until("the new member", || one.consensus.state().borrow().nodes().len() == 2);
    let request_report = |dir: &std::path::Path| {
        let mut identity = NodeIdentity::load(&identity_dir(dir)).unwrap();
        // The client calls node1 with the identity stored in `dir`.
        let target = NodeIdentity::load(&identity_dir(&one.dir)).unwrap();
        let ca = &target.ca_bundle.pem();
        let key = &identity.cluster_key;
        identity.member_keys = MemberKeys::first(&identity.credentials, ca, key).unwrap();
        one.block_on(async move {
            let connector = conclave_net::PeerConnector::new(&identity).unwrap();
            let channel = connector.channel(1, "127.0.0.1", one.port).unwrap();
            MembershipClient::new(channel).report(ReportRequest {}).await.map(drop)
        })
    };
    request_report(&two.dir).expect("a member's request succeeds");
    one.block_on(one.consensus.propose(Command::RemoveNode(NodeId(2))))
        .unwrap();
    let status = request_report(&two.dir).unwrap_err();
    assert!(status.message().contains("was removed from the cluster"), "{status}");

    let other_root = tempfile::tempdir().unwrap();
    let foreign_node = bootstrap_node(other_root.path());
    assert!(
        request_report(&foreign_node.dir).is_err(),
        "the handshake rejects a certificate from another cluster"
    );
}
