//! Paths in the resource tree that snapshots use.

use conclave_filesync::{Expected, FileSync};
use conclave_store::FileOwner;

/// The top-level directories of the manifest that a snapshot contains in full.
pub(crate) const ROOTS: [&str; 5] = [
    "blueprints",
    "uploaded-blueprints",
    "plugins",
    "tenant-resources",
    "global-resources",
];
/// The roots whose files do not belong to any database row.
pub(crate) const UNOWNED_ROOTS: [&str; 2] = ["tenant-resources", "global-resources"];

/// Returns the directory of a snapshot.
pub(crate) fn snapshot_dir(id: &str) -> String {
    format!("snapshots/{id}")
}

/// Returns the path of a snapshot's archive. Clients also download it from this path.
pub(crate) fn archive_path(id: &str) -> String {
    format!("snapshots/{id}/{id}.zip")
}

/// Returns the directories of the manifest that hold a resource's files.
pub(crate) fn resource_dirs(resource: &FileOwner) -> Vec<String> {
    let FileOwner { kind, tenant, id, .. } = resource;
    match kind.as_str() {
        "plugins" => vec![format!("plugins/{id}")],
        "blueprints" => vec![
            format!("blueprints/{tenant}/{id}"),
            format!("uploaded-blueprints/{tenant}/{id}"),
        ],
        _ => Vec::new(),
    }
}

/// Returns the current version at `path` as a precondition, so that a write does not overwrite anything newer.
pub(crate) fn expect_current_version(files: &FileSync, path: &str) -> Expected {
    files
        .entry(path)
        .map_or(Expected::Nothing, |entry| Expected::Version(entry.version))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_dirs_are_under_snapshot_roots() {
        for kind in ["blueprints", "deployments", "plugins"] {
            let resource = FileOwner {
                kind: kind.into(),
                tenant: "t".into(),
                id: "x".into(),
                row_id: 1,
            };
            for dir in resource_dirs(&resource) {
                let root = dir.split('/').next().unwrap();
                assert!(ROOTS.contains(&root) && !UNOWNED_ROOTS.contains(&root), "{dir}");
            }
        }
        assert!(UNOWNED_ROOTS.iter().all(|root| ROOTS.contains(root)));
    }
}
