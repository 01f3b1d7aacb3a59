//! Snapshots that Cloudify's managers have made (docs/operations/migrating.md). Blocking.
//!
//! Both of their formats become one stream of objects, shaped as Cloudify's API shows them, of which the record makes rows. Nothing in one is run.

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
use crate::archive::METADATA;
use credentials::Keys;
pub(crate) use files::arrange;

const DUMP: &str = "pg_data";
/// Its later versions have formats that are not known here.
const VERSIONS: std::ops::RangeInclusive<u32> = 4..=7;
/// What means nothing to this manager, or is history that it keeps in another form.
const LEFT_OUT: [&str; 9] = [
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

/// Takes an object of a kind.
type Sink<'a> = &'a mut dyn FnMut(&str, Value) -> Result<(), SnapshotError>;

fn damaged(place: impl std::fmt::Display, why: impl std::fmt::Display) -> SnapshotError {
    SnapshotError::Archive(format!("the snapshot is damaged: {place}: {why}"))
}

fn name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

fn json(file: &Path) -> Result<Value, SnapshotError> {
    serde_json::from_slice(&std::fs::read(file).map_err(|why| damaged(name(file), why))?)
        .map_err(|why| damaged(name(file), why))
}

/// What is in a folder, in order; nothing when it is none.
fn entries(folder: &Path) -> Result<Vec<PathBuf>, SnapshotError> {
    if !folder.is_dir() {
        return Ok(Vec::new());
    }
    let all = std::fs::read_dir(folder)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>, _>>());
    let mut all = all.map_err(SnapshotError::system("read", folder))?;
    all.sort();
    Ok(all)
}

/// Whether a manager of Cloudify has made what is unpacked there.
pub(crate) fn has_made(unpacked: &Path) -> Result<bool, SnapshotError> {
    let metadata = json(&unpacked.join(METADATA))?;
    let Some(version) = metadata["snapshot_version"].as_str() else {
        return Ok(false);
    };
    match version.split('.').next().and_then(|major| major.parse().ok()) {
        Some(major) if VERSIONS.contains(&major) => Ok(true),
        _ => Err(SnapshotError::Archive(format!(
            "the snapshot is from Cloudify {version}; only versions 4.x to 7.x can be restored"
        ))),
    }
}

/// Writes the objects as [`conclave_store::Store::record_import`] takes them. Answers what its user has to know.
pub(crate) async fn convert(
    unpacked: &Path,
    plugins: &HashMap<String, Value>,
    secrets: &Secrets,
    into: &Path,
) -> Result<Vec<String>, SnapshotError> {
    let mut file = BufWriter::new(std::fs::File::create(into).map_err(SnapshotError::system("write", into))?);
    let mut write = |kind: &str, object: &Value| {
        writeln!(file, "{kind}\t{}", object.to_string().replace('\\', "\\\\"))
            .map_err(SnapshotError::system("write", into))
    };
    let (keys, mut secret, mut left_out) = (Keys::read(unpacked)?, Vec::new(), BTreeMap::<_, u64>::new());
    let mut take = |kind: &str, mut object: Value| {
        if !object.is_object() || !kind.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
            return Err(damaged(format!("{kind:?}"), "objects of a known kind are expected"));
        }
        match kind {
            _ if LEFT_OUT.contains(&kind) => *left_out.entry(kind.replace('_', " ")).or_default() += 1,
            "secrets" | "secrets_providers" => secret.push((kind.to_owned(), object)),
            _ => {
                if kind == "users" {
                    object["password_hash"] = keys.password(&object).into();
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
    match unpacked.join(DUMP) {
        dump if dump.exists() => dump::read(&dump, &mut take)?,
        _ => objects::read(unpacked, &mut take)?,
    }
    for (kind, mut object) in secret {
        keys.reseal(&kind, &mut object, secrets).await?;
        write(&kind, &object)?;
    }
    file.flush().map_err(SnapshotError::system("write", into))?;

    let counts: Vec<_> = left_out.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
    let mut notes = vec![
        keys.advice().to_owned(),
        "Schedules were disabled and unfinished executions were cancelled, because the old manager may still be \
         running them"
            .into(),
    ];
    notes.extend((!counts.is_empty()).then(|| format!("Left out: {}", counts.join(", "))));
    notes.extend(
        left_out
            .contains_key("agents")
            .then(|| "Run `cfy agents install` to install this cluster's agent on the hosts".to_owned()),
    );
    Ok(notes)
}
