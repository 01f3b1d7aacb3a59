//! Tests with full disks. Writes that do not fit are rejected and reported, other work continues, and the node catches
//! up once space is free.

use std::fs;
use std::time::{Duration, Instant};

use conclave_filesync::{Expected, FileSyncError};
use conclave_testkit::{Capability, require};
use futures::TryStreamExt;

use crate::support::{Cluster, Node, random_bytes, wait};

const MIB: u64 = 1 << 20;
/// The disk space that file replication leaves free for Raft and the database.
const RESERVE: u64 = 256 * MIB;

fn read(node: &Node, path: &str) -> Vec<u8> {
    let reader = node.block_on(node.files().open(path)).unwrap();
    let pieces: Vec<bytes::Bytes> = node.block_on(reader.read_all().try_collect()).unwrap();
    pieces.concat()
}

fn count(dir: &std::path::Path) -> usize {
    fs::read_dir(dir).unwrap().count()
}

fn is_full(error: &FileSyncError) -> bool {
    matches!(error, FileSyncError::DiskFull { .. })
}

fn reports_full_disk(node: &Node) -> bool {
    node.status().error.is_some_and(|error| error.contains("bytes free"))
}

#[test]
fn node_with_full_disk_rejects_writes_serves_reads_and_catches_up() {
    if !require(Capability::Namespaces) {
        return;
    }
    let cluster = Cluster::with_small_disks(3, &[("node3", "size=420m")]);
    // A stream is stored in concurrent batches of 8 MiB. Neither batch of `large` fits into the 2 MiB that are left
    // below.
    let first = random_bytes(20 << 20, 1);
    let large = random_bytes(12 << 20, 2);
    cluster.nodes[0].put("plugins/first", &first);
    cluster.wait_until_converged();
    let node = &cluster.nodes[2];
    let other = &cluster.nodes[0];
    wait("all chunks", || node.status().chunks == other.status().chunks);
    let ballast = cluster.disk().fill_up_to(RESERVE + 2 * MIB);

    // Every kind of write is rejected before any data is written.
    let chunks = node.status().chunks;
    let version = node.version();
    let dir = cluster.dir.path().join("folder");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("large"), &large).unwrap();
    let rejected = node.block_on(node.files().put_tree("plugins/set", &dir));
    assert!(is_full(&rejected.unwrap_err()));
    let source = std::io::Cursor::new(large.clone());
    let put = node
        .files()
        .put_file("plugins/large", source, 0o644, None, Expected::Anything);
    assert!(is_full(&node.block_on(put).unwrap_err()));
    assert!(
        is_full(&node.files().check_file_space(2 * MIB).unwrap_err()),
        "it is stored twice"
    );
    assert!(
        is_full(&node.files().check_upload_space(MIB).unwrap_err()),
        "an upload also needs a temporary copy"
    );
    node.files().check_file_space(MIB / 2).unwrap();
    assert_eq!(node.status().chunks, chunks, "nothing was written");
    assert_eq!(count(&node.dir.join("files/incoming")), 0);
    assert_eq!(other.version(), version, "nothing was changed");
    assert_eq!(read(node, "plugins/first"), first);
    // A write that fits is accepted.
    node.put("plugins/small", "small");

    // The other nodes form a majority and accept the write. The full node reports the missing file and still serves it.
    other.put("plugins/large", &large);
    wait("replication to the other nodes", || {
        cluster.nodes[..2]
            .iter()
            .all(|node| fs::read(node.at("plugins/large")).is_ok_and(|found| found == large))
    });
    wait("the report of the full disk", || {
        reports_full_disk(node) && node.status().missing > 0
    });
    assert!(
        read(node, "plugins/large") == large,
        "the file is read from the other nodes"
    );
    let before = node.status().bytes_received;
    // The node continues to apply changes that fit, and does not repeatedly fetch chunks that it cannot store.
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(2) {
        assert!(read(node, "plugins/first") == first, "local files are still served");
    }
    for number in 0..10 {
        let name = format!("plugins/small{number}");
        other.put(&name, number.to_string());
        wait("replication of a small file", || node.at(&name).exists());
    }
    let received = node.status().bytes_received - before;
    assert!(received < MIB, "received {received} bytes that could not be stored");
    assert!(!node.at("plugins/large").exists() && reports_full_disk(node));

    fs::remove_file(ballast).unwrap();
    cluster.wait_until_converged();
    wait("the clearing of the error", || node.status().error.is_none());
    assert!(fs::read(node.at("plugins/large")).unwrap() == large);
    let received = node.status().bytes_received - before;
    assert!(received < 14 * MIB, "received {received} bytes for a 12 MiB file");
}

