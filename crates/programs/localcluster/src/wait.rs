//! Waits for the nodes to start, for as long as they make progress.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use conclave_runtime::process::StartStatus;
use serde::Deserialize;
use tokio::time::Instant;

use crate::cluster::{LocalCluster, PEER_PORT, Progress, UpError};
use crate::rest::RestError;
use crate::stall::StallDetector;

/// Time without any progress after which `conclave local up` gives up.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Bounds of the probe interval. It grows with the time waited, so that probes do not take CPU time from the starting
/// servers.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(25);
const MAX_PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a slow wait inspects the nodes' logs and files. The first inspection is reported.
const INSPECT_INTERVAL: Duration = Duration::from_secs(10);
/// The number of log lines that an error quotes.
const TAIL_LINES: usize = 12;

/// The reason why a probe found that a node is not ready yet.
#[derive(Debug, thiserror::Error)]
enum ProbeError {
    #[error("{address}: {source}")]
    Connect {
        address: SocketAddr,
        source: std::io::Error,
    },
    #[error(transparent)]
    Request(RestError),
    #[error("HTTP {0}")]
    Status(u16),
    #[error("{nodes} of {expected} nodes; {causes}")]
    Unhealthy {
        nodes: usize,
        expected: usize,
        causes: String,
    },
}

struct Silent;

impl Progress for Silent {
    fn step(&self, _: &str) {}
}

impl LocalCluster {
    /// Waits until the REST API serves and all nodes are healthy, and reports slow steps.
    ///
    /// # Errors
    /// [`UpError::Stalled`] after two minutes without progress, or [`UpError::Program`] if the manager of `node1`
    /// exits.
    pub async fn wait_ready(&self, progress: &dyn Progress) -> Result<(), UpError> {
        self.wait_for_api(progress).await?;
        self.wait_for_all_nodes(progress).await
    }

    /// Waits until the REST API of `node1` serves, which is the first step of [`Self::wait_ready`].
    ///
    /// # Errors
    /// See [`Self::wait_ready`].
    pub async fn wait_for_api(&self, progress: &dyn Progress) -> Result<(), UpError> {
        self.poll_serving(1, STALL_TIMEOUT, progress).await?;
        progress.step("the REST API is ready");
        Ok(())
    }

    /// Waits until all nodes are healthy, which is the second step of [`Self::wait_ready`].
    ///
    /// # Errors
    /// See [`Self::wait_ready`].
    pub async fn wait_for_all_nodes(&self, progress: &dyn Progress) -> Result<(), UpError> {
        self.poll_healthy(1, STALL_TIMEOUT, progress).await?;
        let mut servers = self.server_statuses(1).await.into_iter().flatten().flatten();
        match servers.find(|(_, status)| status.is_restart_loop()) {
            Some((name, _)) => progress.step(&format!("all nodes are up, but {name} is in a restart loop")),
            None => progress.step("all nodes are healthy"),
        }
        Ok(())
    }

    /// Waits until a node's REST API serves reads and writes.
    ///
    /// # Errors
    /// [`UpError::Stalled`] after `stall_timeout` without progress.
    pub async fn wait_serving(&self, number: u8, stall_timeout: Duration) -> Result<(), UpError> {
        self.poll_serving(number, stall_timeout, &Silent).await
    }

    /// Waits until node `number` reports that all nodes are healthy.
    ///
    /// # Errors
    /// [`UpError::Stalled`] after `stall_timeout` without progress.
    pub async fn wait_healthy(&self, number: u8, stall_timeout: Duration) -> Result<(), UpError> {
        self.poll_healthy(number, stall_timeout, &Silent).await
    }

    async fn poll_serving(&self, number: u8, stall_timeout: Duration, progress: &dyn Progress) -> Result<(), UpError> {
        let client = self.client(number)?;
        let probe = || async {
            match client.get("/api/v3.1/status").await {
                Ok(response) if response.status == 200 => Ok(()),
                Ok(response) => Err(ProbeError::Status(response.status)),
                Err(error) => Err(ProbeError::Request(error)),
            }
        };
        self.poll_until_ready(number, "the REST API", stall_timeout, progress, probe)
            .await
    }

    async fn poll_healthy(&self, number: u8, stall_timeout: Duration, progress: &dyn Progress) -> Result<(), UpError> {
        let client = self.client(number)?;
        let expected = usize::from(self.size());
        let probe = || async {
            let status = client.get_status("/v1/cluster/status").await;
            let status = status.map_err(ProbeError::Request)?;
            let nodes = status["nodes"].as_array().map_or(0, Vec::len);
            // A warning, such as a missing backup, does not end by waiting.
            let causes = status["causes"].as_array();
            if causes.is_some_and(|causes| causes.iter().all(|cause| cause["severity"] == "warning"))
                && nodes == expected
            {
                return Ok(());
            }
            Err(ProbeError::Unhealthy {
                nodes,
                expected,
                causes: format_causes(&status),
            })
        };
        self.poll_until_ready(number, "all nodes to be healthy", stall_timeout, progress, probe)
            .await
    }

