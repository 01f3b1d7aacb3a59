//! Imports snapshots created by Cloudify managers (docs/operations/migrating.md). The functions in this module block.
//!
//! Both Cloudify formats are converted to one stream of objects in the shape of Cloudify's API, which the store turns
//! into rows. Nothing in a snapshot is ever executed.

mod credentials;
mod dump;
mod files;
mod objects;
mod pickle;

use std::collections::{BTreeMap, HashMap};
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use conclave_secrets::Secrets;
use serde_json::Value;

use crate::SnapshotError;
use crate::archive::METADATA_FILE;
use credentials::Keys;
pub(crate) use files::arrange;

const DUMP_FILE: &str = "pg_data";
/// The supported major versions of Cloudify. The formats of later versions are unknown.
const SUPPORTED_VERSIONS: std::ops::RangeInclusive<u32> = 4..=7;
/// The kinds of objects that are not imported, because this manager does not use them or keeps that history in another
/// form.
const SKIPPED_KINDS: [&str; 9] = [
    "agents",
    "deployment_modifications",
    "deployment_update_steps",
    "deployment_updates",
    "operations",
    "permissions",
    "plugins_updates",
    "tasks_graphs",
    "tokens",
];

/// A callback that receives each object with its kind.
type Sink<'a> = &'a mut dyn FnMut(&str, Value) -> Result<(), SnapshotError>;

fn damaged(location: impl std::fmt::Display, reason: impl std::fmt::Display) -> SnapshotError {
    SnapshotError::Archive(format!("the snapshot is damaged: {location}: {reason}"))
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

fn read_json(file: &Path) -> Result<Value, SnapshotError> {
    serde_json::from_slice(&std::fs::read(file).map_err(|reason| damaged(file_name(file), reason))?)
        .map_err(|reason| damaged(file_name(file), reason))
}

/// Returns the sorted entries of a directory, or an empty list if the path is not a directory.
fn sorted_entries(dir: &Path) -> Result<Vec<PathBuf>, SnapshotError> {
    if !dir.is_dir() {
        return Ok(Vec::new());
    }
    let all = std::fs::read_dir(dir)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>, _>>());
    let mut all = all.map_err(SnapshotError::system("read", dir))?;
    all.sort();
    Ok(all)
}

/// Returns whether the unpacked snapshot was created by a Cloudify manager.
pub(crate) fn is_cloudify_snapshot(unpacked: &Path) -> Result<bool, SnapshotError> {
    let metadata = read_json(&unpacked.join(METADATA_FILE))?;
    let Some(version) = metadata["snapshot_version"].as_str() else {
        return Ok(false);
    };
    match version.split('.').next().and_then(|major| major.parse().ok()) {
        Some(major) if SUPPORTED_VERSIONS.contains(&major) => Ok(true),
        _ => Err(SnapshotError::Archive(format!(
            "the snapshot is from Cloudify {version}; only versions 4.x to 7.x can be restored"
        ))),
    }
}

/// Writes the objects to the file `output` in the format that [`conclave_store::Store::database_import_cloudify`] reads. Returns
/// notes for the user.
pub(crate) async fn convert(
    unpacked: &Path,
    plugins: &HashMap<String, Value>,
    secrets: &Secrets,
    output: &Path,
) -> Result<Vec<String>, SnapshotError> {
    let mut file = BufWriter::new(std::fs::File::create(output).map_err(SnapshotError::system("write", output))?);
    let mut write = |kind: &str, object: &Value| {
        writeln!(file, "{kind}\t{}", object.to_string().replace('\\', "\\\\"))
            .map_err(SnapshotError::system("write", output))
    };
    let (keys, mut secret_objects, mut skipped) = (Keys::read(unpacked)?, Vec::new(), BTreeMap::<_, u64>::new());
    let mut handle_object = |kind: &str, mut object: Value| {
        if !object.is_object() || !kind.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
            return Err(damaged(format!("{kind:?}"), "objects of a known kind are expected"));
        }
        match kind {
            _ if SKIPPED_KINDS.contains(&kind) => *skipped.entry(kind.replace('_', " ")).or_default() += 1,
            "secrets" | "secrets_providers" => secret_objects.push((kind.to_owned(), object)),
            _ => {
                if kind == "users" {
                    object["password_hash"] = keys.password_hash(&object).into();
                } else if kind == "plugins" {
                    let id = object["id"].as_str().unwrap_or_default();
                    object["package"] = plugins
                        .get(id)
                        .ok_or_else(|| damaged(format!("plugin {id}"), "its files are missing"))?
                        .clone();
                }
                write(kind, &object)?;
            }
        }
        Ok(())
    };
    match unpacked.join(DUMP_FILE) {
        dump if dump.exists() => dump::read(&dump, &mut handle_object)?,
        _ => objects::read(unpacked, &mut handle_object)?,
    }
    for (kind, mut object) in secret_objects {
        keys.reencrypt(&kind, &mut object, secrets).await?;
        write(&kind, &object)?;
    }
    file.flush().map_err(SnapshotError::system("write", output))?;

    let counts: Vec<_> = skipped.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
    let mut notes = vec![
        keys.password_note().to_owned(),
        "Schedules were disabled and unfinished executions were cancelled, because the old manager may still be \
         running them"
            .into(),
    ];
    notes.extend((!counts.is_empty()).then(|| format!("Left out: {}", counts.join(", "))));
    notes.extend(
        skipped
            .contains_key("agents")
            .then(|| "Run `cfy agents install` to install this cluster's agent on the hosts".to_owned()),
    );
    Ok(notes)
}
