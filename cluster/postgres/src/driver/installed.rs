//! Which of the installed versions of PostgreSQL is used: the one that fits the data.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::DatabaseError;

/// Where Debian's packages put them, one folder a major version.
const ROOT: &str = "/usr/lib/postgresql";

/// The programs on this machine, as they were at the start.
#[derive(Debug, Clone)]
pub(crate) struct Installed {
    /// Where there are no data, or none of the versions fits: then PostgreSQL says what is wrong.
    fallback: PathBuf,
    /// By major version.
    versions: BTreeMap<u32, PathBuf>,
}

impl Installed {
    /// Debian's, and the configured ones, which go before them.
    pub(crate) fn find(configured: Option<&Path>) -> Result<Self, DatabaseError> {
        Self::below(Path::new(ROOT), configured)
    }

    fn below(root: &Path, configured: Option<&Path>) -> Result<Self, DatabaseError> {
        let folders = std::fs::read_dir(root).into_iter().flatten().flatten();
        let versions =
            folders.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path().join("bin"))));
        let mut versions: BTreeMap<u32, PathBuf> = versions.filter(|(_, bin)| bin.join("postgres").exists()).collect();
        let configured: Vec<PathBuf> = configured.into_iter().flat_map(std::env::split_paths).collect();
        let newest = configured.last().or(versions.values().next_back()).cloned();
        let fallback = newest.ok_or_else(|| DatabaseError::NotInstalled(root.to_owned()))?;
        for bin in configured {
            match version_in(&bin) {
                Some(version) => drop(versions.insert(version, bin)),
                // A slip in the configuration is not to be covered up by another PostgreSQL.
                None => return Err(DatabaseError::NotInstalled(bin)),
            }
        }
        Ok(Self { fallback, versions })
    }

    /// The programs of a major version.
    pub(crate) fn of(&self, version: u32) -> Result<&Path, DatabaseError> {
        let missing = format!(
            "PostgreSQL {version} is not installed on this node: install it or set postgres_bin_dir, then restart \
             the node"
        );
        let found = self.versions.get(&version).map(PathBuf::as_path);
        found.ok_or(DatabaseError::Unexpected(missing))
    }

    /// Those programs alone.
    pub(crate) fn only(&self, version: u32) -> Result<Self, DatabaseError> {
        Ok(Self {
            fallback: self.of(version)?.to_owned(),
            versions: BTreeMap::new(),
        })
    }

    /// The programs for a data directory. Asked each time: a copy of the primary has the primary's version.
    pub(crate) fn fitting(&self, data: &Path) -> &Path {
        let found = version_of(data).and_then(|version| self.versions.get(&version));
        found.unwrap_or(&self.fallback)
    }

    /// The newest version, if it is newer than the data.
    pub(crate) fn newer(&self, data: &Path) -> Option<u32> {
        let present = version_of(data)?;
        self.versions
            .keys()
            .copied()
            .next_back()
            .filter(|version| *version > present)
    }
}

/// The major version of the programs in a folder, from `postgres (PostgreSQL) 17.2 (Debian …)`.
fn version_in(bin: &Path) -> Option<u32> {
    let said = std::process::Command::new(bin.join("postgres"))
        .arg("--version")
        .output()
        .ok()?;
    let said = String::from_utf8(said.stdout).ok()?;
    let version = said.split_whitespace().nth(2)?;
    version.split(|sign: char| !sign.is_ascii_digit()).next()?.parse().ok()
}

/// The major version of a data directory.
pub(crate) fn version_of(data: &Path) -> Option<u32> {
    std::fs::read_to_string(data.join("PG_VERSION"))
        .ok()?
        .trim()
        .parse()
        .ok()
}

/// The folder of PostgreSQL's programs for a node: the one that fits its data, else the configured one, else the newest.
///
/// # Errors
/// When none is installed, or a configured one holds none.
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
        assert!(Installed::below(root.path(), None).is_err());
        for (version, program) in [(9, "postgres"), (15, "postgres"), (17, "postgres"), (18, "psql")] {
            std::fs::create_dir_all(bin(version)).unwrap();
            std::fs::write(bin(version).join(program), "").unwrap();
        }
        let installed = Installed::below(root.path(), None).unwrap();
        assert_eq!(
            (installed.fitting(data.path()), installed.newer(data.path())),
            (&*bin(17), None)
        );
        std::fs::write(data.path().join("PG_VERSION"), "15\n").unwrap();
        assert_eq!(installed.fitting(data.path()), bin(15));
        assert_eq!(installed.newer(data.path()), Some(17));

        let own = root.path().join("own");
        std::fs::create_dir(&own).unwrap();
        assert!(Installed::below(root.path(), Some(&own)).is_err());
        let debian = Installed::find(None).unwrap();
        let (version, real) = debian.versions.first_key_value().unwrap();
        std::os::unix::fs::symlink(real.join("postgres"), own.join("postgres")).unwrap();
        assert_eq!(
            Installed::below(root.path(), Some(&own)).unwrap().of(*version).unwrap(),
            own
        );
    }
}