    /// Waits until a node accepts connections from its peers and from the command line.
    #[expect(clippy::disallowed_methods, reason = "the connection stays on this machine")]
    pub(crate) async fn wait_listening(&self, number: u8) -> Result<(), UpError> {
        let address = SocketAddr::new(self.layout().node(number).address, PEER_PORT);
        let probe = || async move {
            let connected = tokio::net::TcpStream::connect(address).await;
            connected
                .map(drop)
                .map_err(|source| ProbeError::Connect { address, source })
        };
        let step = format!("node{number} to listen for its peers");
        self.poll_until_ready(number, &step, STALL_TIMEOUT, &Silent, probe)
            .await
    }

    async fn poll_until_ready<F, Fut>(
        &self,
        number: u8,
        step: &str,
        stall_timeout: Duration,
        progress: &dyn Progress,
        probe: F,
    ) -> Result<(), UpError>
    where
        F: Fn() -> Fut,
        Fut: Future<Output = Result<(), ProbeError>>,
    {
        let started = Instant::now();
        let log = self.layout().node(number).log_file();
        let mut detector = StallDetector::default();
        let mut next_inspection = INSPECT_INTERVAL;
        loop {
            let state = match probe().await {
                Ok(()) => return Ok(()),
                Err(error) => error.to_string(),
            };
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
            detector.record_message(&state, now);
            if now >= next_inspection {
                self.inspect_nodes(&mut detector, now);
                let nodes = self.server_statuses(number).await.unwrap_or_default();
                for servers in &nodes {
                    detector.record_servers(servers, now);
                }
                if next_inspection == INSPECT_INTERVAL {
                    progress.step(&waiting_message(step, &nodes));
                }
                next_inspection = now + INSPECT_INTERVAL;
            }
            if detector.stalled_for(now) >= stall_timeout {
                let step = format!("{step} ({state})");
                return Err(UpError::Stalled {
                    step,
                    timeout: stall_timeout,
                    log,
                });
            }
            tokio::time::sleep((now / 10).clamp(MIN_PROBE_INTERVAL, MAX_PROBE_INTERVAL)).await;
        }
    }

    /// Returns the status of each reachable node's servers, or `None` if node `number` does not respond yet.
    async fn server_statuses(&self, number: u8) -> Option<Vec<BTreeMap<String, StartStatus>>> {
        let client = self.client(number).ok()?;
        let response = tokio::time::timeout(INSPECT_INTERVAL, client.get_status("/v1/cluster/status")).await;
        let status = response.ok()?.ok()?;
        let nodes = status["nodes"].as_array()?.iter();
        let details = nodes.filter_map(|node| node.pointer("/report/parts/servers/details"));
        Some(
            details
                .filter_map(|servers| BTreeMap::deserialize(servers).ok())
                .collect(),
        )
    }

    fn inspect_nodes(&self, detector: &mut StallDetector, now: Duration) {
        let mut files = 0;
        for node in (1..=self.size()).map(|number| self.layout().node(number)) {
            files += count_files(&node.data_dir());
            tail(&node.log_file())
                .lines()
                .for_each(|line| detector.record_message(line, now));
        }
        detector.record_file_count(files, now);
    }
}

/// Names the servers that are starting, or else the step. Their errors are expected until then, so only the error of a
/// stalled wait quotes them.
fn waiting_message(step: &str, nodes: &[BTreeMap<String, StartStatus>]) -> String {
    let starting = nodes.iter().flatten().filter(|(_, server)| server.starting);
    let names: BTreeSet<&str> = starting.map(|(name, _)| name.as_str()).collect();
    if names.is_empty() {
        return format!("waiting for {step}");
    }
    format!("waiting for {} to start", Vec::from_iter(names).join(" and "))
}

/// Counts the entries in a directory recursively. Entries that disappear or cannot be read are skipped.
fn count_files(dir: &Path) -> usize {
    let count_entry = |entry: std::fs::DirEntry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => 1 + count_files(&entry.path()),
        _ => 1,
    };
    std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(count_entry)
        .sum()
}

/// Returns the last lines of a log.
fn tail(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
}

fn format_causes(status: &serde_json::Value) -> String {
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

#[cfg(test)]
mod tests {
    use super::*;

    fn node(is_broker_starting: bool) -> BTreeMap<String, StartStatus> {
        let server = |starting| StartStatus {
            starting,
            failures: 0,
            last_failure: None,
        };
        BTreeMap::from([
            ("postgres".into(), server(false)),
            ("rabbitmq".into(), server(is_broker_starting)),
        ])
    }

    #[test]
    fn a_slow_start_names_each_starting_server_once() {
        let message = |nodes: &[_]| waiting_message("all nodes", nodes);
        assert_eq!(
            message(&[node(true), node(false), node(true)]),
            "waiting for rabbitmq to start"
        );
        assert_eq!(message(&[node(false)]), "waiting for all nodes");
    }
}
