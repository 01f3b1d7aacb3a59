//! Tests the limits of history, and what a release of space must keep.

use std::io::Cursor;

use conclave_filesync::{SpaceAction, SpaceBudget, SpaceReport, run_blocking};

use super::*;
use crate::space::Budget;

const KIB: usize = 1024;

/// Returns bytes that share no chunk with those of another seed.
fn noise(seed: u8, length: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(length);
    let mut block = [seed; 32];
    while bytes.len() < length {
        block = chunk_hash(&block).0;
        bytes.extend_from_slice(&block);
    }
    bytes
}

impl Node {
    async fn commit_versions(&self, seeds: std::ops::Range<u8>) {
        for seed in seeds {
            let session = self.begin().await;
            self.write_file(&noise(seed, 900 * KIB));
            session.commit(Purpose::Final).await.unwrap();
        }
    }

    pub(super) async fn put_resource(&self, path: &str, content: Vec<u8>) {
        let files = &self.workdirs.shared.files;
        let stored = files.put_file(path, Cursor::new(content), 0o600, None, Expected::Anything);
        stored.await.unwrap();
    }

    async fn maintain_space(&self) {
        let budget = Budget::new(&self.workdirs, &self.tasks);
        run_blocking(move || budget.maintain(0)).await.unwrap();
    }

    async fn free_space(&self) -> SpaceReport {
        let budget = Budget::new(&self.workdirs, &self.tasks);
        budget.report(SpaceAction::Free { keeps_history: false }).await.unwrap()
    }

    async fn previous_version_count(&self) -> usize {
        self.workdirs.shared.store.directory_history().await.unwrap().len()
    }

    fn chunk_kibibytes(&self) -> u64 {
        self.workdirs.shared.files.status().chunk_bytes >> 10
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn history_shrinks_to_what_the_tenant_limit_leaves() {
    let node = Node::start_with(Some(3 << 20)).await;
    node.commit_versions(0..6).await;
    node.maintain_space().await;
    assert_eq!(node.previous_version_count().await, 2);
    wait_until_async("the release of three versions", || node.chunk_kibibytes() / 900 == 3).await;
    let current = node
        .workdirs
        .tree()
        .read("workdirs/default_tenant/app/1/files/state")
        .await;
    assert!(current.unwrap().unwrap() == noise(5, 900 * KIB));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_history_of_a_damaged_deployment_is_not_released() {
    let node = Node::start().await;
    node.commit_versions(0..4).await;
    let session = node.begin().await;
    node.write_file(b"current");
    session.commit(Purpose::Final).await.unwrap();
    node.write_file(b"no local copy either");
    node.execute("DELETE FROM directories.objects WHERE content = 'current'")
        .await;
    let report = node.free_space().await;
    assert_eq!(node.previous_version_count().await, 4, "{report:?}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn previous_versions_of_resource_files_expire_after_30_days() {
    let node = Node::start().await;
    let files = &node.workdirs.shared.files;
    let path = "tenant-resources/default_tenant/notes";
    node.execute("UPDATE health.clock SET horizon = now() + interval '1 hour'")
        .await;
    node.put_resource(path, b"old".to_vec()).await;
    for (content, days) in [("recent", 31), ("current", 29)] {
        node.put_resource(path, content.into()).await;
        let replaced_at = conclave_runtime::clock::now().as_second() - days * 24 * 3600;
        files.date_versions(replaced_at).await.unwrap();
    }
    node.maintain_space().await;
    assert_eq!(files.versions(path).unwrap().len(), 1);
    files.restore(path, None).await.unwrap();
    assert_eq!(files.read(path).await.unwrap(), "recent");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_files_are_released() {
    let node = Node::start().await;
    let files = &node.workdirs.shared.files;
    let paths = ["snapshots/old/old.zip", "global-resources/image"];
    for (seed, path) in (0..).zip(paths) {
        node.put_resource(path, noise(seed, 1100 * KIB)).await;
        files.remove(path).await.unwrap();
    }
    let report = node.free_space().await;
    assert!(report.errors.is_empty(), "{report:?}");
    assert_eq!(paths.map(|path| files.versions(path).unwrap().len()), [0, 0]);
    assert!(node.chunk_kibibytes() < 1100);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_release_keeps_the_chunks_of_transfers_and_pinned_states() {
    let node = Node::start().await;
    let files = &node.workdirs.shared.files;
    let remaining_after_release = async || {
        files.release_unused_chunks().await.unwrap();
        node.chunk_kibibytes()
    };
    node.put_resource("snapshots/pinned", noise(1, KIB)).await;
    let pinned = files.save_tree("snapshots").unwrap();
    let transfer = files.begin_transfer();
    node.put_resource("snapshots/in-transfer", noise(2, 2 * KIB)).await;
    files.remove("snapshots").await.unwrap();
    assert_eq!(remaining_after_release().await, 3);
    drop(transfer);
    assert_eq!(remaining_after_release().await, 1);
    drop(pinned);
    assert_eq!(remaining_after_release().await, 0);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_operation_names_the_node_that_has_the_files_of_a_cancelled_commit() {
    let node = Node::start().await;
    let store = &node.workdirs.shared.store;
    let add_lease = "INSERT INTO directories.leases (token_hash, deployment, execution_id, node)
        VALUES ('hash', 1, gen_random_uuid(), 'node2')";
    node.execute(add_lease).await;
    assert!(!store.directory_report_space_wait("hash", false).await.unwrap());
    assert!(store.directory_report_space_wait("hash", true).await.unwrap());
    node.execute("DELETE FROM directories.leases; UPDATE directories.heads SET generation = 1")
        .await;

    let key = DeploymentKey::new(TENANT, "app", 1);
    let deployment = node.workdirs.open_deployment(&key).unwrap();
    let warnings = deployment.begin(None).await.unwrap().1;
    assert!(warnings.concat().ends_with("are on node2"), "{warnings:?}");
    assert!(deployment.begin(None).await.unwrap().1.is_empty());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_cluster_reads_all_directories_only_after_many_changes() {
    let node = Node::start().await;
    let grow = "INSERT INTO directories.heads SELECT n, 'default_tenant', n FROM generate_series(2, 1000) n;
        ANALYZE directories.heads";
    node.execute(grow).await;
    let session = node.begin().await;
    node.write_file(b"needed");
    session.commit(Purpose::Final).await.unwrap();
    let budget = Budget::new(&node.workdirs, &node.tasks);
    let maintain = || {
        let budget = budget.clone();
        run_blocking(move || budget.maintain(0))
    };
    let collect = async || {
        node.execute("UPDATE directories.state SET collected_at = '2000-01-01'")
            .await;
        node.tasks.run_job_now(COLLECTION).await;
    };
    maintain().await.unwrap();

    // A pass over all directories fails at this root.
    node.execute("UPDATE directories.heads SET tree = '1' WHERE deployment = 2")
        .await;
    collect().await;
    maintain().await.unwrap();
    assert_eq!(node.failures(COLLECTION), 0);

    node.execute("DELETE FROM directories.heads WHERE deployment > 890")
        .await;
    maintain().await.unwrap_err();
    collect().await;
    wait_until_async("a pass of the collection", || node.failures(COLLECTION) > 0).await;
    node.stop().await;
}
