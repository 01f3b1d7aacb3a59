//! Tests of the background maintenance. They run one node without Raft, so that they can advance the clock.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_cluster_state::NodeId;
use conclave_consensus::{BootstrapOptions, InMemoryStateLog, bootstrap_cluster, identity_dir};
use conclave_filesync::{Expected, FileSync, FileSyncOptions};
use conclave_net::{NodeIdentity, bind};
use conclave_runtime::Tasks;
use conclave_runtime::progress::TaskProgress;

use crate::support::{DEADLINE, ports, random_bytes};

async fn start_node(data_dir: &Path, tasks: &Tasks) -> FileSync {
    conclave_net::install_crypto_provider();
    let listener = bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let bootstrap = BootstrapOptions {
        data_dir: data_dir.to_owned(),
        node_name: "node1".into(),
        address: "127.0.0.1".into(),
        ports: ports(port, port),
        settings: BTreeMap::new(),
    };
    bootstrap_cluster(&bootstrap).unwrap();
    let identity = NodeIdentity::load(&identity_dir(data_dir)).unwrap();
    let state_log = InMemoryStateLog::bootstrap(data_dir, NodeId(identity.node_id)).unwrap();
    let options = FileSyncOptions {
        data_dir: data_dir.to_owned(),
        identity,
        listener,
    };
    FileSync::start(options, Arc::new(state_log), tasks).unwrap()
}

/// Advances the clock in steps until the job's progress satisfies `is_reached`.
async fn advance_until(tasks: &Tasks, is_reached: impl Fn(&TaskProgress) -> bool) {
    let started = Instant::now();
    loop {
        let all = tasks.progress();
        let progress = all.iter().find(|task| task.name == "file maintenance").unwrap();
        if is_reached(progress) {
            return;
        }
        assert!(started.elapsed() < DEADLINE, "{progress:?}");
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(300)).await;
        tokio::time::resume();
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn failed_scrub_is_retried_and_reported_until_it_succeeds() {
    const LONG_AGO: &str = "2020-01-01T00:00:00Z";
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("node1");
    let tasks = Tasks::new("node");
    let _files = start_node(&data_dir, &tasks).await;
    // Even root cannot read a directory as a file. The link lets the test repair this in one atomic step.
    let last_scrub = data_dir.join("files/last-scrub");
    std::os::unix::fs::symlink(dir.path(), &last_scrub).unwrap();

    // A round that skipped the scrub and succeeded would reset the count.
    advance_until(&tasks, |progress| progress.failures >= 5 && progress.overdue.is_some()).await;

    let repaired = dir.path().join("repaired");
    fs::write(&repaired, LONG_AGO).unwrap();
    fs::rename(&repaired, &last_scrub).unwrap();
    advance_until(&tasks, |progress| progress.failures == 0 && progress.overdue.is_none()).await;
    assert_ne!(fs::read_to_string(&last_scrub).unwrap(), LONG_AGO);
    tasks.stop(DEADLINE).await;
}

/// A node keeps such versions after a restore or a recovery has given up the nodes that had them.
#[tokio::test]
async fn previous_versions_that_no_node_has_leave_no_pending_work() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("node1");
    let tasks = Tasks::new("node");
    let files = start_node(&data_dir, &tasks).await;
    let put = |content: Vec<u8>| {
        let source = std::io::Cursor::new(content);
        files.put_file("tenant-resources/t/file", source, 0o644, None, Expected::Anything)
    };
    put(random_bytes(3 << 20, 1)).await.unwrap();
    put(b"a small version".to_vec()).await.unwrap();
    let mut previous_chunks = Vec::new();
    for shard in fs::read_dir(data_dir.join("files/chunks")).unwrap() {
        let chunks = fs::read_dir(shard.unwrap().path()).unwrap();
        previous_chunks.extend(chunks.map(|chunk| chunk.unwrap().path()));
    }
    put(b"the current version".to_vec()).await.unwrap();
    for path in previous_chunks {
        fs::write(path, "damaged").unwrap();
    }

    let report = files.scrub().await.unwrap();
    assert!(report.damaged_chunks >= 2 && report.healed, "{report:?}");
    assert_eq!(files.status().missing_chunks, 0);

    // The hourly rounds collect garbage, although a chunk list stays missing.
    let later = tokio::time::Instant::now() + Duration::from_secs(10 * 3600);
    let is_working = |progress: &TaskProgress| progress.failures == 0 && progress.overdue.is_none();
    advance_until(&tasks, |progress| {
        tokio::time::Instant::now() > later && is_working(progress)
    })
    .await;
    tasks.stop(DEADLINE).await;
}
