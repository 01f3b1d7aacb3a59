//! The private state of each working copy on this node, in `sync/` beside the directories of operations.

use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use conclave_operations::{Area, Directories, DirectoryName};
use conclave_runtime::durable::{self, Durability};
use uuid::Uuid;

use crate::quarantine::children;

const ROOT: &str = "sync";
/// Marks a working directory that an earlier release created, and whose files have not been committed yet.
const LEGACY: &str = "legacy";
/// A marker file that exists while operations run, and remains if they end without a commit. It holds the
/// generation at their start, after this prefix. Version 0.3 wrote no prefix, and its markers count as generation 0.
const UNCOMMITTED: &str = "uncommitted";
const GENERATION_PREFIX: &str = "generation ";
/// Marks a directory with uncommitted files of version 0.3, from its first use in this release until they are stored.
const ADOPTING: &str = "adopting";
/// A file with the lineage of the database that the copy was last compared with. A missing file means nil.
const LINEAGE: &str = "lineage";

pub(crate) struct StateDir(PathBuf);

/// Creates the root on the first start, and marks all existing working directories as legacy.
pub(crate) fn initialize(directories: &Directories) -> io::Result<()> {
    let root = directories.root().join(ROOT);
    if root.exists() {
        return Ok(());
    }
    let new = root.with_extension("new");
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&new)?;
    for name in directories.list(Area::Work)? {
        StateDir(new.join(name.path_in(Area::Work))).write(LEGACY, "")?;
    }
    // A lost marker would make the files of an earlier release look like a copy that may be deleted.
    let has_markers = new.read_dir()?.next().is_some();
    let durability = if has_markers {
        Durability::Synced
    } else {
        Durability::Unsynced
    };
    durable::publish(&new, &root, durability)
}

/// Makes this node compare each working directory with the database before it overwrites or deletes the directory.
///
/// A cluster that loses its Raft entries together with its database writes keeps its lineage, so only the node that
/// has the lost entries can know that its copies may be newer. `loss` is a file name that identifies the incident, and
/// a second call with the same name does nothing.
pub fn require_comparison(directories: &Directories, loss: &str) -> io::Result<()> {
    initialize(directories)?;
    let marker = directories.root().join(ROOT).join(format!("marked-for-{loss}"));
    if marker.exists() {
        return Ok(());
    }
    for name in directories.list(Area::Work)? {
        StateDir::of(directories, Area::Work, &name).write(LINEAGE, "unknown")?;
    }
    std::fs::write(marker, "")
}

/// Lists the directories below the operations' `root` that may have changes which no commit has stored.
pub fn uncommitted_copies(root: &Path) -> io::Result<Vec<PathBuf>> {
    let mut copies = Vec::new();
    for name in Directories::list_in(root, Area::Work)? {
        let state = StateDir(root.join(ROOT).join(name.path_in(Area::Work)));
        if state.uncommitted_since()?.is_some() {
            copies.push(root.join(name.path_in(Area::Work)));
            copies.push(root.join(name.path_in(Area::Resources)));
        }
    }
    Ok(copies)
}

impl StateDir {
    pub(crate) fn of(directories: &Directories, area: Area, name: &DirectoryName) -> Self {
        Self(directories.root().join(ROOT).join(name.path_in(area)))
    }

    /// Lists the state directories of an area, including those of evicted copies.
    pub(crate) fn list(directories: &Directories, area: Area) -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for tenant in children(&directories.root().join(ROOT).join(area.path()))? {
            paths.extend(children(&tenant)?);
        }
        Ok(paths)
    }

    /// Returns whether version 0.3 has left files uncommitted, as it did with those that exceeded its quota.
    pub(crate) fn has_release_3_leftovers(&self) -> bool {
        let marker = std::fs::read_to_string(self.0.join(UNCOMMITTED));
        marker.is_ok_and(|text| text.parse::<u64>().is_ok() || self.0.join(ADOPTING).exists())
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn is_legacy(&self) -> bool {
        self.0.join(LEGACY).exists()
    }

    /// An unreadable file matches no lineage, which only causes another comparison.
    pub(crate) fn has_lineage(&self, lineage: Uuid) -> bool {
        match std::fs::read_to_string(self.0.join(LINEAGE)) {
            Ok(text) => text == lineage.to_string(),
            Err(error) => error.kind() == ErrorKind::NotFound && lineage.is_nil(),
        }
    }

    pub(crate) fn set_lineage(&self, lineage: Uuid) -> io::Result<()> {
        self.write(LINEAGE, &lineage.to_string())
    }

    /// Returns the generation at the start of operations that ended without a commit, if there were any.
    pub(crate) fn uncommitted_since(&self) -> io::Result<Option<i64>> {
        match std::fs::read_to_string(self.0.join(UNCOMMITTED)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            // A power failure can leave the file empty.
            text => {
                let generation = text?
                    .strip_prefix(GENERATION_PREFIX)
                    .and_then(|number| number.parse().ok());
                Ok(Some(generation.unwrap_or(0)))
            }
        }
    }

    pub(crate) fn mark_uncommitted(&self, generation: i64) -> io::Result<()> {
        if self.has_release_3_leftovers() {
            self.write(ADOPTING, "")?;
        }
        self.write(UNCOMMITTED, &format!("{GENERATION_PREFIX}{generation}"))
    }

    pub(crate) fn mark_committed(&self) -> io::Result<()> {
        ignore_missing(std::fs::remove_file(self.0.join(LEGACY)))?;
        ignore_missing(std::fs::remove_file(self.0.join(ADOPTING)))?;
        ignore_missing(std::fs::remove_file(self.0.join(UNCOMMITTED)))
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the directory is a working copy, not a replica"
    )]
    pub(crate) fn remove(&self) -> io::Result<()> {
        ignore_missing(std::fs::remove_dir_all(&self.0))
    }

    fn write(&self, name: &str, text: &str) -> io::Result<()> {
        std::fs::create_dir_all(&self.0)?;
        std::fs::write(self.0.join(name), text)
    }
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
