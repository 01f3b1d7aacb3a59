//! The example blueprint as files.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Writes it below `dir`, where people can look at it and change it. What is there already stays.
///
/// # Errors
/// When the folder cannot be written.
pub fn write_example(dir: &Path) -> std::io::Result<PathBuf> {
    let root = dir.join("hello-world");
    for (name, text) in conclave_blueprint::EXAMPLE {
        let path = root.join(name);
        if path.exists() {
            continue;
        }
        if let Some(folder) = path.parent() {
            std::fs::create_dir_all(folder)?;
        }
        std::fs::write(&path, text)?;
        if name.ends_with(".sh") {
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755))?;
        }
    }
    Ok(root)
}
