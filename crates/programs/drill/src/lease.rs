//! The lease without which no fault lasts. It is the only way in which a fault ends.
//!
//! The runner keeps changing a file in its node's data directory. The affected node reads that file, directly or
//! through the runner's manager. The fault ends when the file is removed, or has not changed for a few seconds.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use conclave_runtime::FailureTimeout;
use conclave_runtime::durable::{self, Durability, FileOptions};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use uuid::Uuid;

use crate::client::Client;

/// A fault ends this long after the last renewal of its lease.
pub(crate) const LEASE_TTL: FailureTimeout = FailureTimeout::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const FILE: &str = "drill.lease";

/// The content of the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Renewal {
    lease: Uuid,
    count: u64,
}

impl Renewal {
    /// Returns the latest renewal on this machine, unless there is no lease.
    pub(crate) fn read(data_dir: &Path) -> io::Result<Option<Self>> {
        match std::fs::read(data_dir.join(FILE)) {
            Ok(content) => Ok(Some(serde_json::from_slice(&content)?)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// The runner's side of a lease. Dropping it ends the fault.
pub(crate) struct LeaseFile {
    path: PathBuf,
    renewal: Renewal,
}

impl LeaseFile {
    pub(crate) fn create(data_dir: &Path) -> Result<Self> {
        let mut file = Self {
            path: data_dir.join(FILE),
            renewal: Renewal {
                lease: Uuid::now_v7(),
                count: 0,
            },
        };
        file.renew()?;
        Ok(file)
    }

    pub(crate) fn id(&self) -> Uuid {
        self.renewal.lease
    }

    pub(crate) fn renew(&mut self) -> Result<()> {
        self.renewal.count += 1;
        let content = serde_json::to_vec(&self.renewal)?;
        // The runner's account may not be the manager's.
        let options = FileOptions::new(0o644, Durability::Unsynced);
        let written = durable::write_with(&self.path, &content, options);
        written.with_context(|| format!("failed to write {FILE} in the data directory"))
    }
}

impl Drop for LeaseFile {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.path) {
            tracing::warn!(%error, "failed to remove the drill's lease; it expires instead");
        }
    }
}

/// The affected node's side of a lease.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Lease {
    /// The ID in the runner's file.
    pub(crate) id: Uuid,
    /// The internal `host:port` of the runner's node, unless that is the affected one.
    pub(crate) runner: Option<String>,
    pub(crate) max_duration: Duration,
}

impl std::str::FromStr for Lease {
    type Err = serde_json::Error;

    fn from_str(json: &str) -> Result<Self, Self::Err> {
        serde_json::from_str(json)
    }
}

impl Lease {
    /// Returns when the fault must end.
    pub(crate) async fn wait_for_end(&self, data_dir: &Path, client: &Client) {
        tokio::select! {
            () = tokio::time::sleep(self.max_duration) => {}
            () = self.wait_for_expiry(data_dir, client) => {}
        }
    }

    async fn wait_for_expiry(&self, data_dir: &Path, client: &Client) {
        let mut last = None;
        let mut deadline = Instant::now() + LEASE_TTL.get();
        while let Ok(response) = tokio::time::timeout_at(deadline, self.read_later(data_dir, client)).await {
            match response {
                Ok(renewal) if renewal.map(|renewal| renewal.lease) != Some(self.id) => return,
                Ok(renewal) if renewal != last => {
                    last = renewal;
                    deadline = Instant::now() + LEASE_TTL.get();
                }
                Ok(_unchanged) => {}
                Err(error) => tracing::debug!("failed to read the drill's lease; retrying: {error:#}"),
            }
        }
    }

    async fn read_later(&self, data_dir: &Path, client: &Client) -> Result<Option<Renewal>> {
        tokio::time::sleep(POLL_INTERVAL).await;
        match &self.runner {
            Some(address) => client.lease(address).await,
            None => Ok(Renewal::read(data_dir)?),
        }
    }
}
