//! Finds the installed PostgreSQL versions and selects the one that matches the data directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::{DatabaseError, output_tail, server_inquiry};

/// Where Debian's packages install PostgreSQL, with one directory per major version.
const ROOT: &str = "/usr/lib/postgresql";
/// The prefixes of the other distributions' directories, which end with the major version: PostgreSQL's own RPM
/// packages, and SUSE's.
const VERSIONED_PREFIXES: [&str; 2] = ["/usr/pgsql-", "/usr/lib/postgresql"];
/// Where a single version is installed: by Red Hat's packages, and from source.
const UNVERSIONED_DIRS: [&str; 2] = ["/usr/bin", "/usr/local/pgsql/bin"];
/// Earlier versions lack `client_connection_check_interval` and `pg_read_all_data`.
const SUPPORTED_VERSIONS: std::ops::Range<u32> = 14..40;

/// The PostgreSQL versions that were installed on this machine at startup.
#[derive(Debug, Clone)]
pub(crate) struct InstalledVersions {
    /// The binaries to use if there is no data directory or no version matches it. In the latter case PostgreSQL
    /// reports the mismatch.
    fallback: PathBuf,
    /// Binary directories by major version.
    versions: BTreeMap<u32, PathBuf>,
}

impl InstalledVersions {
    /// Finds the packaged installations and the configured ones, which take precedence.
    pub(crate) fn find(configured: Option<&Path>) -> Result<Self, DatabaseError> {
        match Self::find_in(Path::new(ROOT), configured) {
            Err(missing) if configured.is_none() => {
                let others = other_distributions(Path::new("/"));
                let fallback = others.values().next_back().cloned().ok_or(missing)?;
                Ok(Self {
                    fallback,
                    versions: others,
                })
            }
            found => found,
        }
    }

    fn find_in(root: &Path, configured: Option<&Path>) -> Result<Self, DatabaseError> {
        let dirs = std::fs::read_dir(root).into_iter().flatten().flatten();
        let versions =
            dirs.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path().join("bin"))));
        let mut versions: BTreeMap<u32, PathBuf> = versions.filter(|(_, bin)| bin.join("postgres").exists()).collect();
        let configured: Vec<PathBuf> = configured.into_iter().flat_map(std::env::split_paths).collect();
        let newest = configured.last().or(versions.values().next_back()).cloned();
        let fallback = newest.ok_or_else(|| DatabaseError::NotInstalled(root.to_owned()))?;
        for bin in configured {
            match version_in(&bin) {
                Some(version) => drop(versions.insert(version, bin)),
                // Falling back to another installation would hide a configuration mistake.
                None => return Err(DatabaseError::NotInstalled(bin)),
            }
        }
        Ok(Self { fallback, versions })
    }

    /// Returns the binary directory of a major version.
    pub(crate) fn bin_dir(&self, version: u32) -> Result<&Path, DatabaseError> {
        let missing = format!(
            "PostgreSQL {version} is not installed on this node: install it or set postgres_bin_dir, then restart \
             the node"
        );
        let found = self.versions.get(&version).map(PathBuf::as_path);
        found.ok_or(DatabaseError::Unexpected(missing))
    }

    /// Returns a set that contains only the given version.
    pub(crate) fn only(&self, version: u32) -> Result<Self, DatabaseError> {
        Ok(Self {
            fallback: self.bin_dir(version)?.to_owned(),
            versions: BTreeMap::new(),
        })
    }

    /// Returns the binary directory that matches a data directory. The result is not cached, because a clone has the
    /// primary's version.
    pub(crate) fn bin_dir_for_data(&self, data: &Path) -> &Path {
        let found = version_of(data).and_then(|version| self.versions.get(&version));
        found.unwrap_or(&self.fallback)
    }

    /// Returns the newest installed version if it is newer than the data directory.
    pub(crate) fn newer_version(&self, data: &Path) -> Option<u32> {
        let current = version_of(data)?;
        self.versions
            .keys()
            .copied()
            .next_back()
            .filter(|version| *version > current)
    }
}

/// Finds the installations of distributions other than Debian, below the file system root `root`.
fn other_distributions(root: &Path) -> BTreeMap<u32, PathBuf> {
    let versioned =
        SUPPORTED_VERSIONS.flat_map(|version| VERSIONED_PREFIXES.map(|prefix| format!("{prefix}{version}/bin")));
    let dirs = UNVERSIONED_DIRS.map(str::to_owned).into_iter().chain(versioned);
    let dirs = dirs
        .map(|dir| root.join(dir.trim_start_matches('/')))
        .filter(|dir| dir.join("postgres").exists());
    dirs.filter_map(|dir| Some((version_in(&dir)?, dir)))
        .filter(|(version, _)| SUPPORTED_VERSIONS.contains(version))
        .collect()
}

