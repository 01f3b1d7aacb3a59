//! Safe extraction of untrusted archives. Extraction stays inside one directory and within size limits, or it fails.
//!
//! Supports zip, tar, tar.gz and tar.bz2, detected by their magic bytes. Nothing is written outside the target
//! directory. Links that point outside it are rejected, as are archives that would fill the disk. A hard link becomes
//! a copy. This crate does not interpret the contents of an archive.

mod job;
mod kind;
mod links;
mod metered;
mod unpack;

pub use job::{UnpackJob, unpack, unpack_dereferenced};
pub use kind::ArchiveKind;
pub use unpack::{ArchiveError, Limits, single_dir};

use std::path::Path;

/// Packs a directory into a gzipped tar whose only top-level entry is `name`.
///
/// # Errors
/// Fails if a file cannot be read.
pub fn pack_tar_gz(dir: &Path, name: &str) -> std::io::Result<Vec<u8>> {
    let encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    let mut builder = tar::Builder::new(encoder);
    builder.follow_symlinks(false);
    builder.append_dir_all(name, dir)?;
    builder.into_inner()?.finish()
}
