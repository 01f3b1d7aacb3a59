//! Starts the current build on cluster data that an earlier build wrote.

use std::path::Path;
use std::process::Command;

use conclave_localcluster::{ClusterSpec, Layout, LocalCluster};

use crate::cluster::{Nodes, accessible_tempdir};
use crate::{AddressLock, Quiet, TestCluster, program};

/// The directory in which the archived clusters ran. The paths of their backups are below it.
const RECORDED_DIR: &str = "/var/lib/conclave/released";

impl TestCluster {
    /// Starts three nodes from an archive of a `conclave local` cluster directory, with additional configuration keys.
    ///
    /// # Panics
    /// If the archive cannot be unpacked or the nodes do not start.
    pub async fn from_archive(archive: &Path, config: serde_json::Map<String, serde_json::Value>) -> Self {
        let addresses = AddressLock::wait().await;
        conclave_net::install_crypto_provider();
        let dir = accessible_tempdir();
        let spec = ClusterSpec {
            nodes: 3,
            dir: dir.path().join("cluster"),
            program: program(),
            config,
        };
        unpack(archive, &spec.dir);
        let started = LocalCluster::up(&spec, &Quiet).await;
        Self::adopt_and_wait(started, dir, Vec::new(), addresses).await
    }

    /// Like [`Self::from_archive`], but starts no node.
    ///
    /// # Panics
    /// If the archive cannot be unpacked.
    pub async fn stopped_from_archive(archive: &Path) -> Self {
        let addresses = AddressLock::wait().await;
        conclave_net::install_crypto_provider();
        let dir = accessible_tempdir();
        let cluster_dir = dir.path().join("cluster");
        unpack(archive, &cluster_dir);
        let layout = Layout::new(&cluster_dir);
        let text = std::fs::read(layout.metadata_file()).expect("failed to read the cluster's description");
        let mut metadata: serde_json::Value = serde_json::from_slice(&text).expect("the description is JSON");
        metadata["program"] = serde_json::json!(program());
        std::fs::write(layout.metadata_file(), metadata.to_string()).expect("failed to write the description");
        let cluster = LocalCluster::load(&cluster_dir).expect("failed to load the cluster");
        let disks = Vec::new();
        Self::new(cluster, Nodes::Own { disks, addresses }, dir)
    }
}

/// Unpacks the archive with `tar`, which restores owners by name. The files belong to the servers' system users, whose
/// UIDs differ between machines.
fn unpack(archive: &Path, dir: &Path) {
    std::fs::create_dir(dir).expect("failed to create the cluster's directory");
    let unpacking = Command::new("tar")
        .args(["--extract", "--strip-components=1", "--file"])
        .arg(archive)
        .arg("--directory")
        .arg(dir)
        .output()
        .expect("tar is installed");
    let stderr = String::from_utf8_lossy(&unpacking.stderr);
    assert!(unpacking.status.success(), "{}: {stderr}", archive.display());
    for number in 1..=3 {
        relocate_node(&Layout::new(dir), number);
    }
}

/// Updates a node's configuration with its new directories and the PostgreSQL version that wrote the data.
fn relocate_node(layout: &Layout, number: u8) {
    let node = layout.node(number);
    let file = node.config_file();
    let data = node.data_dir();
    let version = std::fs::read_to_string(data.join("postgres/data/PG_VERSION")).expect("failed to read PG_VERSION");
    let postgres_bin_dir = format!("/usr/lib/postgresql/{}/bin", version.trim());
    let text = std::fs::read_to_string(&file).expect("failed to read the node configuration");
    let text = text.replace(RECORDED_DIR, &layout.dir().to_string_lossy());
    let kept = text.lines().filter(|line| !line.starts_with("data_dir:"));
    let moved = [
        format!("data_dir: {}", data.display()),
        format!("postgres_bin_dir: {postgres_bin_dir}"),
    ];
    let lines: Vec<&str> = kept.chain(moved.iter().map(String::as_str)).collect();
    std::fs::write(&file, lines.join("\n") + "\n").expect("failed to write the node configuration");
}
