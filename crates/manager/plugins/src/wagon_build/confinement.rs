//! The account and the files that a build may use (docs/applications/plugins.md#what-a-build-may-do).

use std::io;
use std::path::{Path, PathBuf};

use conclave_operations::{HiddenDirectory, Sandbox};

use crate::program::is_inherited_variable;

/// The account of a build that root starts.
pub(super) const ACCOUNT: &str = "nobody";

/// Lets a sandbox write only to `writable`, and hides the caller's home directory and `secret_dirs`. The installations
/// of `interpreters`, and the files that pip's environment variables name, stay readable.
pub(super) fn restrict_files(
    sandbox: &mut Sandbox,
    work_dir: &Path,
    mut writable: Vec<PathBuf>,
    secret_dirs: &[PathBuf],
    interpreters: &[PathBuf],
) -> io::Result<()> {
    let mut hidden = Vec::new();
    for dir in std::env::home_dir().iter().chain(secret_dirs) {
        // Some containers have `/` as the home directory.
        hidden.extend(dir.canonicalize().ok().filter(|dir| dir.parent().is_some()));
    }
    let mut readable = paths_in_variables();
    for interpreter in interpreters {
        readable.extend(interpreter.ancestors().nth(2).map(Path::to_owned));
    }
    readable.retain(|path| !hidden.iter().any(|dir| dir.starts_with(path)));
    readable.push(work_dir.to_owned());
    writable.push("/dev".into());
    // The work directory is hidden like the others and then allowed again, so that this works without a home directory.
    let work_dir = HiddenDirectory {
        path: work_dir.to_owned(),
        readable,
    };
    sandbox.restrict_files(writable, &work_dir, &hidden)
}

fn paths_in_variables() -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for (name, value) in std::env::vars_os() {
        if name.to_str().is_some_and(is_inherited_variable) && name != "PATH" {
            let value = value.to_string_lossy();
            let words = value.split([' ', ':']).map(Path::new);
            paths.extend(words.filter(|path| path.is_absolute()).flat_map(Path::canonicalize));
        }
    }
    paths
}

/// Copies the caller's pip configuration to the build's home. The build would otherwise ignore a private index, and ask
/// the public one for private packages.
pub(super) fn copy_pip_configuration(build_home: &Path) -> io::Result<()> {
    let home = std::env::home_dir().unwrap_or_default();
    let config_home = std::env::var_os("XDG_CONFIG_HOME").map_or_else(|| home.join(".config"), PathBuf::from);
    for (original, directory) in [(home.join(".pip"), ".pip"), (config_home.join("pip"), ".config/pip")] {
        let original = original.join("pip.conf");
        if original.is_file() {
            let directory = build_home.join(directory);
            std::fs::create_dir_all(&directory)?;
            std::fs::copy(original, directory.join("pip.conf"))?;
        }
    }
    Ok(())
}
