//! Loads test cases from the corpus directory.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

/// An error while reading the corpus.
#[derive(Debug, thiserror::Error)]
pub enum CorpusError {
    /// A file or directory cannot be read.
    #[error("{0} cannot be read")]
    Read(PathBuf, #[source] std::io::Error),
    /// A file is not valid JSON.
    #[error("{0} is not valid JSON")]
    Json(PathBuf, #[source] serde_json::Error),
    /// No fragment has this digest.
    #[error("there is no fragment {0}")]
    Fragment(String),
}

/// A corpus directory.
#[derive(Debug, Clone)]
pub struct Corpus {
    root: PathBuf,
}

impl Corpus {
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    /// Returns the directory of the files that cases import.
    pub fn resources(&self) -> PathBuf {
        self.root.join("resources")
    }

    /// Returns the cases of all kinds, sorted by kind and name. A kind whose directory is missing has no cases.
    ///
    /// # Errors
    /// If a directory cannot be read.
    pub fn cases(&self) -> Result<Vec<Case>, CorpusError> {
        let mut cases = Vec::new();
        for kind in ["blueprints", "snippets", "mutants"] {
            let dir = self.root.join(kind);
            if !dir.is_dir() {
                continue;
            }
            let read = |error| CorpusError::Read(dir.clone(), error);
            for entry in fs::read_dir(&dir).map_err(read)? {
                let path = entry.map_err(read)?.path();
                if path.join("case.json").is_file() {
                    cases.push(Case::new(path, Some(kind))?);
                }
            }
        }
        cases.sort_by(|left, right| left.name.cmp(&right.name));
        Ok(cases)
    }

    /// Finds cases recursively below a directory, and sorts them by directory name.
    ///
    /// # Errors
    /// If a directory cannot be read.
    pub fn cases_below(dir: &Path) -> Result<Vec<Case>, CorpusError> {
        let mut cases = Vec::new();
        let mut pending = vec![dir.to_owned()];
        while let Some(dir) = pending.pop() {
            if dir.join("case.json").is_file() {
                cases.push(Case::new(dir, None)?);
                continue;
            }
            let read = |error| CorpusError::Read(dir.clone(), error);
            for entry in fs::read_dir(&dir).map_err(read)? {
                let entry = entry.map_err(read)?;
                // Symlinks are not followed, because they may form a cycle.
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    pending.push(entry.path());
                }
            }
        }
        cases.sort_by(|left, right| left.name.cmp(&right.name));
        Ok(cases)
    }

    /// Replaces the `$fragment` references in `expected` with the contents of the fragments.
    ///
    /// # Errors
    /// If a fragment does not exist.
    pub fn with_fragments(&self, mut expected: Value) -> Result<Value, CorpusError> {
        for section in expected
            .as_object_mut()
            .into_iter()
            .flat_map(serde_json::Map::values_mut)
        {
            let Some(digest) = section.get("$fragment").and_then(Value::as_str) else {
                continue;
            };
            let name = digest
                .get(..16)
                .ok_or_else(|| CorpusError::Fragment(digest.to_owned()))?;
            *section = read_json(&self.root.join("fragments").join(format!("{name}.json")))?;
        }
        Ok(expected)
    }
}

/// A test case.
#[derive(Debug, Clone)]
pub struct Case {
    /// The directory name, prefixed with the kind if the case is part of a corpus.
    pub name: String,
    pub dir: PathBuf,
    /// The contents of `case.json`.
    pub description: Value,
}

impl Case {
    fn new(dir: PathBuf, kind: Option<&str>) -> Result<Self, CorpusError> {
        let name = dir
            .file_name()
            .map(|name| name.to_string_lossy().into_owned())
            .unwrap_or_default();
        let description = read_json(&dir.join("case.json"))?;
        let name = kind.map_or_else(|| name.clone(), |kind| format!("{kind}/{name}"));
        Ok(Self { name, dir, description })
    }

    /// Returns the name of the main file.
    pub fn main(&self) -> &str {
        self.description["main"].as_str().unwrap_or("blueprint.yaml")
    }

    /// Returns whether the expected plan uses the compact form for operations.
    pub fn is_compact(&self) -> bool {
        self.description["compact"] == true
    }

    /// Returns whether features are checked against the DSL version.
    pub fn validates_version(&self) -> bool {
        self.description["options"]["validate_version"] != false
    }

    /// Reads a JSON file of the case, if it exists.
    ///
    /// # Errors
    /// If the file exists but cannot be read.
    pub fn file(&self, name: &str) -> Result<Option<Value>, CorpusError> {
        let path = self.dir.join(name);
        if path.is_file() {
            read_json(&path).map(Some)
        } else {
            Ok(None)
        }
    }
}

fn read_json(path: &Path) -> Result<Value, CorpusError> {
    let text = fs::read_to_string(path).map_err(|error| CorpusError::Read(path.to_owned(), error))?;
    serde_json::from_str(&text).map_err(|error| CorpusError::Json(path.to_owned(), error))
}
