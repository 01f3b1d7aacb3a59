//! Reads the values and the files that become cluster settings.

use std::fs::File;
use std::os::unix::ffi::OsStringExt;

use anyhow::{Context, Result};
use conclave_config::{ConfigFile, Key, ValueSource};
use conclave_types::TargetRole;

use crate::{ClusterSettings, read_file};

/// Reads a path, `env:VARIABLE`, or standard input for `-`.
pub fn read_source(source: &str) -> Result<Vec<u8>> {
    if source == "-" {
        return read_file(std::io::stdin()).context("failed to read standard input");
    }
    if let Some(name) = source.strip_prefix("env:") {
        let value = std::env::var_os(name).with_context(|| format!("the environment variable {name} is not set"))?;
        return Ok(value.into_vec());
    }
    File::open(source)
        .and_then(read_file)
        .with_context(|| format!("failed to read {source}"))
}

/// Returns whether nodes follow the changes of a key's file. An imported copy would silently stop following them.
pub fn is_reloaded_file(key: &str) -> bool {
    key.starts_with("tls.") || key == "workflows.hooks_file"
}

/// Returns whether a key says where the backups are, or how a node reaches them.
pub fn is_target_access(key: &str) -> bool {
    TargetRole::ALL.iter().any(|role| role.has_access_key(key))
}

/// Copies the selected cluster-wide keys whose effective value comes from a node's file.
pub fn import_from_file(
    settings: &mut ClusterSettings,
    file: &ConfigFile,
    is_selected: fn(&str) -> bool,
) -> Result<()> {
    let stored = settings.values.clone();
    // Another program renews these on each machine, so the target stays in the nodes' files.
    let has_rotated_credentials = |role: &TargetRole| {
        let keys = ["access_key_id_file", "session_token_file"].map(|name| format!("{}.s3.{name}", role.section()));
        keys.iter().any(|key| file.source(key, &stored) == ValueSource::File)
    };
    let local_targets: Vec<TargetRole> = TargetRole::ALL.into_iter().filter(has_rotated_credentials).collect();
    for key in Key::all().iter().filter(|key| key.scope.is_cluster) {
        let name = key.name.as_str();
        let stays_local = file.overrides(name) || local_targets.iter().any(|role| role.has_access_key(name));
        if let Some(value) = file.value(name)
            && file.source(name, &stored) == ValueSource::File
            && is_selected(name)
            && !stays_local
        {
            settings.set(name, value.clone(), &read_source)?;
        }
    }
    Ok(())
}
