//! Verifies that the resource directory is the one that this node wrote to.
//!
//! An unmounted disk looks like a tree in which everything was deleted. The directory therefore contains a marker file
//! with an ID, and the node stores the same ID elsewhere. Unless the two match, the node neither reads from nor writes
//! to the directory.

use std::fs::Permissions;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::FileSyncError;

const MARKER_FILE: &str = ".conclave-root";

/// The resource directory and the file that stores its expected ID.
#[derive(Debug, Clone)]
pub(crate) struct Root {
    path: PathBuf,
    expected_id_file: PathBuf,
}

impl Root {
    /// Creates a handle for the resource directory `path`. The expected ID is stored in the directory `state`.
    pub(crate) fn new(path: PathBuf, state: &Path) -> Self {
        Self {
            path,
            expected_id_file: state.join("root-mark"),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Verifies the directory's marker. Creates the directory and the marker if this node has no stored ID.
    ///
    /// # Errors
    /// [`FileSyncError::RootMismatch`]
    pub(crate) fn check(&self) -> Result<(), FileSyncError> {
        let marker_path = self.path.join(MARKER_FILE);
        let expected_id = match std::fs::read(&self.expected_id_file) {
            Ok(expected_id) => expected_id,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return self.initialize(&marker_path),
            Err(error) => return Err(FileSyncError::system("read", &self.expected_id_file)(error)),
        };
        match std::fs::read(&marker_path) {
            Ok(found) if found == expected_id => Ok(()),
            _ => Err(FileSyncError::RootMismatch {
                path: self.path.clone(),
                marker: self.expected_id_file.clone(),
            }),
        }
    }

    fn initialize(&self, marker_path: &Path) -> Result<(), FileSyncError> {
        std::fs::create_dir_all(&self.path).map_err(FileSyncError::system("create", &self.path))?;
        restrict_to_owner(&self.path)?;
        let name = uuid::Uuid::new_v4().to_string();
        let write = |path: &Path| {
            let mut file = std::fs::File::create(path)?;
            file.write_all(name.as_bytes())?;
            file.sync_all()
        };
        // After a crash between the two writes, the next startup rewrites both files.
        write(marker_path).map_err(FileSyncError::system("write", marker_path))?;
        write(&self.expected_id_file).map_err(FileSyncError::system("write", &self.expected_id_file))
    }
}

/// Restricts a directory to its owner. It contains the files of all tenants, so other local accounts must not have
/// access.
///
/// # Errors
/// When the permissions cannot be changed.
pub(crate) fn restrict_to_owner(dir: &Path) -> Result<(), FileSyncError> {
    std::fs::set_permissions(dir, Permissions::from_mode(0o700))
        .map_err(FileSyncError::system("restrict access to", dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the test deletes its own files")]
    fn replaced_resource_dir_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let root = Root::new(dir.path().join("resources"), dir.path());
        root.check().unwrap();
        root.check().unwrap();
        std::fs::remove_dir_all(root.path()).unwrap();
        assert!(matches!(root.check(), Err(FileSyncError::RootMismatch { .. })));
        std::fs::create_dir(root.path()).unwrap();
        assert!(matches!(root.check(), Err(FileSyncError::RootMismatch { .. })));
        std::fs::remove_file(dir.path().join("root-mark")).unwrap();
        root.check().unwrap();
    }
}
