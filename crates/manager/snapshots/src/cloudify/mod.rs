//! Imports snapshots created by Cloudify managers (docs/operations/migrating.md). The functions in this module block.
//!
//! Each reader ([`dump`], [`objects`]) sorts the objects by kind into a [`spool`]. The [`importer`] decodes
//! them into the types of [`model`], resolves their references, and writes the rows that the store inserts. The restore
//! and [`check`] both use that result. Nothing in a snapshot is ever executed.

mod accounts;
mod agent_keys;
mod catalog;
mod check;
mod credentials;
mod dependencies;
mod deployments;
mod dump;
mod files;
mod history;
mod importer;
mod model;
mod objects;
mod pickle;
mod plugin_files;
mod repair;
mod report;
mod roles;
mod source;
mod spool;
#[cfg(test)]
mod tests;
mod update_preview;

use std::fmt::Display;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::SnapshotError;
pub use check::report_import;
pub(crate) use importer::Import;
pub use report::{EnabledSchedule, Findings, ImportReport};
pub(crate) use source::is_cloudify_snapshot;

const DEFAULT_TENANT: &str = "default_tenant";

type Result<T, E = SnapshotError> = std::result::Result<T, E>;
type Object = serde_json::Map<String, Value>;

fn damaged(location: impl Display, reason: impl Display) -> SnapshotError {
    SnapshotError::Archive(format!("the snapshot is damaged: {location}: {reason}"))
}

fn invalid_object(object: impl Display, reason: impl Display) -> SnapshotError {
    SnapshotError::Archive(format!("the snapshot contains an invalid object: {object}: {reason}"))
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

fn read_json(file: &Path) -> Result<Value> {
    let text = std::fs::read_to_string(file).map_err(|reason| damaged(file_name(file), reason))?;
    repair::parse_python_json(&text).map_err(|reason| damaged(file_name(file), reason))
}

/// Deletes a file that the import has used. The files that remain at the end are reported.
fn mark_as_used(file: &Path) -> Result<()> {
    std::fs::remove_file(file).map_err(SnapshotError::system("delete", file))
}

/// Reads a JSON file and marks it as used. Returns null if the file does not exist.
fn take_json(file: &Path) -> Result<Value> {
    if !file.exists() {
        return Ok(Value::Null);
    }
    let value = read_json(file)?;
    mark_as_used(file)?;
    Ok(value)
}

/// Returns whether a path is a directory, and not a link to one.
fn is_directory(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir())
}

/// Returns the sorted entries of a directory, or an empty list if the path is not a directory.
fn sorted_entries(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    if is_directory(dir) {
        for entry in std::fs::read_dir(dir).map_err(SnapshotError::system("read", dir))? {
            paths.push(entry.map_err(SnapshotError::system("read", dir))?.path());
        }
    }
    paths.sort();
    Ok(paths)
}
