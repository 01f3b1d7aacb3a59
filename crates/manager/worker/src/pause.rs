//! Pauses a deployment's processes in all workers of this node, so that its directories can be read at one instant.

use std::io;
use std::path::Path;
use std::time::Duration;

use conclave_runtime::block_on;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::client::{PING_INTERVAL, open};
use crate::directory::WorkerDirectory;
use crate::protocol::{Connection, FromManager, FromWorker, OpenRequest, invalid};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `work` while the processes of a deployment are suspended. They also resume if this process dies or hangs.
///
/// This function blocks, and needs a Tokio runtime.
///
/// # Errors
/// Fails if a worker does not respond, or has resumed the processes before `work` ended.
pub fn while_paused<T>(data_dir: &Path, deployment_number: i64, work: impl FnOnce() -> T) -> io::Result<T> {
    let runtime = Handle::current();
    let pausing = async { tokio::time::timeout(RESPONSE_TIMEOUT, pause(data_dir, deployment_number)).await? };
    let connections = block_on(&runtime, pausing)??;
    let (working, finished) = oneshot::channel::<()>();
    std::thread::scope(|scope| {
        let pinging = scope.spawn(|| block_on(&runtime, keep_paused(connections, finished))?);
        let result = work();
        drop(working);
        pinging
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok(result)
    })
}

async fn pause(data_dir: &Path, deployment_number: i64) -> io::Result<Vec<Connection>> {
    let mut connections = Vec::new();
    for directory in WorkerDirectory::list(data_dir)? {
        let mut connection = match open(&directory, &OpenRequest::Pause(deployment_number)).await {
            Err(error) if matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound) => {
                continue;
            }
            opened => opened?,
        };
        let (FromWorker::Paused, _) = connection.reader.receive().await? else {
            return Err(invalid("the management worker sent an unexpected response"));
        };
        connections.push(connection);
    }
    Ok(connections)
}

/// Pings the workers. The response to the last ping proves that the pause has lasted until the work ended.
async fn keep_paused(mut connections: Vec<Connection>, mut finished: oneshot::Receiver<()>) -> io::Result<()> {
    loop {
        let is_finished = tokio::time::timeout(PING_INTERVAL, &mut finished).await.is_ok();
        for connection in &mut connections {
            connection.writer.send(&FromManager::Ping(0)).await?;
            tokio::time::timeout(RESPONSE_TIMEOUT, connection.reader.receive::<FromWorker>()).await??;
        }
        if is_finished {
            return Ok(());
        }
    }
}
