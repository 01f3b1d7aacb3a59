//! Unpacks each archive in its own process, because the parsers and decompressors read untrusted input.

use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_runtime::isolation::{self, Job, JobLimits, Parent};
use serde::{Deserialize, Serialize};

use crate::links::Symlinks;
use crate::unpack::extract;
use crate::{ArchiveError, ArchiveKind, Limits};

const BASE_MEMORY_BYTES: u64 = 256 << 20;
const MEMORY_BYTES_PER_ENTRY: u64 = 4 << 10;
const BASE_SECONDS: u64 = 60;
/// A rate that even bzip2 on a busy machine exceeds.
const MIN_BYTES_PER_SECOND: u64 = 2 << 20;
const MIN_ENTRIES_PER_SECOND: u64 = 100;

/// The unpacking of one archive.
#[derive(Serialize, Deserialize)]
pub struct UnpackJob {
    archive: PathBuf,
    into: PathBuf,
    limits: Limits,
    symlinks: Symlinks,
}

impl Job for UnpackJob {
    const NAME: &str = "archive";
    type Query = ();
    type Output = Result<ArchiveKind, ArchiveError>;

    fn limits(&self) -> JobLimits {
        let entries = self.limits.entries as u64;
        let seconds = BASE_SECONDS + self.limits.bytes / MIN_BYTES_PER_SECOND + entries / MIN_ENTRIES_PER_SECOND;
        JobLimits {
            memory_bytes: BASE_MEMORY_BYTES.saturating_add(entries.saturating_mul(MEMORY_BYTES_PER_ENTRY)),
            time: Duration::from_secs(seconds),
            output_bytes: 4 << 20,
        }
    }

    fn run(self, _: &Parent<'_, ()>) -> Self::Output {
        extract(&self.archive, &self.into, &self.limits, self.symlinks)
    }
}

/// Unpacks `archive` into the directory `into`, which must not exist yet. This function blocks.
///
/// # Errors
/// See [`ArchiveError`]. After an error, `into` does not exist.
pub fn unpack(archive: &Path, into: &Path, limits: &Limits) -> Result<ArchiveKind, ArchiveError> {
    run_job(archive, into, limits, Symlinks::Keep)
}

/// Like [`unpack`], but replaces each symbolic link with a copy of its target, which counts against the limits. A link
/// whose target does not exist is omitted.
///
/// # Errors
/// See [`unpack`]. A link is also rejected if it forms a loop, or leaves the archive's only top-level directory.
pub fn unpack_dereferenced(archive: &Path, into: &Path, limits: &Limits) -> Result<ArchiveKind, ArchiveError> {
    run_job(archive, into, limits, Symlinks::Dereference)
}

#[expect(clippy::disallowed_methods, reason = "the directory is temporary")]
fn run_job(archive: &Path, into: &Path, limits: &Limits, symlinks: Symlinks) -> Result<ArchiveKind, ArchiveError> {
    let job = UnpackJob {
        archive: archive.to_owned(),
        into: into.to_owned(),
        limits: limits.clone(),
        symlinks,
    };
    let outcome = isolation::run(job).unwrap_or_else(|failure| Err(ArchiveError::Job(failure)));
    if outcome.is_err() {
        // A cleanup failure is ignored: the original error matters more, and any leftovers are in a temporary
        // directory.
        let _cleanup_result = std::fs::remove_dir_all(into);
    }
    outcome
}
