//! Writes the example blueprint to disk.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Writes the example blueprint to a subdirectory of `dir`, where users can read and edit it. Existing files are kept.
///
/// # Errors
/// If a file or directory cannot be written.
pub fn write_example(dir: &Path) -> std::io::Result<PathBuf> {
    let root = dir.join("hello-world");
    for (name, text) in conclave_blueprint::EXAMPLE {
        let path = root.join(name);
        if path.exists() {
            continue;
        }
        if let Some(parent) = path.parent() {
            std::fs::create_dir_all(parent)?;
        }
        std::fs::write(&path, text)?;
        if name.ends_with(".sh") {
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755))?;
        }
    }
    Ok(root)
}
