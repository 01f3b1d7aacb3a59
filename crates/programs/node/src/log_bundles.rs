//! Adds the tails of this node's log files to log bundles.

use std::io::{Cursor, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use conclave_config::NodeConfig;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, compute};
use conclave_store::{Store, WorkKind};
use nix::fcntl::OFlag;
use zip::write::{SimpleFileOptions, ZipWriter};

const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum number of bytes taken from the end of each log.
const MAX_LOG_BYTES: u64 = 16 << 20;
/// Log files of PostgreSQL and RabbitMQ, relative to `data_dir`.
const SERVER_LOGS: [&str; 3] = [
    "postgres/postgres.log",
    "rabbitmq/output.log",
    "rabbitmq/log/rabbitmq.log",
];

pub(crate) fn start(config: &NodeConfig, store: Store, tasks: &Tasks) {
    let contributor = Contributor {
        store,
        node: config.node.name.clone(),
        data_dir: config.data_dir.clone(),
    };
    let job = Job::new("log bundles")
        .first_delay(POLL_INTERVAL)
        .every(POLL_INTERVAL)
        .quiet();
    tasks.spawn_job(job, contributor);
}

struct Contributor {
    store: Store,
    node: String,
    data_dir: PathBuf,
}

impl Work for Contributor {
    async fn round(&mut self) -> RoundResult {
        if !self.store.may_have_work(WorkKind::LogBundles).await {
            return Ok(Round::Done);
        }
        for (execution, is_part_missing) in self.store.log_bundles_in_progress(&self.node).await? {
            if is_part_missing {
                let name = self.node.clone();
                let data_dir = self.data_dir.clone();
                let archive = compute(move || pack(&name, &data_dir)).await??;
                self.store.log_bundle_part_put(execution, &self.node, &archive).await?;
            }
            self.store.log_bundle_try_finish(execution).await?;
        }
        Ok(Round::Done)
    }
}

fn pack(node: &str, data_dir: &Path) -> Result<Vec<u8>> {
    pack_logs(node, data_dir, Some("self".into()), Vec::new())
}

/// Returns a zip archive with a node's logs and the `extra` files. It needs no running manager.
///
/// # Errors
/// Fails if this account may not read the data directory.
pub fn support_bundle(node: &str, data_dir: &Path, extra: Vec<(&'static str, Vec<u8>)>) -> Result<Vec<u8>> {
    let manager = crate::running_manager(data_dir)?.map(|(pid, _)| pid.to_string());
    pack_logs(node, data_dir, manager, extra)
}

fn pack_logs(
    node: &str,
    data_dir: &Path,
    manager: Option<String>,
    extra: Vec<(&'static str, Vec<u8>)>,
) -> Result<Vec<u8>> {
    let mut zip = ZipWriter::new(Cursor::new(Vec::new()));
    // The servers' accounts can write to these directories, so symlinks are not followed.
    let server_logs = SERVER_LOGS
        .into_iter()
        .map(|name| (name, tail(&data_dir.join(name), OFlag::O_NOFOLLOW)));
    let extra = extra.into_iter().map(|(name, content)| (name, Ok(content)));
    for (name, log) in server_logs.chain([("manager.log", manager_log(manager))]).chain(extra) {
        zip.start_file(format!("{node}/{name}"), SimpleFileOptions::default())?;
        zip.write_all(&log.unwrap_or_else(|error| format!("This log could not be read: {error}\n").into()))?;
    }
    Ok(zip.finish()?.into_inner())
}

/// Reads the manager log from the destination of its standard error, so that it includes output from before the last
/// restart. `process` is the manager's entry in `/proc`.
fn manager_log(process: Option<String>) -> std::io::Result<Vec<u8>> {
    let stderr_path = process.map(|process| PathBuf::from(format!("/proc/{process}/fd/2")));
    if let Some(file) = stderr_path.filter(|path| path.is_file()) {
        return tail(&file, OFlag::empty());
    }
    let journal = Command::new("timeout")
        .args(["10", "journalctl", "--unit=conclave", "--lines=50000", "--output=cat"])
        .output()?;
    Ok([journal.stdout, journal.stderr].concat())
}

fn tail(path: &Path, flags: OFlag) -> std::io::Result<Vec<u8>> {
    let mut file = std::fs::File::options()
        .read(true)
        .custom_flags((flags | OFlag::O_NONBLOCK).bits())
        .open(path)?;
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(MAX_LOG_BYTES)))?;
    let mut text = Vec::new();
    file.take(MAX_LOG_BYTES).read_to_end(&mut text)?;
    Ok(text)
}