#[test]
fn tree_on_full_disk_keeps_old_version_until_new_one_fits() {
    if !require(Capability::Namespaces) {
        return;
    }
    let cluster = Cluster::with_small_disks(3, &[("node3/resources", "size=290m,nr_inodes=200")]);
    let node = &cluster.nodes[2];
    let other = &cluster.nodes[0];
    let old = random_bytes(MIB as usize, 1);
    let new = random_bytes(40 << 20, 2);
    other.put("plugins/file", &old);
    cluster.wait_until_converged();
    other.put("plugins/file", &new);
    wait("the report of the full disk", || reports_full_disk(node));
    assert!(
        fs::read(node.at("plugins/file")).unwrap() == old,
        "the old version is still on disk"
    );
    assert!(read(node, "plugins/file") == new, "the store has the new version");
    cluster.disk().resize("size=400m");
    cluster.wait_until_converged();
    assert!(fs::read(node.at("plugins/file")).unwrap() == new);

    // The disk has free space but too few inodes.
    let dir = cluster.dir.path().join("folder");
    fs::create_dir(&dir).unwrap();
    for number in 0..300 {
        fs::write(dir.join(number.to_string()), number.to_string()).unwrap();
    }
    for (root_path, is_new) in [("blueprints/t/set", true), ("tenant-resources/t", false)] {
        if is_new {
            other.block_on(other.files().put_tree(root_path, &dir)).unwrap();
        } else {
            // The files are written as separate entries of one change.
            let each = (0..300).map(|number| {
                let name = number.to_string();
                let path = format!("{root_path}/{name}").into_bytes();
                (path, dir.join(name), Expected::Anything)
            });
            other.block_on(other.files().put_trees(each.collect())).unwrap();
        }
        wait("the report of the write error", || {
            let status = node.status();
            status.missing > 0 && status.error.is_some_and(|error| error.contains("No space left"))
        });
        assert!(!node.at(root_path).join("1").exists() && !node.at(root_path).join("299").exists());
        other.put("plugins/meanwhile", root_path);
        wait("replication of a file that fits", || {
            fs::read(node.at("plugins/meanwhile")).is_ok_and(|found| found == root_path.as_bytes())
        });
        cluster
            .disk()
            .resize(if is_new { "nr_inodes=450" } else { "nr_inodes=2000" });
        cluster.wait_until_converged();
        wait("the clearing of the error", || node.status().error.is_none());
        assert_eq!(count(&node.at(root_path)), 300);
        assert_eq!(count(&node.root().join(".conclave-staging")), 0, "nothing is left over");
    }
}

#[test]
fn an_upload_goes_to_any_majority_that_has_room() {
    if !require(Capability::Namespaces) {
        return;
    }
    // The first node sends to the nodes 2, 3 and 4 at first.
    let cluster = Cluster::with_small_disks(5, &[("node2", "size=100m"), ("node3", "size=100m")]);
    let content = random_bytes(10 << 20, 1);
    cluster.nodes[0].put("plugins/file", &content);
    for node in &cluster.nodes[3..] {
        assert!(node.status().chunk_bytes >= content.len() as u64);
    }
}
