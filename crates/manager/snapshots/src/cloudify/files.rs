//! Rearranges the files of a Cloudify snapshot into the layout of a Conclave snapshot.

use std::collections::HashMap;
use std::path::Path;

use base64::Engine;
use conclave_archive::{Limits, single_dir, unpack};
use serde_json::{Value, json};

use super::{damaged, file_name, sorted_entries};
use crate::{SnapshotError, paths};

fn move_path(from: &Path, to: &Path) -> Result<(), SnapshotError> {
    to.parent()
        .map_or(Ok(()), std::fs::create_dir_all)
        .and_then(|()| std::fs::rename(from, to))
        .map_err(SnapshotError::system("create", to))
}

/// Moves and unpacks the snapshot's files into `files`. Returns the metadata found for each plugin, by plugin ID.
pub(crate) fn arrange(unpacked: &Path, files: &Path) -> Result<HashMap<String, Value>, SnapshotError> {
    // The first builds of Cloudify 4.0 had no tenant directories.
    let uploads = sorted_entries(&unpacked.join("uploaded-blueprints"))?;
    let is_flat = uploads
        .first()
        .map(|first| sorted_entries(first))
        .transpose()?
        .is_some_and(|children| children.iter().any(|one| one.is_file()));
    let roots = paths::ROOTS.into_iter().chain(["deployments"]);
    for root in roots.filter(|root| unpacked.join(root).is_dir()) {
        let to = files.join(root);
        move_path(
            &unpacked.join(root),
            &if is_flat && root != "plugins" {
                to.join("default_tenant")
            } else {
                to
            },
        )?;
    }
    let mut plugins = HashMap::new();
    for dir in sorted_entries(&files.join("plugins"))? {
        let all = sorted_entries(&dir)?;
        let yaml: Vec<_> = all
            .iter()
            .map(|file| file_name(file))
            .filter(|name| name.ends_with(".yaml"))
            .collect();
        plugins.insert(file_name(&dir).to_owned(), json!({"yaml_files": yaml}));
    }
    for tenant in sorted_entries(&unpacked.join("tenants"))? {
        for (kind, suffix) in [
            ("blueprints", ".tar.gz"),
            ("deployments", ".b64zip"),
            ("plugins", ".zip"),
        ] {
            for archive in sorted_entries(&tenant.join(kind))? {
                let invalid =
                    |reason: &dyn std::fmt::Display| damaged(format!("{kind}/{}", file_name(&archive)), reason);
                let id = file_name(&archive)
                    .strip_suffix(suffix)
                    .filter(|id| !id.trim_matches('.').is_empty());
                let id = id.ok_or_else(|| invalid(&format!("ID{suffix} is expected")))?;
                let to = |root: &str| files.join(root).join(file_name(&tenant)).join(id);
                let work_dir = tempfile::tempdir_in(unpacked).map_err(SnapshotError::system("use", unpacked))?;
                if kind == "plugins" {
                    let job = conclave_plugins::UploadJob {
                        source: archive.clone(),
                        work: work_dir.path().to_owned(),
                    };
                    let plugin = job
                        .read()
                        .map_err(|reason| invalid(&reason))?
                        .pop()
                        .ok_or_else(|| invalid(&"it is empty"))?;
                    move_path(&plugin.dir, &files.join(kind).join(id))?;
                    plugins.insert(id.to_owned(), plugin_metadata(&plugin));
                    continue;
                }
                if kind == "deployments" {
                    let text = std::fs::read(&archive).map_err(SnapshotError::system("read", &archive))?;
                    let zip = base64::engine::general_purpose::STANDARD
                        .decode(text.trim_ascii())
                        .map_err(|reason| invalid(&reason))?;
                    std::fs::write(&archive, zip).map_err(SnapshotError::system("write", &archive))?;
                }
                let mut content = work_dir.path().join("content");
                let archive_kind = unpack(&archive, &content, &Limits::default()).map_err(|reason| invalid(&reason))?;
                if kind == "blueprints" {
                    content = single_dir(&content).unwrap_or(content);
                    move_path(
                        &archive,
                        &to("uploaded-blueprints").join(format!("{id}.{}", archive_kind.extension())),
                    )?;
                }
                move_path(&content, &to(kind))?;
            }
        }
    }
    Ok(plugins)
}

fn plugin_metadata(plugin: &conclave_plugins::UploadedPlugin) -> Value {
    let package = &plugin.package;
    json!({
        "package_name": package.name,
        "package_version": package.version,
        "archive_name": package.archive_name,
        "package_source": package.source,
        "supported_platform": package.platform,
        "supported_py_versions": package.python_versions,
        "distribution": package.distribution,
        "distribution_version": package.distribution_version,
        "distribution_release": package.distribution_release,
        "wheels": package.wheels,
        "excluded_wheels": package.excluded_wheels,
        "yaml_files": plugin.yaml_files,
        "labels": plugin.labels,
        "blueprint_labels": plugin.blueprint_labels,
        "resource_tags": plugin.resource_tags,
    })
}
