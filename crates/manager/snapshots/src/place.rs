//! Where things lie in the resource tree.

use conclave_filesync::{Expected, FileSync};
use conclave_store::RecordedThing;

/// The folders that a snapshot has, each as a whole.
pub(crate) const ROOTS: [&str; 7] = [
    "blueprints",
    "uploaded-blueprints",
    "deployments",
    conclave_workdirs::AREA,
    "plugins",
    "tenant-resources",
    "global-resources",
];
/// Those of them that have files of nothing in the record.
pub(crate) const OF_NOTHING: [&str; 2] = ["tenant-resources", "global-resources"];

/// The folder of a snapshot.
pub(crate) fn folder(id: &str) -> String {
    format!("snapshots/{id}")
}

/// Its archive, which clients fetch by this path too.
pub(crate) fn archive(id: &str) -> String {
    format!("snapshots/{id}/{id}.zip")
}

/// The folders with files of something.
pub(crate) fn of(thing: &RecordedThing) -> Vec<String> {
    let RecordedThing { kind, tenant, id, .. } = thing;
    match kind.as_str() {
        "plugins" => vec![format!("plugins/{id}")],
        "blueprints" => vec![
            format!("blueprints/{tenant}/{id}"),
            format!("uploaded-blueprints/{tenant}/{id}"),
        ],
        "deployments" => vec![
            format!("deployments/{tenant}/{id}"),
            conclave_workdirs::stored_path(tenant, id, thing.number),
        ],
        _ => vec![format!("{kind}/{tenant}/{id}")],
    }
}

/// What is at a path, for whoever replaces that and nothing newer.
pub(crate) fn present(files: &FileSync, path: &str) -> Expected {
    files
        .entry(path)
        .map_or(Expected::Nothing, |found| Expected::Version(found.version))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_has_files_has_them_in_folders_that_a_snapshot_has() {
        for kind in ["blueprints", "deployments", "plugins"] {
            let thing = RecordedThing {
                kind: kind.into(),
                tenant: "t".into(),
                id: "x".into(),
                number: 1,
            };
            for folder in of(&thing) {
                let root = folder.split('/').next().unwrap();
                assert!(ROOTS.contains(&root) && !OF_NOTHING.contains(&root), "{folder}");
            }
        }
        assert!(OF_NOTHING.iter().all(|root| ROOTS.contains(root)));
    }
}
