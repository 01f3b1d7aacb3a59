//! A scale test that writes 200,000 files in one change and then adds a node. Run it with `--nocapture` to see the
//! timings.

use std::fs;
use std::time::{Duration, Instant};

use conclave_consensus::ConsensusError;
use conclave_filesync::FileSyncError;

use crate::support::{Cluster, assert_same, tree, wait_within};

const DIRS: usize = 400;
const FILES: usize = 500;
/// A timeout that is long enough for a busy machine.
const LONG_TIMEOUT: Duration = Duration::from_secs(600);

fn wait_until_idle(cluster: &Cluster, description: &str) {
    wait_within(LONG_TIMEOUT, description, || {
        let version = cluster.nodes.iter().map(crate::support::Node::version).max().unwrap();
        let is_idle = |node: &crate::support::Node| node.version() == version && node.is_idle(version);
        cluster.nodes.iter().all(is_idle)
    });
}

/// All nodes share this machine, so applying a change of the whole tree can outlast the proposal's timeout, which
/// leaves its outcome unknown to the caller.
fn assert_not_rejected(path: &str, proposed: Result<u64, FileSyncError>) {
    match proposed {
        Ok(_) => {}
        Err(error @ FileSyncError::Consensus(ConsensusError::Unavailable(_))) => eprintln!("{path}: {error}"),
        Err(error) => panic!("failed to change {path}: {error}"),
    }
}

/// Waits for a change that removes `path`.
fn wait_until_removed(cluster: &Cluster, path: &str, proposed: Result<u64, FileSyncError>) {
    assert_not_rejected(path, proposed);
    wait_within(LONG_TIMEOUT, path, || cluster.nodes[0].files().entry(path).is_none());
    wait_until_idle(cluster, path);
}

#[test]
#[ignore = "takes minutes: deploy/test --extended"]
fn two_hundred_thousand_files_commit_as_one_change_and_reach_a_new_node() {
    let mut cluster = Cluster::with_nodes(3);
    cluster.wait_until_converged();
    let source = cluster.dir.path().join("source");
    for number in 0..DIRS {
        let dir = source.join(format!("folder{number:03}"));
        fs::create_dir_all(&dir).unwrap();
        for file in 0..FILES {
            fs::write(dir.join(format!("file{file:03}")), format!("{number} {file}")).unwrap();
        }
    }
    let started = Instant::now();
    let node = &cluster.nodes[1];
    let root = "blueprints/t/many";
    assert_not_rejected(root, node.block_on(node.files().put_tree(root, &source)));
    wait_within(LONG_TIMEOUT, root, || node.files().entry(root).is_some());
    let version = node.files().entry(root).unwrap().version;
    eprintln!(
        "a set of 200,000 files is committed: {:.1} s",
        started.elapsed().as_secs_f64()
    );
    wait_until_idle(&cluster, "replication to all nodes");
    eprintln!("and is on all nodes: {:.1} s", started.elapsed().as_secs_f64());
    assert_eq!(
        node.files()
            .entry("blueprints/t/many/folder399/file499")
            .unwrap()
            .version,
        version
    );
    let expected = tree(&source);
    for node in &cluster.nodes {
        assert_same(&tree(&node.at("blueprints/t/many")), &expected);
    }

    let started = Instant::now();
    cluster.add_node();
    wait_within(LONG_TIMEOUT, "the manifest update on the new node", || {
        cluster.nodes[3].version() >= version
    });
    eprintln!("a new node knows of them: {:.1} s", started.elapsed().as_secs_f64());
    wait_until_idle(&cluster, "replication to the new node");
    eprintln!("and has them: {:.1} s", started.elapsed().as_secs_f64());
    assert_same(&tree(&cluster.nodes[3].at("blueprints/t/many")), &expected);

    let started = Instant::now();
    cluster.nodes[2].kill();
    cluster.nodes[2].resume();
    wait_until_idle(&cluster, "recovery of the killed node");
    eprintln!(
        "a node is killed and started, until it shows all: {:.1} s",
        started.elapsed().as_secs_f64()
    );

    let started = Instant::now();
    let node = &cluster.nodes[0];
    let renamed = node.block_on(node.files().rename("blueprints/t/many", "blueprints/t/renamed"));
    eprintln!("the rename returned after {:.1} s", started.elapsed().as_secs_f64());
    wait_until_removed(&cluster, "blueprints/t/many", renamed);
    eprintln!("all nodes have renamed it: {:.1} s", started.elapsed().as_secs_f64());
    assert_same(&tree(&cluster.nodes[3].at("blueprints/t/renamed")), &expected);

    let started = Instant::now();
    let removed = node.block_on(node.files().remove("blueprints/t/renamed"));
    wait_until_removed(&cluster, "blueprints/t/renamed", removed);
    eprintln!("all nodes have removed it: {:.1} s", started.elapsed().as_secs_f64());
    cluster.wait_until_converged();
    assert!(!cluster.nodes[3].at("blueprints/t").join("renamed").exists());
}
