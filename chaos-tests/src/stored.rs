//! Clusters that an earlier build has stored, opened by the build of today.

use std::path::Path;
use std::process::Command;

use conclave_localcluster::{Layout, LocalCluster, Spec};

use crate::cluster::open_folder;
use crate::{AddressLock, Quiet, TestCluster, program};

impl TestCluster {
    /// Starts the three nodes whose folder, as `conclave-local` keeps it, is in this archive.
    ///
    /// # Panics
    /// When the archive cannot be unpacked, or the nodes do not come up.
    pub async fn stored(archive: &Path) -> Self {
        let addresses = AddressLock::wait().await;
        conclave_net::install_crypto_provider();
        let dir = open_folder();
        let spec = Spec {
            nodes: 3,
            dir: dir.path().join("cluster"),
            program: program(),
            config: serde_json::Map::new(),
        };
        unpack(archive, &spec.dir);
        for number in 1..=spec.nodes {
            move_here(&Layout::new(&spec.dir), number);
        }
        let started = LocalCluster::up(&spec, &Quiet).await;
        Self::healthy(started, dir, Vec::new(), addresses).await
    }
}

/// The files belong to the servers' accounts, which have other numbers on each machine: `tar` goes by their names.
fn unpack(archive: &Path, dir: &Path) {
    std::fs::create_dir(dir).expect("the cluster's folder");
    let unpacking = Command::new("tar")
        .args(["--extract", "--strip-components=1", "--file"])
        .arg(archive)
        .arg("--directory")
        .arg(dir)
        .output()
        .expect("tar is installed");
    let said = String::from_utf8_lossy(&unpacking.stderr);
    assert!(unpacking.status.success(), "{}: {said}", archive.display());
}

/// Tells a node where its data lies now, and which PostgreSQL has written it.
fn move_here(layout: &Layout, number: u8) {
    let node = layout.node(number);
    let (file, data) = (node.config_file(), node.data_dir());
    let version = std::fs::read_to_string(data.join("postgres/data/PG_VERSION")).expect("a database");
    let programs = format!("/usr/lib/postgresql/{}/bin", version.trim());
    let text = std::fs::read_to_string(&file).expect("the node's configuration");
    let kept = text.lines().filter(|line| !line.starts_with("data_dir:"));
    let moved = [
        format!("data_dir: {}", data.display()),
        format!("postgres_bin_dir: {programs}"),
    ];
    let lines: Vec<&str> = kept.chain(moved.iter().map(String::as_str)).collect();
    std::fs::write(&file, lines.join("\n") + "\n").expect("the node's configuration can be written");
}
