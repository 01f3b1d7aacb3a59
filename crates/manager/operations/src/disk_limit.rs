//! Limits the total size of a tenant's directories on this machine.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::directories::Area;
use crate::outcome::OperationError;

/// The space that an operation of an uninstall may still add once its tenant is over the limit.
const UNINSTALL_ALLOWANCE_BYTES: u64 = 1 << 30;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A measurement is cached for this multiple of the time that it took.
const CACHE_TTL_FACTOR: u32 = 20;

/// A tenant's cached size in bytes, and the time at which it expires.
type Measurement = tokio::sync::Mutex<Option<(u64, Instant)>>;

#[derive(Debug)]
pub(crate) struct DiskLimit {
    root: PathBuf,
    /// The limit for each tenant. The default is half of the file system.
    bytes: Option<u64>,
    measurements: Mutex<HashMap<String, Arc<Measurement>>>,
}

impl DiskLimit {
    pub(crate) fn new(root: PathBuf, bytes: Option<u64>) -> Self {
        let measurements = Mutex::default();
        Self {
            root,
            bytes,
            measurements,
        }
    }

    /// Fails if the tenant is over its limit, and has more than `allowed` bytes.
    pub(crate) async fn check(&self, tenant: &str, allowed: u64) -> Result<(), OperationError> {
        match self.excess(tenant).await {
            Ok(None) => Ok(()),
            Ok(Some((size, _))) if size <= allowed => Ok(()),
            Ok(Some((size, limit))) => Err(OperationError::non_recoverable(format!(
                "the directories of tenant {tenant} take {} MB on this node, and the limit is {} MB: delete unused \
                 deployments, or raise `operations.tenant_disk`",
                size >> 20,
                limit >> 20
            ))),
            Err(error) => {
                tracing::warn!(tenant, %error, "failed to measure a tenant's directories");
                Ok(())
            }
        }
    }

    /// Resolves when the tenant is over its limit.
    pub(crate) async fn exceeded(&self, tenant: &str, is_uninstall: bool) -> OperationError {
        let mut allowed = None;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if is_uninstall && allowed.is_none() {
                // Until a measurement succeeds and finds the tenant over its limit, there is nothing to enforce.
                let excess = self.excess(tenant).await.unwrap_or_default();
                allowed = excess.map(|(size, _)| size + UNINSTALL_ALLOWANCE_BYTES);
            } else if let Err(error) = self.check(tenant, allowed.unwrap_or(0)).await {
                return error;
            }
        }
    }

    /// Returns the size and the limit if the size exceeds the limit.
    async fn excess(&self, tenant: &str) -> io::Result<Option<(u64, u64)>> {
        let disk = rustix::fs::statvfs(&self.root)?;
        let limit = self.bytes.unwrap_or(disk.f_blocks * disk.f_frsize / 2);
        if disk.f_blocks.saturating_sub(disk.f_bfree) * disk.f_frsize <= limit {
            return Ok(None);
        }
        let measurement = {
            let mut all = self.measurements.lock();
            Arc::clone(all.entry(tenant.to_owned()).or_default())
        };
        let mut measurement = measurement.lock().await;
        let started = Instant::now();
        let size = match *measurement {
            Some((size, valid_until)) if started < valid_until => size,
            _ => {
                let size = self.measure(tenant).await?;
                *measurement = Some((size, started + CHECK_INTERVAL.max(started.elapsed() * CACHE_TTL_FACTOR)));
                size
            }
        };
        Ok((size > limit).then_some((size, limit)))
    }

    async fn measure(&self, tenant: &str) -> io::Result<u64> {
        let mut du = tokio::process::Command::new("du");
        du.args(["--summarize", "--total", "--one-file-system", "--block-size=1", "--"]);
        du.args(Area::ALL.map(|area| self.root.join(area.path()).join(tenant)));
        // `du` fails if a file disappears, but it still prints the total.
        let output = du
            .stderr(std::process::Stdio::null())
            .kill_on_drop(true)
            .stdout(std::process::Stdio::piped());
        let output = output.spawn()?.wait_with_output().await?;
        let text = String::from_utf8_lossy(&output.stdout);
        let total = text
            .lines()
            .last()
            .and_then(|line| line.split('\t').next()?.parse().ok());
        total.ok_or_else(|| io::Error::other(format!("du ended with {}", output.status)))
    }
}
