//! The interface to a system under test, which replicates files between three nodes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;

/// The node numbers.
pub const NODES: [u8; 3] = [1, 2, 3];
/// A generous timeout for events that either happen within seconds or never.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// The file replication port, which is the same for both subjects.
pub const FILES_PORT: u16 = 22000;

/// The method by which a file is written to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteMethod {
    /// Upload through the node's API.
    Api,
    /// Write directly to the node's disk.
    Disk,
}

impl WriteMethod {
    /// Returns the method's key in the results.
    pub fn key(self) -> &'static str {
        match self {
            Self::Api => "api",
            Self::Disk => "disk",
        }
    }
}

/// A system under test. Nodes are identified by number.
pub trait Subject {
    /// Returns the subject's name in the results.
    fn name(&self) -> &str;

    /// Returns the version of the program.
    fn version(&self) -> &str;

    /// Returns the supported write methods.
    fn write_methods(&self) -> &'static [WriteMethod];

    /// Returns a replicated directory that any user may write to.
    fn dir(&self, node: u8) -> PathBuf;

    /// Returns the directory in which a file set appears when it is written with the given method.
    fn sets_dir(&self, node: u8, method: WriteMethod) -> PathBuf;

    /// Uploads a file to the replicated directory through a node's API.
    async fn put(&self, node: u8, name: &str, source: &Path) -> Result<()>;

    /// Uploads an archive that contains one directory of files through a node's API.
    async fn put_set(&self, node: u8, archive: Vec<u8>) -> Result<()>;

    /// Notifies a node of a change on its disk, unless the node is meant to detect changes itself.
    async fn notify_change(&self, node: u8) -> Result<()>;

    /// Makes a node scan its disk immediately if it would otherwise wait. This speeds up steps that are not measured.
    async fn scan_now(&self, node: u8) -> Result<()>;

    /// Returns the bytes transferred between nodes so far, as reported by the nodes.
    async fn transferred_bytes(&self) -> Result<u64>;

    /// Returns the nodes' addresses.
    fn addresses(&self) -> Vec<String>;

    /// Stops all nodes.
    async fn stop(&mut self) -> Result<()>;
}
