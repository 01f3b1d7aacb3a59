//! Downloads the files that a blueprint imports by URL, and stores them among its own files
//! (docs/applications/blueprints.md#imports-by-url).

use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use conclave_net::{DownloadError, DownloadLimits, download};
use parking_lot::{Mutex, MutexGuard};
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use crate::{Error, Result, Services};

/// The directory of the copies, below the blueprint's root.
const DIRECTORY: &str = ".url-imports";
const MAX_FILES: usize = 50;
const MAX_FILE_BYTES: u64 = 4 << 20;
/// Timeout for all downloads of one blueprint.
const TIMEOUT: Duration = Duration::from_secs(60);

/// An error from downloading a file that a blueprint imports.
#[derive(Debug, thiserror::Error)]
enum ImportError {
    #[error("a blueprint may import at most {MAX_FILES} files by URL")]
    TooManyFiles,
    #[error("the imports by URL took more than {} s", TIMEOUT.as_secs())]
    Timeout,
    #[error(transparent)]
    Download(#[from] DownloadError),
}

pub(crate) fn is_http_url(location: &str) -> bool {
    location.starts_with("http://") || location.starts_with("https://")
}

/// Returns the path of a URL's copy, relative to the blueprint's root.
pub(crate) fn copy_path(url: &str) -> String {
    format!("{DIRECTORY}/{}.yaml", hex::encode(Sha256::digest(url)))
}

/// The imports of one blueprint that have no copy. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct MissingUrls(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    wanted: BTreeSet<String>,
    /// The reason for each failed download.
    failed: HashMap<String, String>,
    attempts: usize,
    deadline: Option<Instant>,
}

impl MissingUrls {
    /// Notes that the parser needs a URL, and returns the reason why there is no copy.
    pub(crate) fn add(&self, url: &str) -> String {
        let mut state = self.lock();
        if let Some(reason) = state.failed.get(url) {
            return reason.clone();
        }
        state.wanted.insert(url.to_owned());
        "it was not downloaded when the blueprint was uploaded".to_owned()
    }

    /// Counts a download, and returns the time that is left for it.
    fn begin_download(&self) -> Result<Duration, ImportError> {
        let mut state = self.lock();
        state.attempts += 1;
        if state.attempts > MAX_FILES {
            return Err(ImportError::TooManyFiles);
        }
        let deadline = *state.deadline.get_or_insert_with(|| Instant::now() + TIMEOUT);
        let remaining = deadline.checked_duration_since(Instant::now());
        remaining.ok_or(ImportError::Timeout)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl Services {
    /// Downloads the missing imports into a blueprint's root. Returns whether the blueprint should be parsed again,
    /// which also reports the downloads that failed at their place in the blueprint.
    pub(crate) async fn download_imports(&self, missing: &MissingUrls, root: &Path) -> Result<bool> {
        let wanted = std::mem::take(&mut missing.lock().wanted);
        for url in &wanted {
            match self.download_import(missing, url).await {
                Ok(content) => store_copy(root, url, content).await?,
                Err(error) => drop(missing.lock().failed.insert(url.clone(), error.to_string())),
            }
        }
        Ok(!wanted.is_empty())
    }

    async fn download_import(&self, missing: &MissingUrls, url: &str) -> Result<Vec<u8>, ImportError> {
        let limits = DownloadLimits {
            max_bytes: MAX_FILE_BYTES,
            timeout: missing.begin_download()?,
        };
        let mut content = Vec::new();
        download(url, None, limits, self.egress_filter().await, &mut content).await?;
        Ok(content)
    }
}

/// Writes a copy without following any link of the archive.
async fn store_copy(root: &Path, url: &str, content: Vec<u8>) -> Result<()> {
    let directory = root.join(DIRECTORY);
    let path = root.join(copy_path(url));
    if directory.is_symlink() || directory.is_file() || path.symlink_metadata().is_ok() {
        return Err(Error::bad_request(format!(
            "the name {DIRECTORY} is reserved for files that are imported by URL: remove it from the archive"
        )));
    }
    tokio::fs::create_dir_all(directory).await?;
    Ok(tokio::fs::write(path, content).await?)
}
