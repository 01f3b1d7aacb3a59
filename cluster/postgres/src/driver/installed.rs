//! Which of the installed versions of PostgreSQL is used: the one that fits the data.

use std::path::{Path, PathBuf};

use crate::DatabaseError;

/// Where Debian's packages put them, one folder a major version.
const ROOT: &str = "/usr/lib/postgresql";

/// The programs on this machine, as they were at the start.
#[derive(Debug, Clone)]
pub(crate) struct Installed {
    /// Where there are no data, or none of the versions fits: then PostgreSQL says what is wrong.
    fallback: PathBuf,
    /// By major version, the oldest first; none where a folder is configured.
    versions: Vec<(u32, PathBuf)>,
}

impl Installed {
    pub(crate) fn find(configured: Option<&Path>) -> Result<Self, DatabaseError> {
        match configured {
            Some(bin) => Ok(Self {
                fallback: bin.to_owned(),
                versions: Vec::new(),
            }),
            None => Self::below(Path::new(ROOT)),
        }
    }

    fn below(root: &Path) -> Result<Self, DatabaseError> {
        let folders = std::fs::read_dir(root).into_iter().flatten().flatten();
        let versions =
            folders.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path().join("bin"))));
        let mut versions: Vec<(u32, PathBuf)> = versions.filter(|(_, bin)| bin.join("postgres").exists()).collect();
        versions.sort();
        let (_, fallback) = versions
            .last()
            .cloned()
            .ok_or_else(|| DatabaseError::NotInstalled(root.to_owned()))?;
        Ok(Self { fallback, versions })
    }

    /// The programs for a data directory. Asked each time: a copy of the primary has the primary's version.
    pub(crate) fn fitting(&self, data: &Path) -> &Path {
        let wanted = version_of(data);
        let found = self.versions.iter().find(|(version, _)| Some(*version) == wanted);
        found.map_or(&self.fallback, |(_, bin)| bin)
    }

    /// The newest version and its programs, if it is newer than the data.
    pub(crate) fn newer(&self, data: &Path) -> Option<&(u32, PathBuf)> {
        let present = version_of(data)?;
        self.versions.last().filter(|(version, _)| *version > present)
    }
}

/// The major version of a data directory.
pub(crate) fn version_of(data: &Path) -> Option<u32> {
    std::fs::read_to_string(data.join("PG_VERSION"))
        .ok()?
        .trim()
        .parse()
        .ok()
}

/// The folder of PostgreSQL's programs for a node: the configured one, else the one that fits its data, else the newest.
///
/// # Errors
/// When none is configured and none is installed.
pub fn programs_dir(data_dir: &Path, configured: Option<&Path>) -> Result<PathBuf, DatabaseError> {
    Ok(Installed::find(configured)?
        .fitting(&data_dir.join("postgres/data"))
        .to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_version_beside_the_one_in_use_is_named_and_not_taken() {
        let (root, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let bin = |version: u32| root.path().join(format!("{version}/bin"));
        assert!(Installed::below(root.path()).is_err());
        for (version, program) in [(9, "postgres"), (15, "postgres"), (17, "postgres"), (18, "psql")] {
            std::fs::create_dir_all(bin(version)).unwrap();
            std::fs::write(bin(version).join(program), "").unwrap();
        }
        let installed = Installed::below(root.path()).unwrap();
        assert_eq!(
            (installed.fitting(data.path()), installed.newer(data.path())),
            (&*bin(17), None)
        );
        std::fs::write(data.path().join("PG_VERSION"), "15\n").unwrap();
        assert_eq!(installed.fitting(data.path()), bin(15));
        assert_eq!(installed.newer(data.path()), Some(&(17, bin(17))));
    }
}