/// The version of an installation.
pub struct ProgramVersion {
    pub major: u32,
    /// The program's own description, such as `postgres (PostgreSQL) 17.2 (Debian …)`.
    pub description: String,
}

impl ProgramVersion {
    /// Asks the server's program in a directory for its version.
    ///
    /// # Errors
    /// Fails if the program does not run, or names no version.
    pub fn of(bin: &Path) -> Result<Self, DatabaseError> {
        let output = server_inquiry(bin).arg("--version").output();
        let output = output.map_err(DatabaseError::file("run", bin.join("postgres")))?;
        let description = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        let version = description.split_whitespace().nth(2).unwrap_or_default();
        let digits = version.split(|character: char| !character.is_ascii_digit()).next();
        match digits.and_then(|digits| digits.parse().ok()) {
            Some(major) => Ok(Self { major, description }),
            None => Err(DatabaseError::Program {
                program: "postgres --version",
                output: format!("{}: {}", output.status, output_tail(&output.stderr)),
            }),
        }
    }
}

fn version_in(bin: &Path) -> Option<u32> {
    ProgramVersion::of(bin).ok().map(|version| version.major)
}

/// Returns the major version of a data directory.
pub(crate) fn version_of(data: &Path) -> Option<u32> {
    std::fs::read_to_string(data.join("PG_VERSION"))
        .ok()?
        .trim()
        .parse()
        .ok()
}

/// Returns a node's PostgreSQL binary directory. It prefers the version that matches the node's data, then the
/// configured one, then the newest.
///
/// # Errors
/// Fails if PostgreSQL is not installed or a configured directory does not contain it.
pub fn programs_dir(data_dir: &Path, configured: Option<&Path>) -> Result<PathBuf, DatabaseError> {
    Ok(InstalledVersions::find(configured)?
        .bin_dir_for_data(&data_dir.join("postgres/data"))
        .to_owned())
}

/// Returns the binary directory of a major version, or `None` if that version is not installed.
///
/// # Errors
/// Fails if a configured directory does not contain PostgreSQL.
pub fn programs_dir_of(version: u32, configured: Option<&Path>) -> Result<Option<PathBuf>, DatabaseError> {
    match InstalledVersions::find(configured) {
        Err(_) if configured.is_none() => Ok(None),
        installed => Ok(installed?.versions.remove(&version)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_distributions_are_found() {
        let debian = InstalledVersions::find(None).unwrap();
        let (version, real) = debian.versions.last_key_value().unwrap();
        for dir in [
            format!("usr/pgsql-{version}/bin"),
            format!("usr/lib/postgresql{version}/bin"),
            "usr/bin".into(),
        ] {
            let root = tempfile::tempdir().unwrap();
            let bin = root.path().join(dir);
            std::fs::create_dir_all(&bin).unwrap();
            std::os::unix::fs::symlink(real.join("postgres"), bin.join("postgres")).unwrap();
            assert_eq!(other_distributions(root.path()), BTreeMap::from([(*version, bin)]));
        }
    }

    #[test]
    fn newer_installed_version_is_reported_but_not_used() {
        let root = tempfile::tempdir().unwrap();
        let data = tempfile::tempdir().unwrap();
        let bin = |version: u32| root.path().join(format!("{version}/bin"));
        assert!(InstalledVersions::find_in(root.path(), None).is_err());
        for (version, program) in [(9, "postgres"), (15, "postgres"), (17, "postgres"), (18, "psql")] {
            std::fs::create_dir_all(bin(version)).unwrap();
            std::fs::write(bin(version).join(program), "").unwrap();
        }
        let installed = InstalledVersions::find_in(root.path(), None).unwrap();
        assert_eq!(
            (
                installed.bin_dir_for_data(data.path()),
                installed.newer_version(data.path())
            ),
            (&*bin(17), None)
        );
        std::fs::write(data.path().join("PG_VERSION"), "15\n").unwrap();
        assert_eq!(installed.bin_dir_for_data(data.path()), bin(15));
        assert_eq!(installed.newer_version(data.path()), Some(17));

        let own = root.path().join("own");
        std::fs::create_dir(&own).unwrap();
        assert!(InstalledVersions::find_in(root.path(), Some(&own)).is_err());
        let debian = InstalledVersions::find(None).unwrap();
        let (version, real) = debian.versions.first_key_value().unwrap();
        std::os::unix::fs::symlink(real.join("postgres"), own.join("postgres")).unwrap();
        assert_eq!(
            InstalledVersions::find_in(root.path(), Some(&own))
                .unwrap()
                .bin_dir(*version)
                .unwrap(),
            own
        );
    }
}
