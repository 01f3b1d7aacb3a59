//! Reads an uploaded plugin in its own process, because its archives, JSON and YAML are untrusted.

use std::path::PathBuf;
use std::time::Duration;

use conclave_archive::ArchiveError;
use conclave_runtime::isolation::{self, Job, JobFailed, JobLimits, Parent};
use serde::{Deserialize, Serialize};

use crate::upload::{read_directory, read_upload};
use crate::{UploadError, UploadedPlugin};

/// The reading of one upload.
#[derive(Serialize, Deserialize)]
pub struct UploadJob {
    /// An archive, or a directory with one wagon and its YAML files.
    pub source: PathBuf,
    /// An empty directory, which receives the files of the plugins.
    pub work: PathBuf,
}

impl Job for UploadJob {
    const NAME: &str = "plugin";
    type Query = ();
    type Output = Result<Vec<UploadedPlugin>, UploadError>;

    fn limits(&self) -> JobLimits {
        JobLimits {
            memory_bytes: 1 << 30,
            time: Duration::from_secs(20 * 60),
            output_bytes: 16 << 20,
        }
    }

    fn run(self, _: &Parent<'_, ()>) -> Self::Output {
        if self.source.is_dir() {
            return Ok(vec![read_directory(&self.source, &self.work)?]);
        }
        read_upload(&self.source, &self.work)
    }
}

impl UploadJob {
    /// Returns the plugins of the upload. This function blocks.
    ///
    /// # Errors
    /// Fails if the upload contains no valid plugin, or exceeds a limit.
    pub fn read(self) -> Result<Vec<UploadedPlugin>, UploadError> {
        isolation::run(self).map_err(|failure| match failure {
            JobFailed::Process(_) => ArchiveError::Job(failure).into(),
            _ => UploadError::Invalid(format!("the plugin cannot be read: {failure}")),
        })?
    }
}
