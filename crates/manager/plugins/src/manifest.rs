//! The manifest of an environment, which lists what it must contain. All functions block.
//!
//! An environment is derived from a wagon and from a Python that the system can replace. A power cut or an upgrade
//! would otherwise leave one that looks complete, and in which every operation fails.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::store::ID_FILE;

pub(crate) const FILE: &str = "conclave-manifest.json";
/// The manager hashes the files, so their size is limited. A sparse file can have terabytes without using any space.
const MAX_GIGABYTES: u64 = 16;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// The major and minor version of Python.
    pub(crate) python: (u32, u32),
    /// The packages of another environment that this one imports.
    pub(crate) base_packages: Option<PathBuf>,
    /// The size and the hash of each file, by its relative path.
    files: BTreeMap<String, (u64, String)>,
}

/// How thoroughly files are compared with a manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Comparison {
    Sizes,
    Contents,
}

/// Why an environment must be built again.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Damage {
    #[error("{} cannot be read: {}", .0.display(), .1)]
    Unreadable(PathBuf, io::Error),
    #[error("{} has changed", .0.display())]
    Changed(PathBuf),
    #[error("its interpreter does not work any more: {0}")]
    Interpreter(String),
    #[error("its base environment in {} is gone or damaged", .0.display())]
    Base(PathBuf),
}

/// Identifies the program behind the path of an interpreter. It changes when the system's Python is upgraded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct InterpreterStamp(Option<(u64, u64, i64)>);

impl InterpreterStamp {
    pub(crate) fn of(python: &Path) -> Self {
        let program = python.metadata().ok();
        Self(program.map(|program| (program.dev(), program.ino(), program.ctime())))
    }
}

impl Manifest {
    /// Lists the files of a complete environment.
    pub(crate) fn create(dir: &Path, python: (u32, u32), base_packages: Option<PathBuf>) -> io::Result<Self> {
        let mut files = BTreeMap::new();
        let mut total_size = 0_u64;
        let mut pending = vec![PathBuf::new()];
        while let Some(directory) = pending.pop() {
            for entry in dir.join(&directory).read_dir()? {
                let entry = entry?;
                let relative = directory.join(entry.file_name());
                let kind = entry.file_type()?;
                // Python replaces these files itself when they are outdated.
                if kind.is_dir() && entry.file_name() != "__pycache__" {
                    pending.push(relative);
                } else if let Some(name) = relative
                    .to_str()
                    .filter(|name| kind.is_file() && ![FILE, ID_FILE].contains(name))
                {
                    let size = entry.metadata()?.len();
                    total_size = total_size.saturating_add(size);
                    if total_size > MAX_GIGABYTES << 30 {
                        return Err(io::Error::other(format!(
                            "the environment exceeds {MAX_GIGABYTES} GB at {name}"
                        )));
                    }
                    files.insert(name.to_owned(), (size, hash(&entry.path())?));
                }
            }
        }
        Ok(Self {
            python,
            base_packages,
            files,
        })
    }

    /// Reads the manifest of an environment. Those of releases 1 to 3 have none.
    pub(crate) fn read(dir: &Path) -> Result<Option<Self>, Damage> {
        let path = dir.join(FILE);
        let parsed = std::fs::read(&path).and_then(|text| Ok(serde_json::from_slice(&text)?));
        match parsed {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            parsed => parsed.map(Some).map_err(|error| Damage::Unreadable(path, error)),
        }
    }

    pub(crate) fn compare(&self, dir: &Path, comparison: Comparison) -> Result<(), Damage> {
        for (name, (size, expected_hash)) in &self.files {
            let path = dir.join(name);
            let is_same = || {
                let has_size = path.symlink_metadata()?.len() == *size;
                io::Result::Ok(has_size && (comparison == Comparison::Sizes || hash(&path)? == *expected_hash))
            };
            match is_same() {
                Ok(true) => {}
                Ok(false) => return Err(Damage::Changed(path)),
                Err(error) => return Err(Damage::Unreadable(path, error)),
            }
        }
        Ok(())
    }
}

/// Checks an environment that has no manifest, given the directory of its packages for the interpreter's current
/// version. A power cut leaves empty files, and no package has empty metadata.
pub(crate) fn check_installed_packages(packages: &Path) -> Result<(), Damage> {
    let unreadable = |error| Damage::Unreadable(packages.to_owned(), error);
    for entry in packages.read_dir().map_err(unreadable)? {
        let package = entry.map_err(unreadable)?.path();
        let metadata = package.join("METADATA");
        let is_installation = package.extension().is_some_and(|extension| extension == "dist-info");
        if is_installation && !metadata.metadata().is_ok_and(|file| file.len() > 0) {
            return Err(Damage::Changed(metadata));
        }
    }
    Ok(())
}

fn hash(path: &Path) -> io::Result<String> {
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(std::fs::File::open(path)?)?;
    Ok(hasher.finalize().to_hex()[..32].to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_huge_sparse_file_is_not_hashed() {
        let dir = tempfile::tempdir().unwrap();
        let file = std::fs::File::create(dir.path().join("sparse")).unwrap();
        file.set_len(1 << 40).unwrap();
        let error = Manifest::create(dir.path(), (3, 11), None).unwrap_err();
        assert_eq!(error.to_string(), "the environment exceeds 16 GB at sparse");
    }
}
