//! Lays the files out as a snapshot of ours has them.

use std::collections::HashMap;
use std::path::Path;

use base64::Engine;
use conclave_archive::{Limits, single_folder, unpack};
use serde_json::{Value, json};

use super::{damaged, entries, name};
use crate::{SnapshotError, place};

fn shift(from: &Path, to: &Path) -> Result<(), SnapshotError> {
    to.parent()
        .map_or(Ok(()), std::fs::create_dir_all)
        .and_then(|()| std::fs::rename(from, to))
        .map_err(SnapshotError::system("make", to))
}

/// Moves and unpacks them into `files`. Answers what they say of each plugin, by its id.
pub(crate) fn arrange(unpacked: &Path, files: &Path) -> Result<HashMap<String, Value>, SnapshotError> {
    // The first builds of 4.0 had no tenants.
    let uploads = entries(&unpacked.join("uploaded-blueprints"))?;
    let is_flat = uploads
        .first()
        .map(|first| entries(first))
        .transpose()?
        .is_some_and(|below| below.iter().any(|one| one.is_file()));
    for root in place::ROOTS.into_iter().filter(|root| unpacked.join(root).is_dir()) {
        let to = files.join(root);
        shift(
            &unpacked.join(root),
            &if is_flat && root != "plugins" {
                to.join("default_tenant")
            } else {
                to
            },
        )?;
    }
    let mut plugins = HashMap::new();
    for folder in entries(&files.join("plugins"))? {
        let all = entries(&folder)?;
        let yaml: Vec<_> = all
            .iter()
            .map(|file| name(file))
            .filter(|name| name.ends_with(".yaml"))
            .collect();
        plugins.insert(name(&folder).to_owned(), json!({"yaml_files": yaml}));
    }
    for tenant in entries(&unpacked.join("tenants"))? {
        for (kind, ending) in [
            ("blueprints", ".tar.gz"),
            ("deployments", ".b64zip"),
            ("plugins", ".zip"),
        ] {
            for archive in entries(&tenant.join(kind))? {
                let unfit = |why: &dyn std::fmt::Display| damaged(format!("{kind}/{}", name(&archive)), why);
                let id = name(&archive)
                    .strip_suffix(ending)
                    .filter(|id| !id.trim_matches('.').is_empty());
                let id = id.ok_or_else(|| unfit(&format!("ID{ending} is expected")))?;
                let to = |root: &str| files.join(root).join(name(&tenant)).join(id);
                let work = tempfile::tempdir_in(unpacked).map_err(SnapshotError::system("use", unpacked))?;
                if kind == "plugins" {
                    let plugin = conclave_plugins::read_upload(&archive, work.path())
                        .map_err(|why| unfit(&why))?
                        .pop()
                        .ok_or_else(|| unfit(&"it is empty"))?;
                    shift(&plugin.folder, &files.join(kind).join(id))?;
                    plugins.insert(id.to_owned(), described(&plugin));
                    continue;
                }
                if kind == "deployments" {
                    let text = std::fs::read(&archive).map_err(SnapshotError::system("read", &archive))?;
                    let zip = base64::engine::general_purpose::STANDARD
                        .decode(text.trim_ascii())
                        .map_err(|why| unfit(&why))?;
                    std::fs::write(&archive, zip).map_err(SnapshotError::system("write", &archive))?;
                }
                let mut content = work.path().join("content");
                let packing = unpack(&archive, &content, &Limits::default()).map_err(|why| unfit(&why))?;
                if kind == "blueprints" {
                    content = single_folder(&content).unwrap_or(content);
                    shift(
                        &archive,
                        &to("uploaded-blueprints").join(format!("{id}.{}", packing.extension())),
                    )?;
                }
                shift(&content, &to(kind))?;
            }
        }
    }
    Ok(plugins)
}

fn described(plugin: &conclave_plugins::UploadedPlugin) -> Value {
    let package = &plugin.package;
    json!({
        "package_name": package.name, "package_version": package.version, "archive_name": package.archive_name, "package_source": package.source,
        "supported_platform": package.platform, "supported_py_versions": package.python_versions, "distribution": package.distribution,
        "distribution_version": package.distribution_version, "distribution_release": package.distribution_release, "wheels": package.wheels,
        "excluded_wheels": package.excluded_wheels, "yaml_files": plugin.yaml_files, "labels": plugin.labels,
        "blueprint_labels": plugin.blueprint_labels, "resource_tags": plugin.resource_tags,
    })
}
