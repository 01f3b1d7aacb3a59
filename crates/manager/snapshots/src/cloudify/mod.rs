//! Imports snapshots created by Cloudify managers (docs/operations/migrating.md). The functions in this module block.
//!
//! Both Cloudify formats are converted to one stream of objects in the shape of Cloudify's API, which the store turns
//! into rows. Nothing in a snapshot is ever executed.

mod credentials;
mod dependencies;
mod dump;
mod files;
mod objects;
mod pickle;
mod repair;
mod report;

use std::collections::{BTreeMap, HashMap};
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use conclave_secrets::Secrets;
use serde_json::Value;

use crate::SnapshotError;
use crate::archive::METADATA_FILE;
use credentials::Keys;
use dependencies::DerivedDependencies;
pub(crate) use files::arrange;
pub use report::{Findings, ImportReport, report_import};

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

const REPAIR_NOTE: &str = "NUL characters and unpaired surrogates become U+FFFD, and NaN and Infinity become strings";
/// Maximum number of repaired objects that the restore's event names.
const MAX_LISTED_REPAIRS: usize = 100;

/// A callback that receives each object with its kind.
type Sink<'a> = &'a mut dyn FnMut(&str, Value) -> Result<(), SnapshotError>;

fn damaged(location: impl std::fmt::Display, reason: impl std::fmt::Display) -> SnapshotError {
    SnapshotError::Archive(format!("the snapshot is damaged: {location}: {reason}"))
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

fn read_json(file: &Path) -> Result<Value, SnapshotError> {
    repair::parse_python_json(&std::fs::read_to_string(file).map_err(|reason| damaged(file_name(file), reason))?)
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

/// Names an object in a message.
fn describe(kind: &str, object: &Value) -> String {
    let text = |fields: &[&str]| {
        fields
            .iter()
            .find_map(|field| object[field].as_str())
            .unwrap_or("without a name")
    };
    format!(
        "{} {} of tenant {}",
        kind.trim_end_matches('s').replace('_', " "),
        text(&["id", "name", "username"]),
        text(&["tenant_name"])
    )
}

/// Passes all objects to `sink`, including derived ones. Returns the objects in which a value had to be replaced.
fn read_objects(
    unpacked: &Path,
    plugins: &HashMap<String, Value>,
    sink: Sink<'_>,
) -> Result<Vec<String>, SnapshotError> {
    let mut repaired = Vec::new();
    let mut dependencies = DerivedDependencies::default();
    let mut handle_object = |kind: &str, mut object: Value| {
        if !object.is_object() || !kind.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
            return Err(damaged(format!("{kind:?}"), "objects of a known kind are expected"));
        }
        // The value of a secret is stored encrypted, so it may contain anything.
        if kind != "secrets" && !SKIPPED_KINDS.contains(&kind) && repair::replace_nul(&mut object) {
            repaired.push(describe(kind, &object));
        }
        if kind == "plugins" {
            let id = object["id"].as_str().unwrap_or_default();
            let missing = || damaged(format!("plugin {id}"), "its files are missing");
            object["package"] = plugins.get(id).ok_or_else(missing)?.clone();
        }
        dependencies.observe(kind, &object);
        sink(kind, object)
    };
    match unpacked.join(DUMP_FILE) {
        dump if dump.exists() => dump::read(&dump, &mut handle_object)?,
        _ => objects::read(unpacked, &mut handle_object)?,
    }
    for dependency in dependencies.finish() {
        sink("inter_deployment_dependencies", dependency)?;
    }
    Ok(repaired)
}

/// Writes the objects to the file `output` in the format that [`conclave_store::Store::database_import_cloudify`]
/// reads. Returns notes for the user.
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
    let keys = Keys::read(unpacked)?;
    let mut secret_objects = Vec::new();
    let mut skipped = BTreeMap::<_, u64>::new();
    let repaired = read_objects(unpacked, plugins, &mut |kind, mut object| {
        match kind {
            _ if SKIPPED_KINDS.contains(&kind) => *skipped.entry(kind.replace('_', " ")).or_default() += 1,
            "secrets" | "secrets_providers" => secret_objects.push((kind.to_owned(), object)),
            _ => {
                if kind == "users" {
                    object["password_hash"] = keys.password_hash(&object).into();
                }
                write(kind, &object)?;
            }
        }
        Ok(())
    })?;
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
    let listed = repaired[..repaired.len().min(MAX_LISTED_REPAIRS)].join("; ");
    notes.extend((!repaired.is_empty()).then(|| format!("{REPAIR_NOTE}, in {} objects: {listed}", repaired.len())));
    notes.extend((!counts.is_empty()).then(|| format!("Left out: {}", counts.join(", "))));
    notes.extend(
        skipped
            .contains_key("agents")
            .then(|| "Run `cfy agents install` to install this cluster's agent on the hosts".to_owned()),
    );
    Ok(notes)
}
