//! This node's part of log bundles: the ends of its logs.

use std::io::{Cursor, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use conclave_runtime::{Shutdown, compute};
use conclave_store::Store;
use nix::fcntl::OFlag;
use zip::write::{SimpleFileOptions, ZipWriter};

const LOOK_EVERY: Duration = Duration::from_secs(3);
/// Of each log.
const BYTES_MAX: u64 = 16 << 20;
/// Below `data_dir`.
const OF_SERVERS: [&str; 3] = [
    "postgres/postgres.log",
    "rabbitmq/output.log",
    "rabbitmq/log/rabbitmq.log",
];

pub(crate) async fn contribute(store: Store, node: String, data_dir: PathBuf, shutdown: Shutdown) {
    while shutdown.sleep(LOOK_EVERY).await {
        if let Some(Err(error)) = shutdown.run_until(look(&store, &node, &data_dir)).await {
            tracing::debug!(%error, "failed to contribute to a log bundle; retrying");
        }
    }
}

async fn look(store: &Store, node: &str, data_dir: &Path) -> Result<()> {
    for (execution, is_lacking) in store.log_bundles_open(node).await? {
        if is_lacking {
            let (name, data_dir) = (node.to_owned(), data_dir.to_owned());
            let archive = compute(move || pack(&name, &data_dir)).await??;
            store.log_bundle_part_put(execution, node, &archive).await?;
        }
        store.log_bundle_settle(execution).await?;
    }
    Ok(())
}

fn pack(node: &str, data_dir: &Path) -> Result<Vec<u8>> {
    let mut zip = ZipWriter::new(Cursor::new(Vec::new()));
    // The servers' accounts write these folders: a link of theirs is not followed.
    let of_servers = OF_SERVERS
        .into_iter()
        .map(|name| (name, tail(&data_dir.join(name), OFlag::O_NOFOLLOW)));
    for (name, log) in of_servers.chain([("manager.log", own())]) {
        zip.start_file(format!("{node}/{name}"), SimpleFileOptions::default())?;
        zip.write_all(&log.unwrap_or_else(|error| format!("This log could not be read: {error}\n").into()))?;
    }
    Ok(zip.finish()?.into_inner())
}

/// From where standard error goes, so that it has what the manager said before its last start too.
fn own() -> std::io::Result<Vec<u8>> {
    let written = Path::new("/proc/self/fd/2");
    if written.is_file() {
        return tail(written, OFlag::empty());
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
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(BYTES_MAX)))?;
    let mut text = Vec::new();
    file.take(BYTES_MAX).read_to_end(&mut text)?;
    Ok(text)
}
