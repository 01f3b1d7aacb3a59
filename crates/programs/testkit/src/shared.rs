//! Fixtures that several test processes share, such as a PostgreSQL server or a cluster.
//!
//! `deploy/isolate` sets `CONCLAVE_FIXTURE_DIR` and kills all remaining processes when the test run exits. The first
//! test that needs a fixture can therefore start it and leave it running.

use std::fs::File;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

const DESCRIPTION_FILE: &str = "description";

/// The directory of one shared fixture, locked against other tests until this value is dropped.
pub struct SharedFixture {
    dir: PathBuf,
    _lock: File,
}

impl SharedFixture {
    /// Waits for the fixture's lock. Returns `None` if this test run does not share fixtures.
    ///
    /// # Panics
    /// When the directory cannot be created or locked.
    pub async fn lock(name: &str) -> Option<Self> {
        let dir = PathBuf::from(std::env::var_os("CONCLAVE_FIXTURE_DIR")?).join(name);
        let lock = lock_file(dir.with_extension("lock")).await;
        std::fs::create_dir_all(&dir).expect("failed to create the fixture directory");
        // Servers run under their own accounts.
        let mode = std::fs::Permissions::from_mode(0o755);
        std::fs::set_permissions(&dir, mode).expect("failed to set the mode of the fixture directory");
        Some(Self { dir, _lock: lock })
    }

    /// Returns the directory for the fixture's files.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the value that was passed to [`Self::publish`], or `None` if the fixture has not been started.
    #[must_use]
    pub fn description(&self) -> Option<String> {
        std::fs::read_to_string(self.dir.join(DESCRIPTION_FILE)).ok()
    }

    /// Marks the fixture as started, and records how other tests reach it.
    ///
    /// # Panics
    /// When the file cannot be written.
    pub fn publish(&self, description: &str) {
        std::fs::write(self.dir.join(DESCRIPTION_FILE), description).expect("failed to publish the fixture");
    }
}

/// Waits for an exclusive lock on a file. The lock is released when the returned file is closed.
///
/// # Panics
/// When the file cannot be created or locked.
pub async fn lock_file(path: PathBuf) -> File {
    let locking = tokio::task::spawn_blocking(move || {
        let locked = File::create(&path).and_then(|file| file.lock().map(|()| file));
        locked.unwrap_or_else(|error| panic!("failed to lock {}: {error}", path.display()))
    });
    locking.await.expect("the locking thread panicked")
}
