//! Selects the libraries that a server loads when it starts (docs/development/postgres.md#package-updates).
//!
//! PostgreSQL loads any other library in each session that needs it. After a package update, that is the library of
//! the new minor version, which may need symbols that the running server lacks.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use conclave_status::details::ParameterStatus;

pub(crate) const PARAMETER: &str = ParameterStatus::PRELOADED_LIBRARIES;

const PLPGSQL: &str = "plpgsql";
const WAL_RECEIVER: &str = "libpqwalreceiver";
/// The libraries that the managers' schema and replication need.
pub(crate) const ESSENTIAL: [&str; 3] = [PLPGSQL, WAL_RECEIVER, "pg_trgm"];
const TEXT_SEARCH: &str = "dict_snowball";
/// The prefix of the conversions between the database's encoding and a client's.
const CONVERSION_PREFIX: &str = "utf8_and_";
/// It adds about 40 MB to the postmaster, so only a server with `jit = on` loads it.
const JIT_PROVIDER: &str = "llvmjit";

/// The distributions' library directories, relative to the parent of the directory of the programs.
const LIBRARY_DIRS: [&str; 6] = [
    "lib",
    "lib64",
    "lib/postgresql",
    "lib64/postgresql",
    "lib/pgsql",
    "lib64/pgsql",
];

/// A set of libraries, by their names without a directory and a suffix.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Libraries(pub(crate) BTreeSet<String>);

impl Libraries {
    /// Returns the installed libraries that a node's server should preload. `bin` is the directory of the programs.
    pub(crate) fn wanted(bin: &Path, uses_jit: bool) -> Self {
        let mut names = installed(bin);
        names.retain(|name| match name.as_str() {
            JIT_PROVIDER => uses_jit,
            TEXT_SEARCH => true,
            name => ESSENTIAL.contains(&name) || name.starts_with(CONVERSION_PREFIX),
        });
        Self(names)
    }

    pub(crate) fn parse(setting: &str) -> Self {
        let names = setting.split(',').map(str::trim).filter(|name| !name.is_empty());
        Self(names.map(str::to_owned).collect())
    }

    /// Returns the value of [`PARAMETER`].
    pub(crate) fn setting(&self) -> String {
        Vec::from_iter(self.0.iter().map(String::as_str)).join(",")
    }

    pub(crate) fn without(&self, other: &Self) -> Self {
        Self(&self.0 - &other.0)
    }

    pub(crate) fn has_essential(&self) -> bool {
        ESSENTIAL.iter().any(|name| self.0.contains(*name))
    }

    /// Returns the library that the server names as the reason for its exit. `log` is the output of one start.
    pub(crate) fn cause_of_exit(&self, log: &str) -> Option<&str> {
        let (_, message) = log.lines().find_map(|line| line.split_once("FATAL:"))?;
        // The message quotes the library's path, or its name if there is no such file.
        let quoted = Path::new(message.split('"').nth(1)?);
        let name = quoted.file_stem()?.to_str()?;
        self.0.get(name).map(String::as_str)
    }
}

/// Returns the command-line option with which a temporary server preloads the libraries that the schema needs.
pub fn preload_option(bin: &Path) -> String {
    let mut names = installed(bin);
    names.retain(|name| ESSENTIAL.contains(&name.as_str()) && name != WAL_RECEIVER);
    format!("--{PARAMETER}={}", Libraries(names).setting())
}

/// Lists an installation's libraries. If their directory is unknown, it returns the two that every installation has.
fn installed(bin: &Path) -> BTreeSet<String> {
    let Some(entries) = library_dir(bin).and_then(|dir| std::fs::read_dir(dir).ok()) else {
        return [PLPGSQL, WAL_RECEIVER].map(str::to_owned).into();
    };
    let file_names = entries.flatten().map(|entry| entry.file_name());
    let library_name = |file_name: std::ffi::OsString| Some(file_name.to_str()?.strip_suffix(".so")?.to_owned());
    file_names.filter_map(library_name).collect()
}

/// Like PostgreSQL, this starts from the real location of the server's program. Not every system has `pg_config`.
fn library_dir(bin: &Path) -> Option<PathBuf> {
    let program = bin.join("postgres").canonicalize().ok()?;
    let prefix = program.parent()?.parent()?;
    let mut candidates = LIBRARY_DIRS.iter().map(|dir| prefix.join(dir));
    candidates.find(|dir| dir.join(format!("{PLPGSQL}.so")).exists())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_installed_libraries_are_preloaded() {
        for library_dir in ["lib", "lib64/pgsql"] {
            let root = tempfile::tempdir().unwrap();
            let bin = root.path().join("bin");
            let lib = root.path().join(library_dir);
            std::fs::create_dir_all(&bin).unwrap();
            std::fs::create_dir_all(&lib).unwrap();
            std::fs::write(bin.join("postgres"), "").unwrap();
            assert_eq!(Libraries::wanted(&bin, true).setting(), "libpqwalreceiver,plpgsql");

            for name in ["plpgsql", "libpqwalreceiver", "utf8_and_win", "llvmjit", "sepgsql"] {
                std::fs::write(lib.join(format!("{name}.so")), "").unwrap();
            }
            let without_jit = Libraries::wanted(&bin, false);
            assert_eq!(without_jit.setting(), "libpqwalreceiver,plpgsql,utf8_and_win");
            assert_eq!(Libraries::wanted(&bin, true).without(&without_jit).setting(), "llvmjit");
            assert_eq!(preload_option(&bin), "--shared_preload_libraries=plpgsql");
        }
    }

    #[test]
    fn the_log_names_the_library_that_has_stopped_a_start() {
        let libraries = Libraries::parse("pg_trgm, plpgsql");
        for (message, expected) in [
            (
                r#"could not load library "/lib/plpgsql.so": undefined symbol: x"#,
                Some("plpgsql"),
            ),
            (
                r#"could not access file "pg_trgm": No such file or directory"#,
                Some("pg_trgm"),
            ),
            (
                r#"incompatible library "/lib/pg_trgm.so": version mismatch"#,
                Some("pg_trgm"),
            ),
            (r#"could not open file "global/pg_control": Permission denied"#, None),
            ("could not map anonymous shared memory", None),
        ] {
            let log = format!("12:00 [7] FATAL:  {message}\n12:00 [7] LOG:  database system is shut down\n");
            assert_eq!(libraries.cause_of_exit(&log), expected, "{message}");
        }
    }
}
