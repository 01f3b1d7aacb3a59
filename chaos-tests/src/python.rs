//! Programs that others have written in Python, as `deploy/test` installs them.

use std::path::PathBuf;
use std::process::Command;

use serde_json::json;

use crate::{TestCluster, package_dir};

/// A program of one of the environments.
///
/// # Panics
/// When it is not there.
#[must_use]
pub fn python_program(environment: &str, program: &str) -> PathBuf {
    let path = cache().join(environment).join("bin").join(program);
    assert!(path.exists(), "{} is not there: `deploy/test` makes it", path.display());
    path
}

/// The wagon in one of the cache's folders.
///
/// # Panics
/// When there is none.
#[must_use]
pub fn wagon(folder: &str) -> PathBuf {
    let folder = cache().join(folder);
    let mut files = std::fs::read_dir(&folder).into_iter().flatten().flatten();
    let wagon = files.find(|file| file.path().extension().is_some_and(|ending| ending == "wgn"));
    let missing = || panic!("there is no wagon in {}: `deploy/test` makes it", folder.display());
    wagon.unwrap_or_else(missing).path()
}

/// Something that `deploy/test` has installed, by its path below the cache.
#[must_use]
pub fn cached(path: &str) -> PathBuf {
    cache().join(path)
}

fn cache() -> PathBuf {
    let home = || PathBuf::from(std::env::var_os("HOME").unwrap_or_default()).join(".cache");
    std::env::var_os("XDG_CACHE_HOME")
        .map_or_else(home, PathBuf::from)
        .join("conclave")
}

impl TestCluster {
    /// Runs a script of `clients/` with Cloudify's Python client. It is told where the nodes are and who the administrator is.
    ///
    /// # Panics
    /// When it fails.
    pub fn run_client(&self, script: &str) {
        let addresses: Vec<_> = self.cluster.nodes().into_iter().map(|node| node.address).collect();
        let managers: Vec<_> = (1..)
            .take(addresses.len())
            .map(|number| self.cluster.manager(number).map(|manager| manager.pid))
            .collect();
        let admin = self.cluster.admin();
        let cluster = json!({
            "addresses": addresses, "port": self.cluster.rest_port(), "ca": self.cluster.ca_file(),
            "username": admin.username, "password": admin.password, "managers": managers,
        });
        let output = Command::new(python_program("cloudify-7.0.5", "python"))
            .arg(package_dir().join("clients").join(script))
            .arg(cluster.to_string())
            .output()
            .expect("python can be started");
        if !output.status.success() {
            self.fail(&String::from_utf8_lossy(&output.stderr));
        }
    }
}
