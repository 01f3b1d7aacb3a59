//! Tests the log store with openraft's storage test suite and across restarts.

use super::*;
use std::path::PathBuf;

use conclave_wal::{MemoryDisk, OsDisk};
use openraft::storage::RaftLogStorageExt;
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, StorageError};

use crate::encoding::EncodedProposal;
use crate::offload::Offload;
use crate::snapshot::SnapshotStore;
use crate::state_machine::StateMachine;

struct OnDisk;

impl StoreBuilder<Group, LogStore, StateMachine, tempfile::TempDir> for OnDisk {
    async fn build(&self) -> Result<(tempfile::TempDir, LogStore, StateMachine), StorageError<Group>> {
        let dir = tempfile::tempdir().unwrap();
        let disk: Arc<dyn Disk> = Arc::new(OsDisk);
        let (snapshots, current) = SnapshotStore::open(Arc::clone(&disk), dir.path(), false).unwrap();
        // The segments are small so that the suite crosses segment boundaries.
        let options = Options { segment_bytes: 512 };
        let (log, writer) = LogStore::open(disk, &dir.path().join("log"), options).unwrap();
        writer.run_on_thread().unwrap();
        let (machine, _) = StateMachine::new(snapshots, current, Offload::Threads, DurationStats::default());
        Ok((dir, log, machine))
    }
}

#[tokio::test]
async fn passes_openraft_storage_suite() {
    Suite::test_all(OnDisk).await.unwrap();
}

fn open(disk: &MemoryDisk) -> LogStore {
    let options = Options { segment_bytes: 2048 };
    let (log, writer) = LogStore::open(Arc::new(disk.clone()), &PathBuf::from("/log"), options).unwrap();
    writer.run_on_thread().unwrap();
    log
}

fn entry(term: u64, index: u64, size: usize) -> Entry {
    Entry {
        log_id: crate::wire::log_id_from_proto(conclave_proto::consensus::LogId { term, index }),
        payload: EntryPayload::Normal(EncodedProposal(vec![7; size].into())),
    }
}

async fn all_entries(log: &mut LogStore) -> Vec<Entry> {
    log.try_get_log_entries(..).await.unwrap()
}

#[tokio::test]
async fn acknowledged_writes_survive_power_loss() {
    let disk = MemoryDisk::default();
    let mut log = open(&disk);
    let vote = Vote::new_committed(3, 1);
    log.save_vote(&vote).await.unwrap();
    let entries: Vec<Entry> = (0..40).map(|index| entry(3, index, 200)).collect();
    log.blocking_append(entries.clone()).await.unwrap();
    log.truncate_after(Some(entries[29].log_id)).await.unwrap();
    log.blocking_append([entry(4, 30, 10)]).await.unwrap();
    log.purge(entries[9].log_id).await.unwrap();
    disk.crash(true, &mut |_| 0);
    let mut log = open(&disk);
    let mut expected: Vec<Entry> = entries[..30].to_vec();
    expected.push(entry(4, 30, 10));
    assert_eq!(log.read_vote().await.unwrap(), Some(vote));
    let found = all_entries(&mut log).await;
    // The crash may undo the purge. The log then has more entries, never fewer.
    assert!(found.ends_with(&expected[10..]), "{} entries", found.len());
}

#[tokio::test]
async fn purge_removes_segments_and_keeps_vote() {
    let disk = MemoryDisk::default();
    let mut log = open(&disk);
    log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
    for index in 0..100 {
        log.blocking_append([entry(1, index, 100)]).await.unwrap();
    }
    let segment_count = || disk.list(std::path::Path::new("/log")).unwrap().len();
    let before = segment_count();
    log.purge(entry(1, 95, 0).log_id).await.unwrap();
    // A purge returns at once. Each later write waits for it, and the second one also for the removal.
    for _ in 0..2 {
        log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
    }
    assert!(
        before > 5 && segment_count() <= 2,
        "{before} segments, then {}",
        segment_count()
    );
    drop(log);
    let mut log = open(&disk);
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new_committed(1, 1)));
    let state = log.get_log_state().await.unwrap();
    assert_eq!(state.last_purged_log_id, Some(entry(1, 95, 0).log_id));
    assert_eq!(all_entries(&mut log).await.len(), 4);
}

#[tokio::test]
async fn limited_read_is_bounded_and_never_empty() {
    let disk = MemoryDisk::default();
    let mut log = open(&disk);
    let large = MAX_APPEND_BYTES + 1;
    log.blocking_append([entry(1, 0, large), entry(1, 1, 10), entry(1, 2, large)])
        .await
        .unwrap();
    assert_eq!(log.limited_get_log_entries(0, 3).await.unwrap().len(), 1);
    assert_eq!(log.limited_get_log_entries(1, 3).await.unwrap().len(), 2);
    assert_eq!(log.limited_get_log_entries(2, 3).await.unwrap().len(), 1);
}

#[tokio::test]
async fn limited_read_from_purged_index_fails() {
    let disk = MemoryDisk::default();
    let mut log = open(&disk);
    let entries: Vec<Entry> = (0..10).map(|index| entry(1, index, 10)).collect();
    log.blocking_append(entries.clone()).await.unwrap();
    log.purge(entries[5].log_id).await.unwrap();
    assert_eq!(log.limited_get_log_entries(6, 10).await.unwrap(), entries[6..]);
    let error = log.limited_get_log_entries(4, 10).await.unwrap_err();
    assert_eq!(error.to_string(), "Raft log entry 4 has been purged");
}
