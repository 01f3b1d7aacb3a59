//! Locates the third-party Python programs that `deploy/test` installs.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;

use crate::{TestCluster, package_dir};

/// Returns the path of an executable in one of the virtualenvs.
///
/// # Panics
/// If it does not exist.
#[must_use]
pub fn python_program(environment: &str, program: &str) -> PathBuf {
    let path = cache_dir().join(environment).join("bin").join(program);
    assert!(
        path.exists(),
        "{} does not exist: run the test with `deploy/test --only`, which creates it",
        path.display()
    );
    path
}

/// Returns the path of the wagon in a subdirectory of the cache.
///
/// # Panics
/// If there is none.
#[must_use]
pub fn wagon(dir: &str) -> PathBuf {
    let dir = cache_dir().join(dir);
    let missing = || panic!("there is no wagon in {}: run `deploy/test` to create it", dir.display());
    find_wagon(&dir).unwrap_or_else(missing)
}

pub(crate) fn find_wagon(dir: &Path) -> Option<PathBuf> {
    let mut files = std::fs::read_dir(dir).ok()?.flatten().map(|entry| entry.path());
    files.find(|file| file.extension().is_some_and(|extension| extension == "wgn"))
}

/// Returns the location of a file that `deploy/test` has installed, given its path relative to the cache directory.
#[must_use]
pub fn cached(path: &str) -> PathBuf {
    cache_dir().join(path)
}

fn cache_dir() -> PathBuf {
    let home = || PathBuf::from(std::env::var_os("HOME").unwrap_or_default()).join(".cache");
    std::env::var_os("XDG_CACHE_HOME")
        .map_or_else(home, PathBuf::from)
        .join("conclave")
}

impl TestCluster {
    /// Runs a script from `clients/` with Cloudify's Python client. The script receives the nodes' addresses and the
    /// administrator's credentials as a JSON argument.
    ///
    /// # Panics
    /// If the script fails.
    pub fn run_client(&self, script: &str) {
        let addresses: Vec<_> = self.cluster.nodes().into_iter().map(|node| node.address).collect();
        let managers: Vec<_> = (1..)
            .take(addresses.len())
            .map(|number| self.cluster.manager(number).map(|manager| manager.pid))
            .collect();
        let admin = self.cluster.admin();
        let cluster = json!({
            "addresses": addresses, "port": self.cluster.rest_port(), "ca": self.cluster.ca_file(),
            "username": admin.username, "password": admin.password, "managers": managers, "program": crate::program(),
        });
        let output = Command::new(python_program("cloudify-7.0.5", "python"))
            .arg(package_dir().join("clients").join(script))
            .arg(cluster.to_string())
            .output()
            .expect("failed to start Python");
        if !output.status.success() {
            self.fail(&String::from_utf8_lossy(&output.stderr));
        }
    }
}
