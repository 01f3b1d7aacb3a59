//! Limits the total size and the inodes of a tenant's directories on this machine.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::directories::{Area, TEMPORARY_DIR};
use crate::outcome::OperationError;

/// The space that an operation of an uninstall may still add once its tenant is over the limit.
const UNINSTALL_ALLOWANCE_BYTES: u64 = 1 << 30;
const UNINSTALL_ALLOWANCE_INODES: u64 = 10_000;
const UNINSTALL_ADVICE: &str = "The operations of `uninstall` still run, and can delete the tenant's files in /tmp";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A measurement is cached for this multiple of the time that it took.
const CACHE_TTL_FACTOR: u32 = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Resource {
    Bytes,
    Inodes,
}

/// A tenant's cached use of a resource, and the time at which it expires.
type Measurement = tokio::sync::Mutex<Option<(u64, Instant)>>;

#[derive(Debug)]
pub(crate) struct DiskLimit {
    root: PathBuf,
    /// The limit for each tenant. The default is half of the file system.
    bytes: Option<u64>,
    measurements: Mutex<HashMap<(String, Resource), Arc<Measurement>>>,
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

    /// Fails if the tenant is over a limit.
    pub(crate) async fn check(&self, tenant: &str) -> Result<(), OperationError> {
        self.check_resource(tenant, Resource::Bytes, 0).await?;
        self.check_resource(tenant, Resource::Inodes, 0).await
    }

    /// Fails if the tenant is over its limit, and uses more than `allowed`.
    async fn check_resource(&self, tenant: &str, resource: Resource, allowed: u64) -> Result<(), OperationError> {
        match self.excess(tenant, resource).await {
            Ok(None) => Ok(()),
            Ok(Some((size, _))) if size <= allowed => Ok(()),
            Ok(Some((count, limit))) if resource == Resource::Inodes => Err(OperationError::non_recoverable(format!(
                "the directories of tenant {tenant} take {count} inodes on this node, and the limit is {limit}: delete \
                 unused deployments or the temporary files in {}. {UNINSTALL_ADVICE}",
                self.temporary_dir(tenant).display()
            ))),
            Ok(Some((size, limit))) => Err(OperationError::non_recoverable(format!(
                "the directories of tenant {tenant} take {} MB on this node, and the limit is {} MB: delete unused \
                 deployments or the temporary files in {}, or raise `operations.tenant_disk`. {UNINSTALL_ADVICE}",
                size >> 20,
                limit >> 20,
                self.temporary_dir(tenant).display()
            ))),
            Err(error) => {
                tracing::warn!(tenant, %error, "failed to measure a tenant's directories");
                Ok(())
            }
        }
    }

    /// Resolves when the tenant is over its limit.
    pub(crate) async fn exceeded(&self, tenant: &str, is_uninstall: bool) -> OperationError {
        tokio::select! {
            error = self.resource_exceeded(tenant, Resource::Bytes, is_uninstall) => error,
            error = self.resource_exceeded(tenant, Resource::Inodes, is_uninstall) => error,
        }
    }

    async fn resource_exceeded(&self, tenant: &str, resource: Resource, is_uninstall: bool) -> OperationError {
        let allowance = match resource {
            Resource::Bytes => UNINSTALL_ALLOWANCE_BYTES,
            Resource::Inodes => UNINSTALL_ALLOWANCE_INODES,
        };
        let mut allowed = None;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if is_uninstall && allowed.is_none() {
                // Until a measurement succeeds and finds the tenant over its limit, there is nothing to enforce.
                let excess = self.excess(tenant, resource).await.unwrap_or_default();
                allowed = excess.map(|(size, _)| size + allowance);
            } else if let Err(error) = self.check_resource(tenant, resource, allowed.unwrap_or(0)).await {
                return error;
            }
        }
    }

    /// Returns the size and the limit if the size exceeds the limit.
    async fn excess(&self, tenant: &str, resource: Resource) -> io::Result<Option<(u64, u64)>> {
        let disk = rustix::fs::statvfs(&self.root)?;
        let limit = match resource {
            Resource::Bytes => self.bytes.unwrap_or(disk.f_blocks * disk.f_frsize / 2),
            Resource::Inodes => disk.f_files / 2,
        };
        let used_by_all = match resource {
            Resource::Bytes => disk.f_blocks.saturating_sub(disk.f_bfree) * disk.f_frsize,
            Resource::Inodes => disk.f_files.saturating_sub(disk.f_ffree),
        };
        if used_by_all <= limit {
            return Ok(None);
        }
        let measurement = {
            let mut all = self.measurements.lock();
            Arc::clone(all.entry((tenant.to_owned(), resource)).or_default())
        };
        let mut measurement = measurement.lock().await;
        let started = Instant::now();
        let size = match *measurement {
            Some((size, valid_until)) if started < valid_until => size,
            _ => {
                let size = self.measure(tenant, resource).await?;
                *measurement = Some((size, started + CHECK_INTERVAL.max(started.elapsed() * CACHE_TTL_FACTOR)));
                size
            }
        };
        Ok((size > limit).then_some((size, limit)))
    }

    fn temporary_dir(&self, tenant: &str) -> PathBuf {
        self.root.join(TEMPORARY_DIR).join(tenant)
    }

    async fn measure(&self, tenant: &str, resource: Resource) -> io::Result<u64> {
        let unit = match resource {
            Resource::Bytes => "--block-size=1",
            Resource::Inodes => "--inodes",
        };
        let mut du = tokio::process::Command::new("du");
        du.args(["--summarize", "--total", "--one-file-system", unit, "--"]);
        du.args(Area::ALL.map(|area| self.root.join(area.path()).join(tenant)));
        du.arg(self.temporary_dir(tenant));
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
