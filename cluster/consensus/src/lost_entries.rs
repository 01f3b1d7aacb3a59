//! Keeps the Raft directory of a node that has committed entries which the cluster has lost.
//!
//! The running node marks its directory and restarts. The next start renames the directory, and fetches the cluster's
//! state. Only an operator deletes a kept directory, and the status reports the loss until then.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::Tasks;
use conclave_runtime::durable::{self, Durability};
use conclave_runtime::job::{self, Job};
use openraft::storage::RaftLogStorage;
use parking_lot::Mutex;

use crate::guard::divergence::LostEntries;
use crate::log_store::LogStore;
use crate::offload::Offload;
use crate::types::Vote;
use crate::{IrreversibleStep, StepKind};

const MARKER_FILE: &str = "lost-entries.json";
const KEPT_PREFIX: &str = "raft.lost-";
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Marks the Raft directory, so that the next start moves it aside. This function blocks.
pub(crate) fn mark(data_dir: &Path, lost: LostEntries) -> io::Result<()> {
    let marker = data_dir.join("raft").join(MARKER_FILE);
    durable::write(&marker, &serde_json::to_vec(&lost)?, 0o600)
}

fn read_marker(dir: &Path) -> io::Result<Option<LostEntries>> {
    match std::fs::read(dir.join(MARKER_FILE)) {
        Ok(text) => Ok(Some(serde_json::from_slice(&text)?)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn move_marked_dir(data_dir: &Path, node_name: &str) -> io::Result<()> {
    let raft_dir = data_dir.join("raft");
    let Some(lost) = read_marker(&raft_dir)? else {
        return Ok(());
    };
    let name = format!("{KEPT_PREFIX}{}-{}", lost.last_term, lost.last_index);
    let action = format!("{node_name} moved Raft entries that the cluster has lost to {name}, and rejoined");
    let evidence = format!(
        "the cluster's log in term {} lacks the committed entry {} of term {}",
        lost.cluster_term, lost.last_index, lost.last_term
    );
    let step = IrreversibleStep::new(StepKind::RaftStateDiscarded, node_name, &action, &evidence);
    step.queue(data_dir).map_err(io::Error::other)?;
    durable::publish(&raft_dir, &data_dir.join(name), Durability::Synced)
}

fn list_kept(data_dir: &Path) -> io::Result<Vec<(String, LostEntries)>> {
    let mut kept = Vec::new();
    for entry in std::fs::read_dir(data_dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with(KEPT_PREFIX)
            && entry.file_type()?.is_dir()
            && let Some(lost) = read_marker(&entry.path())?
        {
            kept.push((name, lost));
        }
    }
    Ok(kept)
}

/// The kept directories of this node, by name. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct KeptLogs(Arc<Mutex<Vec<(String, LostEntries)>>>);

impl KeptLogs {
    /// Moves a marked Raft directory aside, and lists all kept directories. Raft must not be running.
    pub(crate) async fn open(data_dir: PathBuf, node_name: String) -> io::Result<Self> {
        let listing = Offload::Threads.run("raft-loss", move || {
            move_marked_dir(&data_dir, &node_name)?;
            list_kept(&data_dir)
        });
        let kept = listing.await?;
        Ok(Self(Arc::new(Mutex::new(kept))))
    }

    #[cfg(test)]
    pub(crate) fn add_simulated(&self, lost: LostEntries) {
        self.0.lock().push((KEPT_PREFIX.to_owned(), lost));
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.0.lock().iter().map(|(name, _)| name.clone()).collect()
    }

    /// Carries the term over into a new log, so that the node cannot vote twice in one term.
    pub(crate) async fn restore_term(&self, mut log: LogStore, me: u64) -> io::Result<()> {
        let term = self.0.lock().iter().map(|(_, lost)| lost.cluster_term).max();
        match term {
            Some(term) if log.vote().is_none() => log.save_vote(&Vote::new(term, me)).await,
            _ => Ok(()),
        }
    }

    /// Starts the job that notices the removal of the directories, if there are any.
    pub(crate) fn watch(self, data_dir: PathBuf, tasks: &Tasks) {
        if self.names().is_empty() {
            return;
        }
        let work = job::from_fn((self, data_dir), |(kept, data_dir)| kept.refresh(data_dir));
        tasks.spawn_job(Job::new("lost raft entries").every(CHECK_INTERVAL), work);
    }

    async fn refresh(self, data_dir: PathBuf) -> io::Result<()> {
        let kept = tokio::task::spawn_blocking(move || list_kept(&data_dir)).await??;
        *self.0.lock() = kept;
        Ok(())
    }
}
