//! The interface to a system under test, which keeps three PostgreSQL servers highly available.

use std::time::{Duration, SystemTime};

use anyhow::Result;
use tokio_postgres::Config;

/// The node numbers.
pub const NODES: [u8; 3] = [1, 2, 3];
/// A generous timeout for events that either happen within seconds or never.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// The method by which a node rejoined as a standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum RecoveryMethod {
    /// The node streamed the missing WAL.
    Plain,
    /// The node undid its diverged WAL with `pg_rewind`.
    Rewind,
    /// The node was re-cloned from the primary.
    Copy,
}

/// A system under test. Nodes are identified by number, and each runs on its own host.
pub trait Subject {
    /// Returns the subject's name in the results.
    fn name(&self) -> &str;

    /// Returns the settings with which a client on the given node reaches the current primary.
    fn primary_config(&self, node: u8) -> Config;

    /// Returns the settings for connecting directly to a node's server, whether it is the primary or a standby.
    fn direct_config(&self, node: u8) -> Config;

    /// Waits until there are one primary and two streaming standbys, and no node reports a problem.
    async fn wait_healthy(&self) -> Result<()>;

    /// Kills all processes on a node.
    async fn kill_node(&mut self, node: u8) -> Result<()>;

    /// Kills only a node's PostgreSQL.
    fn kill_postgres(&self, node: u8) -> Result<()>;

    /// Restarts the processes that [`Self::kill_node`] killed.
    async fn start_node(&mut self, node: u8) -> Result<()>;

    /// Performs a planned switchover to another node.
    async fn switch_over(&self, from: u8, to: u8) -> Result<()>;

    /// Returns the current length of a node's log, in bytes.
    fn log_offset(&self, node: u8) -> u64;

    /// Determines how a node rejoined, from its log after the byte offset `offset`.
    fn recovery_method(&self, node: u8, offset: u64) -> RecoveryMethod;

    /// Returns when a new primary began to archive its WAL, or `None` for a subject without backups.
    async fn archiving_started_at(&self, _primary: u8) -> Result<Option<SystemTime>> {
        Ok(None)
    }

    /// Stops all nodes.
    async fn stop(&mut self) -> Result<()>;
}

/// Returns the length of a log file in bytes, or 0 if it cannot be read.
pub fn log_length(log: &std::path::Path) -> u64 {
    std::fs::metadata(log).map_or(0, |metadata| metadata.len())
}

/// Returns the contents of a log file from the given byte offset.
pub fn read_log_from(log: &std::path::Path, offset: u64) -> String {
    let text = std::fs::read(log).unwrap_or_default();
    let from = usize::try_from(offset).unwrap_or(usize::MAX).min(text.len());
    String::from_utf8_lossy(&text[from..]).into_owned()
}
