//! Names the code that an update changes, which its plan does not show. This module does no I/O.

use std::collections::BTreeMap;

use conclave_model::stored;
use conclave_store::{FoldedNode, NewNode};
use serde::Deserialize;
use serde_json::Value;

use super::ChangedFiles;

const MAX_NAMED_FILES: usize = 100;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Plugin {
    package_name: String,
    package_version: String,
}

fn versions<'n>(plugins_of_nodes: impl Iterator<Item = &'n Value>) -> BTreeMap<String, String> {
    let plugins = plugins_of_nodes.flat_map(stored::read::<Vec<Plugin>>);
    plugins
        .map(|plugin| (plugin.package_name, plugin.package_version))
        .collect()
}

pub(super) fn describe(old_nodes: &[FoldedNode], new_nodes: &[NewNode], files: &ChangedFiles) -> Vec<String> {
    let mut changes = Vec::new();
    let old_versions = versions(old_nodes.iter().map(|node| &node.plugins));
    for (package, new) in versions(new_nodes.iter().map(|node| &node.plugins)) {
        if let Some(old) = old_versions.get(&package).filter(|old| **old != new) {
            changes.push(format!("Plugin {package} changes from {old} to {new}"));
        }
    }
    let paths = files.new_or_changed();
    changes.extend(
        paths
            .iter()
            .take(MAX_NAMED_FILES)
            .map(|path| format!("File {path} changes")),
    );
    if paths.len() > MAX_NAMED_FILES {
        changes.push(format!("{} more files change", paths.len() - MAX_NAMED_FILES));
    }
    changes
}
