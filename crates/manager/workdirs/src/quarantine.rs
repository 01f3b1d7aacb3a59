//! Keeps the local copies that may be the only ones, because the database does not account for them.
//!
//! An entry is the directory `quarantine/TENANT/DEPLOYMENT/ID` beside the directories of operations. Only an operator
//! removes it.

use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use conclave_operations::{Area, Directories, DirectoryName, is_node_local};
use conclave_runtime::durable::{self, Durability};
use conclave_store::Store;

use crate::state_dir::StateDir;
use crate::storage::{RESOURCES, WORK, database_error};

const ROOT: &str = "quarantine";
const ENTRY_DEPTH: usize = 3;

/// Lists a directory. A missing one has no entries.
pub(crate) fn children(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match directory.read_dir() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

/// Lists the quarantined copies below the root of the operations' directories.
pub fn quarantined_copies(root: &Path) -> io::Result<Vec<PathBuf>> {
    let mut level = vec![root.join(ROOT)];
    for _ in 0..ENTRY_DEPTH {
        let parents = std::mem::take(&mut level);
        for parent in parents.iter().filter(|parent| parent.is_dir()) {
            level.extend(children(parent)?);
        }
    }
    level.sort();
    Ok(level)
}

/// Returns whether the database has recorded the deletion of the deployment that a local copy belongs to.
pub(crate) async fn has_recorded_deletion(
    store: &Store,
    state: &StateDir,
    name: &DirectoryName,
    number: Option<i64>,
) -> crate::Result<bool> {
    // A database that went back assigns the same numbers again.
    if number.is_some() && !state.has_lineage(store.lineage()) {
        return Ok(false);
    }
    let recorded = store.directory_is_deleted(name.tenant(), name.id(), number).await;
    recorded.map_err(database_error)
}

/// Moves those of a deployment's directories that have files into a new entry. They must not be in use.
pub(crate) fn move_in(directories: &Directories, name: &DirectoryName) -> io::Result<()> {
    let parent = directories.root().join(ROOT).join(name.tenant()).join(name.id());
    let entry = parent.join(uuid::Uuid::now_v7().to_string());
    let is_user_file = |path: &PathBuf| {
        path.file_name()
            .is_some_and(|name| !is_node_local(name.as_encoded_bytes()))
    };
    for (area, target) in [(Area::Work, WORK), (Area::Resources, RESOURCES)] {
        let mut moves = vec![(directories.path(area, name), entry.join(target))];
        // The state directory has the files that earlier operations left uncommitted.
        for path in children(StateDir::of(directories, area, name).path())? {
            let file_name = path.file_name().unwrap_or_default().to_owned();
            if file_name.as_encoded_bytes().starts_with(b"rejected-") {
                moves.push((path, entry.join(file_name)));
            }
        }
        for (source, destination) in moves {
            if children(&source)?.iter().any(is_user_file) {
                std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&entry)?;
                durable::publish(&source, &destination, Durability::Synced)?;
            }
        }
    }
    if entry.exists() {
        tracing::warn!(
            path = %entry.display(),
            "quarantined a working directory that the database does not account for; see `conclave files quarantine`"
        );
    }
    Ok(())
}
