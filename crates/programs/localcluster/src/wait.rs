//! Waits for the nodes to start, for as long as they make progress.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use tokio::time::Instant;

use crate::cluster::{LocalCluster, PEER_PORT, Progress, UpError};
use crate::stall::StallDetector;

/// How long `conclave local up` waits without any progress.
pub(crate) const STALL_LIMIT: Duration = Duration::from_secs(120);
/// Probes become less frequent as a wait goes on, so that they do not take the CPU from the starting servers.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(25);
const MAX_PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// How often a slow wait inspects the nodes' logs and files, and reports its state.
const INSPECT_INTERVAL: Duration = Duration::from_secs(10);
/// The number of log lines that an error quotes.
const TAIL_LINES: usize = 12;

struct Silent;

impl Progress for Silent {
    fn step(&self, _: &str) {}
}

impl LocalCluster {
    /// Waits until the REST API serves and all nodes are healthy, and reports the state of slow steps.
    ///
    /// # Errors
    /// [`UpError::Stalled`] after two minutes without progress, or [`UpError::Program`] if the manager of `node1` exits.
    pub async fn wait_ready(&self, progress: &dyn Progress) -> Result<(), UpError> {
        self.serving(1, STALL_LIMIT, progress).await?;
        progress.step("the REST API is ready");
        self.healthy(1, STALL_LIMIT, progress).await?;
        progress.step("all nodes are healthy");
        Ok(())
    }

    /// Waits until a node's REST API reads and writes.
    ///
    /// # Errors
    /// [`UpError::Stalled`] after `limit` without progress.
    pub async fn wait_serving(&self, number: u8, limit: Duration) -> Result<(), UpError> {
        self.serving(number, limit, &Silent).await
    }

    /// Waits until node `number` reports that all nodes are healthy.
    ///
    /// # Errors
    /// [`UpError::Stalled`] after `limit` without progress.
    pub async fn wait_healthy(&self, number: u8, limit: Duration) -> Result<(), UpError> {
        self.healthy(number, limit, &Silent).await
    }

    async fn serving(&self, number: u8, limit: Duration, progress: &dyn Progress) -> Result<(), UpError> {
        let client = self.client(number)?;
        let probe = || async {
            match client.get("/api/v3.1/status").await {
                Ok(response) if response.status == 200 => Ok(()),
                Ok(response) => Err(format!("HTTP {}", response.status)),
                Err(error) => Err(error.to_string()),
            }
        };
        self.wait(number, "the REST API", limit, progress, probe).await
    }

    async fn healthy(&self, number: u8, limit: Duration, progress: &dyn Progress) -> Result<(), UpError> {
        let client = self.client(number)?;
        let wanted = usize::from(self.size());
        let probe = || async {
            let status = client.get_status("/v1/cluster/status").await;
            let status = status.map_err(|error| error.to_string())?;
            let nodes = status["nodes"].as_array().map_or(0, Vec::len);
            if status["status"] == "healthy" && nodes == wanted {
                return Ok(());
            }
            Err(format!("{nodes} of {wanted} nodes; {}", causes(&status)))
        };
        self.wait(number, "all nodes to be healthy", limit, progress, probe)
            .await
    }

    /// Waits until a node accepts connections from its peers and from the command line.
    pub(crate) async fn wait_listening(&self, number: u8) -> Result<(), UpError> {
        let address = SocketAddr::new(self.layout().node(number).address, PEER_PORT);
        let probe = || async move {
            let connected = tokio::net::TcpStream::connect(address).await;
            connected.map(drop).map_err(|error| format!("{address}: {error}"))
        };
        let what = format!("node{number} to listen for its peers");
        self.wait(number, &what, STALL_LIMIT, &Silent, probe).await
    }

    async fn wait<F, Fut>(
        &self,
        number: u8,
        what: &str,
        limit: Duration,
        progress: &dyn Progress,
        probe: F,
    ) -> Result<(), UpError>
    where
        F: Fn() -> Fut,
        Fut: Future<Output = Result<(), String>>,
    {
        let (started, log) = (Instant::now(), self.layout().node(number).log_file());
        let mut detector = StallDetector::default();
        let mut next_inspection = INSPECT_INTERVAL;
        loop {
            let Err(state) = probe().await else { return Ok(()) };
            if self.manager(number).is_none() {
                let output = format!(
                    "the manager of node{number} exited; {} ends with\n{}",
                    log.display(),
                    tail(&log)
                );
                let command = "manager".into();
                return Err(UpError::Program { command, output });
            }
            let now = started.elapsed();
            detector.message(&state, now);
            if now >= next_inspection {
                next_inspection = now + INSPECT_INTERVAL;
                progress.step(&format!("still waiting for {what} ({state})"));
                self.inspect_nodes(&mut detector, now);
            }
            if detector.stalled_for(now) >= limit {
                let what = format!("{what} ({state})");
                return Err(UpError::Stalled { what, limit, log });
            }
            tokio::time::sleep((now / 20).clamp(MIN_PROBE_INTERVAL, MAX_PROBE_INTERVAL)).await;
        }
    }

    fn inspect_nodes(&self, detector: &mut StallDetector, now: Duration) {
        let mut files = 0;
        for node in (1..=self.size()).map(|number| self.layout().node(number)) {
            files += count_files(&node.data_dir());
            tail(&node.log_file())
                .lines()
                .for_each(|line| detector.message(line, now));
        }
        detector.files(files, now);
    }
}

/// Counts the entries below a directory. Entries that disappear or cannot be read are left out.
fn count_files(dir: &Path) -> usize {
    let below = |entry: std::fs::DirEntry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => 1 + count_files(&entry.path()),
        _ => 1,
    };
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(below).sum()
}

/// Returns the last lines of a log.
fn tail(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
}

fn causes(status: &serde_json::Value) -> String {
    let list = status["causes"].as_array().map(Vec::as_slice).unwrap_or_default();
    let text = |cause: &serde_json::Value| {
        format!(
            "{}: {}",
            cause["what"].as_str().unwrap_or("?"),
            cause["why"].as_str().unwrap_or("?")
        )
    };
    if list.is_empty() {
        "no cause given".into()
    } else {
        list.iter().map(text).collect::<Vec<_>>().join("; ")
    }
}
