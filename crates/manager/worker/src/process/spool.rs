//! Keeps results on disk while no manager has them, so that they survive the worker and a reboot.

use std::io;
use std::path::{Path, PathBuf};

use conclave_agent_protocol::TaskLogLine;
use conclave_operations::Outcome;
use conclave_runtime::durable::{self, Durability};
use serde::{Deserialize, Serialize};

use crate::TaskInfo;
use crate::directory::WorkerDirectory;

const EXTENSION: &str = "result";

#[derive(Serialize, Deserialize)]
pub(super) struct SpooledResult {
    pub(super) task: TaskInfo,
    pub(super) outcome: Outcome,
    pub(super) lines: Vec<TaskLogLine>,
}

/// The state that earlier workers of this node have left behind.
#[derive(Default)]
pub(super) struct Inherited {
    pub(super) results: Vec<SpooledResult>,
    pub(super) has_running_worker: bool,
}

pub(super) fn path(directory: &WorkerDirectory, task: &TaskInfo) -> PathBuf {
    let name = conclave_net::sha256_hex(task.token.expose().as_bytes());
    directory.path().join(name).with_extension(EXTENSION)
}

/// Flushes the files that the operation wrote below `work_dir` to disk, and then stores its result.
pub(super) fn write(path: &Path, result: &SpooledResult, work_dir: &Path) -> io::Result<()> {
    rustix::fs::syncfs(std::fs::File::open(work_dir)?)?;
    durable::write(path, &serde_json::to_vec(result)?, 0o600)
}

/// Moves the results of exited workers into `own`, and removes their directories.
#[expect(clippy::disallowed_methods, reason = "a worker's spool is not a replica")]
pub(super) fn take_over(data_dir: &Path, own: &WorkerDirectory) -> io::Result<Inherited> {
    let mut inherited = Inherited::default();
    for other in WorkerDirectory::list(data_dir)? {
        if other.path() == own.path() {
            continue;
        }
        if !other.lock_if_abandoned()? {
            inherited.has_running_worker = true;
            continue;
        }
        // A worker removes its directory when it exits normally.
        if !other.path().exists() {
            continue;
        }
        for entry in std::fs::read_dir(other.path())? {
            let file = entry?.path();
            if file.extension().is_none_or(|extension| extension != EXTENSION) {
                continue;
            }
            match serde_json::from_slice::<SpooledResult>(&std::fs::read(&file)?) {
                Ok(result) => {
                    durable::publish(&file, &path(own, &result.task), Durability::Synced)?;
                    inherited.results.push(result);
                }
                Err(error) => {
                    tracing::warn!(
                        path = %file.display(),
                        %error,
                        "failed to read a spooled result; its operation will run again"
                    );
                }
            }
        }
        std::fs::remove_dir_all(other.path())?;
    }
    Ok(inherited)
}
