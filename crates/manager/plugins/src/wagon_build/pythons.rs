//! Selects the interpreters for which a wagon is built.

use std::path::{Path, PathBuf};

use super::{WagonBuildError, WagonBuildOptions, io_error};
use crate::interpreter_selection::{DEFAULT_PYTHON_VERSION, Interpreter, Version};
use crate::interpreters;
use crate::program::ProgramRunner;

/// The oldest Python that runs the build script.
const MIN_VERSION: Version = Version(3, 8);

/// Returns the real paths of all interpreters. A virtual environment's link may be out of the build's reach.
pub(super) fn interpreter_candidates(options: &WagonBuildOptions) -> Vec<PathBuf> {
    let named = options.pythons.iter().filter(|text| text.contains('/'));
    let mut paths = interpreters::candidates(&options.interpreters);
    paths.extend(named.map(PathBuf::from));
    paths.iter().flat_map(|path| path.canonicalize()).collect()
}

/// Returns one interpreter for each requested version, oldest first, or else the default one.
pub(super) async fn select_interpreters(
    requested: &[String],
    candidates: &[PathBuf],
    runner: &ProgramRunner,
) -> Result<Vec<Interpreter>, WagonBuildError> {
    let available = interpreters::probe_all(candidates.to_vec(), runner).await;
    let missing = |name: &str| {
        let versions: Vec<String> = available.iter().map(|python| python.version.to_string()).collect();
        WagonBuildError(format!(
            "this machine has no Python {name} that the build's account can run (available: [{}]). Install it where \
             all accounts can read it and pass its path with --python, or run the command on a node",
            versions.join(", ")
        ))
    };
    let mut selected = Vec::new();
    if requested.is_empty() {
        let distance = |python: &&Interpreter| python.version.distance(DEFAULT_PYTHON_VERSION);
        let nearest = available.iter().min_by_key(distance);
        selected.push(nearest.ok_or_else(|| missing("3"))?.clone());
    }
    for name in requested {
        let found = if name.contains('/') {
            let path = Path::new(name);
            interpreters::probe(path.canonicalize().map_err(io_error("find", path))?, runner).await
        } else {
            let has_version = |python: &&Interpreter| python.version.to_string() == name.trim_start_matches("python");
            available.iter().find(has_version).cloned()
        };
        selected.push(found.ok_or_else(|| missing(name))?);
    }
    if let Some(old) = selected.iter().find(|python| python.version < MIN_VERSION) {
        let message = format!("a build needs Python {MIN_VERSION} or newer, not {}", old.version);
        return Err(WagonBuildError(message));
    }
    selected.sort_by_key(|python| python.version);
    selected.dedup_by_key(|python| python.version);
    Ok(selected)
}
