//! Waits until replicated files become visible.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// Poll interval. It is precise enough because replication takes at least several milliseconds.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A file that is expected to appear.
pub struct ExpectedFile {
    pub path: PathBuf,
    pub content: ExpectedContent,
}

/// The condition that a file's content must meet.
pub enum ExpectedContent {
    /// The file has exactly these bytes.
    Bytes(Vec<u8>),
    /// The file has this length. Its content is verified later, because reading it now would slow down the system under
    /// test.
    Length(u64),
}

impl ExpectedFile {
    fn is_visible(&self) -> bool {
        match &self.content {
            ExpectedContent::Bytes(bytes) => std::fs::read(&self.path).is_ok_and(|found| found == *bytes),
            ExpectedContent::Length(length) => {
                std::fs::metadata(&self.path).is_ok_and(|metadata| metadata.len() == *length)
            }
        }
    }
}

/// Blocks until all files have been seen, and returns the time since `since`. Every file is checked at least once.
pub fn wait_until_visible(mut expected: Vec<ExpectedFile>, since: Instant, timeout: Duration) -> Result<Duration> {
    loop {
        // The list is checked from the end so that removing an entry does not move the others.
        while expected.last().is_some_and(ExpectedFile::is_visible) {
            expected.pop();
        }
        let Some(next) = expected.last() else {
            return Ok(since.elapsed());
        };
        if since.elapsed() > timeout {
            bail!(
                "timed out waiting for {} and {} more files",
                next.path.display(),
                expected.len() - 1
            );
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
