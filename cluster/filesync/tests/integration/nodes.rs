//! Tests with real nodes. Every kind of file that is written on one node must reach all nodes, despite crashes and
//! concurrent changes.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::Path;

use conclave_filesync::{Expected, FilePath, FileSyncError, Modified};
use futures::TryStreamExt;

use crate::support::{Cluster, random_bytes, tree, wait};

fn create_edge_case_tree(dir: &Path) {
    fs::create_dir_all(dir.join("empty")).unwrap();
    fs::create_dir_all(dir.join("closed")).unwrap();
    for name in [
        " ",
        "new\nline",
        "-rf",
        "~",
        "dot.",
        ".syncthing.x.tmp",
        "back\\slash",
        "a\u{308}",
    ] {
        fs::write(dir.join(name), name).unwrap();
    }
    let long = "x".repeat(255);
    fs::write(dir.join(&long), "long").unwrap();
    fs::write(dir.join(OsStr::from_bytes(b"no\xff\xfeutf8")), "bytes").unwrap();
    fs::write(dir.join("nothing"), "").unwrap();
    fs::write(dir.join("exactly"), random_bytes(64 << 10, 1)).unwrap();
    fs::write(dir.join("one more"), random_bytes((64 << 10) + 1, 1)).unwrap();
    fs::write(dir.join("large"), random_bytes(5 << 20, 2)).unwrap();
    fs::write(dir.join("zeros"), vec![0; 3 << 20]).unwrap();
    let deep = dir.join(vec!["d"; 200].join("/"));
    fs::create_dir_all(&deep).unwrap();
    fs::write(deep.join("deep"), "deep").unwrap();
    symlink("exactly", dir.join("link")).unwrap();
    symlink("loop", dir.join("loop")).unwrap();
    symlink("nowhere", dir.join("dangling")).unwrap();
    fs::write(dir.join("run"), "#!/bin/sh").unwrap();
    fs::write(dir.join("closed/inside"), "inside").unwrap();
    for (name, mode) in [
        ("run", 0o755),
        ("nothing", 0o000),
        ("exactly", 0o777),
        ("closed", 0o500),
    ] {
        fs::set_permissions(dir.join(name), fs::Permissions::from_mode(mode)).unwrap();
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the test deletes its own files")]
fn edge_case_files_replicate_to_all_nodes() {
    let cluster = Cluster::with_nodes(3);
    let source = cluster.dir.path().join("source");
    create_edge_case_tree(&source);
    let node = &cluster.nodes[1];
    node.block_on(node.files().put_tree("blueprints/t/odd", &source))
        .unwrap();
    cluster.wait_until_converged();
    let replicated = tree(&cluster.nodes[2].at("blueprints/t/odd"));
    crate::support::assert_same(&replicated, &tree(&source));
    let modified = |path: &Path| path.metadata().unwrap().modified().unwrap();
    assert_eq!(
        modified(&cluster.nodes[0].at("blueprints/t/odd/large")),
        modified(&source.join("large"))
    );
    // A scan leaves the directories of a new tree alone. The second scrub waits for the pass after the first one.
    let change_time = || {
        let metadata = node.at("blueprints/t/odd/closed").metadata().unwrap();
        (metadata.ctime(), metadata.ctime_nsec())
    };
    let before_scan = change_time();
    for _ in 0..2 {
        node.block_on(node.files().scrub()).unwrap();
    }
    assert_eq!(change_time(), before_scan);
    // Entries change their type within one change.
    fs::remove_dir_all(source.join("empty")).unwrap();
    fs::write(source.join("empty"), "a file now").unwrap();
    fs::remove_file(source.join("large")).unwrap();
    fs::create_dir(source.join("large")).unwrap();
    fs::write(source.join("large/x"), "x").unwrap();
    fs::remove_file(source.join("link")).unwrap();
    fs::write(source.join("link"), "no link").unwrap();
    node.block_on(node.files().put_tree("blueprints/t/odd", &source))
        .unwrap();
    cluster.wait_until_converged();
    crate::support::assert_same(&tree(&cluster.nodes[2].at("blueprints/t/odd")), &tree(&source));
    node.block_on(node.files().rename("blueprints/t/odd", "blueprints/t/even"))
        .unwrap();
    cluster.wait_until_converged();
    crate::support::assert_same(&tree(&cluster.nodes[0].at("blueprints/t/even")), &tree(&source));
    assert!(!cluster.nodes[0].at("blueprints/t/odd").exists());
    node.block_on(node.files().remove("blueprints/t")).unwrap();
    cluster.wait_until_converged();
    assert_eq!(fs::read_dir(cluster.nodes[2].at("blueprints")).unwrap().count(), 0);
    // A link that points out of the tree is rejected, together with the rest of its change.
    let bad = cluster.dir.path().join("bad");
    fs::create_dir(&bad).unwrap();
    fs::write(bad.join("good"), "good").unwrap();
    symlink("/etc/shadow", bad.join("shadow")).unwrap();
    let rejected = node.block_on(node.files().put_tree("blueprints/t/bad", &bad));
    assert!(matches!(rejected, Err(FileSyncError::Rejected(..))), "{rejected:?}");
    assert!(node.files().entry("blueprints/t/bad").is_none());
}

#[test]
fn local_edits_replicate_to_all_nodes() {
    let cluster = Cluster::with_nodes(3);
    cluster.wait_until_converged();
    let [one, two, three] = [0, 1, 2].map(|number| &cluster.nodes[number]);
    // Edits work on the leader and on the followers.
    for (number, node) in cluster.nodes.iter().enumerate() {
        fs::write(
            node.at(format!("tenant-resources/from{number}")),
            format!("hello {number}"),
        )
        .unwrap();
    }
    wait("replication of all files to all nodes", || {
        let has_all_files = |node: &crate::support::Node| {
            (0..3).all(|number| node.at(format!("tenant-resources/from{number}")).exists())
        };
        cluster.nodes.iter().all(has_all_files)
    });
    // A directory is created and filled immediately.
    create_edge_case_tree(&two.at("global-resources/odd"));
    wait("replication of the edge-case tree", || {
        three.at("global-resources/odd/closed/inside").exists()
    });
    cluster.wait_until_converged();
    let expected = tree(&two.at("global-resources/odd"));
    wait("complete replication of the edge-case tree", || {
        tree(&one.at("global-resources/odd")) == expected
    });
    cluster.wait_until_converged();
    // Files are modified, removed and renamed, and one gets another mode.
    fs::write(one.at("tenant-resources/from1"), "changed").unwrap();
    fs::remove_file(two.at("tenant-resources/from0")).unwrap();
    fs::rename(three.at("tenant-resources/from2"), three.at("tenant-resources/moved")).unwrap();
    fs::set_permissions(three.at("tenant-resources/moved"), fs::Permissions::from_mode(0o600)).unwrap();
    wait("the changes", || {
        cluster.nodes.iter().all(|node| {
            fs::read(node.at("tenant-resources/from1")).is_ok_and(|bytes| bytes == b"changed")
                && !node.at("tenant-resources/from0").exists()
                && !node.at("tenant-resources/from2").exists()
                && node
                    .at("tenant-resources/moved")
                    .metadata()
                    .is_ok_and(|metadata| metadata.permissions().mode() & 0o777 == 0o600)
        })
    });
    cluster.wait_until_converged();
    let versions = two.files().versions("tenant-resources/from1").unwrap();
    assert_eq!(versions.len(), 1);
    two.block_on(two.files().restore("tenant-resources/from1", None))
        .unwrap();
    cluster.wait_until_converged();
    assert_eq!(fs::read(three.at("tenant-resources/from1")).unwrap(), b"hello 1");
    // A link that points out of the tree stays in place and is reported, but is not replicated.
    symlink("/etc/shadow", one.at("tenant-resources/shadow")).unwrap();
    wait("the rejection of the link", || {
        one.status()
            .error
            .is_some_and(|error| error.contains("tenant-resources/shadow"))
            || {
                one.put("elsewhere", "x");
                false
            }
    });
    assert!(!two.at("tenant-resources/shadow").is_symlink());
}

#[test]
fn concurrent_edits_are_not_lost() {
    let cluster = Cluster::with_nodes(3);
    cluster.nodes[0].put("tenant-resources/t/same", "the first");
    cluster.wait_until_converged();
    for round in 0..5 {
        for (number, node) in cluster.nodes.iter().enumerate() {
            fs::write(node.at("tenant-resources/t/same"), format!("round {round} of {number}")).unwrap();
        }
        cluster.wait_until_converged();
        // Every write that existed long enough to be read is either the current version or a previous one.
        let node = &cluster.nodes[0];
        let current = fs::read(node.at("tenant-resources/t/same")).unwrap();
        let mut retained = vec![current];
        for past in node.files().versions("tenant-resources/t/same").unwrap() {
            let reader = node.block_on(node.files().open_version("tenant-resources/t/same", past.version));
            let pieces: Vec<bytes::Bytes> = node.block_on(reader.unwrap().read_all().try_collect()).unwrap();
            retained.push(pieces.concat());
        }
        for number in 0..3 {
            let written = format!("round {round} of {number}").into_bytes();
            let is_quarantined = |node: &crate::support::Node| {
                let quarantine = fs::read_dir(node.dir.join("files/quarantine")).unwrap();
                quarantine
                    .into_iter()
                    .any(|entry| fs::read(entry.unwrap().path()).unwrap() == written)
            };
            assert!(
                retained.contains(&written) || cluster.nodes.iter().any(is_quarantined),
                "what node {number} wrote in round {round} is lost"
            );
        }
    }
    let node = &cluster.nodes[1];
    let put = |expected| {
        let source = std::io::Cursor::new(b"new".to_vec());
        node.block_on(
            node.files()
                .put_file("tenant-resources/t/same", source, 0o644, None, expected),
        )
    };
    assert!(matches!(put(Expected::Nothing), Err(FileSyncError::Conflict(_))));
    assert!(matches!(put(Expected::Version(1)), Err(FileSyncError::Conflict(_))));
    let version = node.files().entry("tenant-resources/t/same").unwrap().version;
    put(Expected::Version(version)).unwrap();
}

#[test]
fn scrub_detects_and_repairs_corruption() {
    let cluster = Cluster::with_nodes(3);
    let large = random_bytes(3 << 20, 9);
    cluster.nodes[0].put("plugins/large", &large);
    cluster.nodes[0].put("plugins/small", "small");
    cluster.wait_until_converged();
    let node = &cluster.nodes[2];
    wait("all chunks", || {
        node.status().chunks == cluster.nodes[0].status().chunks
    });
    // The test flips one bit in every stored chunk, and one in a file of the tree without changing its modification
    // time.
    let mut flipped = 0;
    for shard in fs::read_dir(node.dir.join("files/chunks")).unwrap() {
        for chunk in fs::read_dir(shard.unwrap().path()).unwrap() {
            let path = chunk.unwrap().path();
            let mut bytes = fs::read(&path).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            fs::write(&path, bytes).unwrap();
            flipped += 1;
        }
    }
    let tree_file = node.at("plugins/large");
    let modified = tree_file.metadata().unwrap().modified().unwrap();
    let mut bytes = large.clone();
    bytes[1 << 20] ^= 1;
    fs::write(&tree_file, &bytes).unwrap();
    fs::File::options()
        .write(true)
        .open(&tree_file)
        .unwrap()
        .set_modified(modified)
        .unwrap();
    let report = node.block_on(node.files().scrub()).unwrap();
    assert!(report.healed, "{report:?}");
    assert_eq!(
        (report.damaged_chunks, report.damaged_files.len()),
        (flipped, 1),
        "{report:?}"
    );
    assert_eq!(fs::read(&tree_file).unwrap(), large);
    let second_report = node.block_on(node.files().scrub()).unwrap();
    assert_eq!(
        (second_report.damaged_chunks, second_report.damaged_files.len()),
        (0, 0)
    );
    // Edits outside the editable directories are quarantined, and the original file is restored.
    fs::write(node.at("plugins/small"), "something else").unwrap();
    fs::write(node.at("plugins/foreign"), "foreign").unwrap();
    node.block_on(node.files().scrub()).unwrap();
    assert_eq!(fs::read(node.at("plugins/small")).unwrap(), b"small");
    assert!(!node.at("plugins/foreign").exists());
    // An edit that the node notices halfway through is quarantined twice, so the number of files varies.
    let quarantined = fs::read_dir(node.dir.join("files/quarantine")).unwrap();
    let quarantined: Vec<Vec<u8>> = quarantined
        .map(|file| fs::read(file.unwrap().path()).unwrap())
        .collect();
    for edit in [&bytes[..], b"something else", b"foreign"] {
        assert!(
            quarantined.iter().any(|content| content == edit),
            "an edit of {} bytes is lost",
            edit.len()
        );
    }
}

#[test]
fn large_file_torn_by_machine_crash_is_rewritten() {
    let mut cluster = Cluster::with_nodes(1);
    let paths = [
        "plugins/large",
        "tenant-resources/torn",
        "tenant-resources/short",
        "plugins/whole",
    ];
    for (number, path) in (0..).zip(paths) {
        cluster.nodes[0].put(path, random_bytes(9 << 20, number));
    }
    cluster.wait_until_converged();
    let version = cluster.nodes[0].version();
    let unsynced_log = cluster.nodes[0].dir.join("files/unsynced");
    let length = |path: &Path| path.metadata().unwrap().len();
    wait("everything to be synced", || length(&unsynced_log) == 0);
    cluster.nodes[0].kill();
    // After a machine crash, a file may have the right name, size and time but the wrong content. It may also have the
    // wrong size.
    let [large, torn, short, intact] = paths.map(|path| cluster.nodes[0].at(path));
    for path in [&large, &torn] {
        let modified = path.metadata().unwrap().modified().unwrap();
        let file = fs::File::options().write(true).open(path).unwrap();
        file.write_all_at(&[0; 4096], 5 << 20).unwrap();
        file.set_modified(modified).unwrap();
    }
    fs::File::options()
        .write(true)
        .open(&short)
        .unwrap()
        .set_len(0)
        .unwrap();
    let untouched = intact.metadata().unwrap().ino();
    let records: String = paths
        .iter()
        .map(|path| format!("a boot before this one\0{path}\0\0"))
        .collect();
    fs::write(&unsynced_log, records + "a boot before this one\0plugins/lar").unwrap();
    cluster.nodes[0].resume();
    cluster.wait_until_converged();
    for (number, path) in (0..).zip([&large, &torn, &short, &intact]) {
        assert_eq!(
            fs::read(path).unwrap(),
            random_bytes(9 << 20, number),
            "{}",
            path.display()
        );
    }
    assert_eq!(
        intact.metadata().unwrap().ino(),
        untouched,
        "the intact file is not rewritten"
    );
    assert_eq!(
        cluster.nodes[0].version(),
        version,
        "no damaged file is published as an edit"
    );
    let quarantine = cluster.nodes[0].dir.join("files/quarantine");
    assert_eq!(fs::read_dir(quarantine).unwrap().count(), 3);
    wait("everything to be synced", || length(&unsynced_log) == 0);
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the test deletes its own files")]
fn reverted_node_publishes_no_stale_files_and_fetches_the_lost_ones() {
    let mut cluster = Cluster::with_nodes(3);
    for name in ["edited", "removed", "missing"] {
        cluster.nodes[0].put(&format!("global-resources/{name}"), "old");
    }
    cluster.wait_until_converged();
    cluster.nodes[2].kill();
    let dir = cluster.nodes[2].dir.clone();
    let image = cluster.dir.path().join("image");
    let copied = std::process::Command::new("cp").arg("-a").args([&dir, &image]).status();
    assert!(copied.unwrap().success());
    // The image was taken in the middle of a user's changes.
    fs::write(image.join("resources/global-resources/edited"), "half written").unwrap();
    fs::remove_file(image.join("resources/global-resources/missing")).unwrap();
    cluster.nodes[2].resume();
    let writer = &cluster.nodes[0];
    writer.put("global-resources/edited", "new");
    writer.put("global-resources/added", "added");
    writer
        .block_on(writer.files().remove("global-resources/removed"))
        .unwrap();
    cluster.wait_until_converged();
    let expected = tree(&cluster.nodes[0].root());

    cluster.nodes[2].kill();
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(&image, &dir).unwrap();
    cluster.nodes[2].resume();
    cluster.wait_until_converged();
    assert_eq!(tree(&cluster.nodes[2].root()), expected);
    assert_eq!(cluster.nodes[2].status().quarantined, 1);
}

#[test]
fn restarted_node_does_not_resurrect_a_removed_file() {
    let mut cluster = Cluster::with_nodes(3);
    cluster.wait_until_converged();
    for number in 0..3 {
        let path = format!("global-resources/{number}");
        cluster.nodes[number].put(&path, random_bytes(9 << 20, 1));
        // The node is killed before it has saved its applied version.
        cluster.nodes[number].kill();
        fs::write(cluster.nodes[number].dir.join("files/last-shown"), "0").unwrap();
        let other = &cluster.nodes[(number + 1) % 3];
        wait("another node to lead", || {
            other.block_on(other.files().remove(&path)).is_ok()
        });
        cluster.nodes[number].resume();
        cluster.wait_until_converged();
        for node in &cluster.nodes {
            assert!(!node.at(&path).exists(), "node {number} resurrected the removed file");
        }
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the test deletes its own files")]
fn lost_store_is_refetched_and_lost_tree_is_not_replicated_as_deletion() {
    let mut cluster = Cluster::with_nodes(3);
    let large = random_bytes(20 << 20, 3);
    cluster.nodes[0].put("plugins/large", &large);
    for number in 0..50 {
        cluster.nodes[0].put(&format!("tenant-resources/t/{number}"), number.to_string());
    }
    cluster.wait_until_converged();
    cluster.nodes[1].kill();
    let dir = cluster.nodes[1].dir.clone();
    fs::remove_dir_all(dir.join("files/chunks")).unwrap();
    cluster.nodes[1].resume();
    let all = cluster.nodes[0].status().chunks;
    wait("the store to be filled", || cluster.nodes[1].status().chunks == all);
    cluster.wait_until_converged();
    // This simulates an unmounted disk.
    cluster.nodes[1].kill();
    fs::rename(dir.join("resources"), dir.join("elsewhere")).unwrap();
    fs::create_dir(dir.join("resources")).unwrap();
    cluster.nodes[1].resume();
    wait("the report of the unmounted disk", || {
        cluster.nodes[1]
            .status()
            .error
            .is_some_and(|error| error.contains("mounted"))
    });
    cluster.nodes[0].put("plugins/later", "later");
    assert!(cluster.nodes[0].files().entry("tenant-resources/t/7").is_some());
    assert_eq!(
        fs::read_dir(dir.join("resources")).unwrap().count(),
        0,
        "nothing is written to it"
    );
    fs::remove_dir(dir.join("resources")).unwrap();
    fs::rename(dir.join("elsewhere"), dir.join("resources")).unwrap();
    cluster.wait_until_converged();
    // The mass-delete guard holds this back. The files are removed in one step, because the first files of a slow
    // deletion would be replicated.
    fs::rename(cluster.nodes[1].at("tenant-resources/t"), dir.join("deleted")).unwrap();
    wait("activation of the mass-delete guard", || {
        cluster.nodes[1].status().held_deletions > 0
    });
    assert!(cluster.nodes[1].status().error.unwrap().contains("disappeared"));
    assert!(cluster.nodes[0].at("tenant-resources/t/7").exists());
    cluster.nodes[1].block_on(cluster.nodes[1].files().scrub()).unwrap();
    cluster.wait_until_converged();
    assert!(cluster.nodes[1].at("tenant-resources/t/7").exists());
}

#[test]
fn renaming_a_dir_does_not_trigger_the_mass_delete_guard() {
    let cluster = Cluster::with_nodes(3);
    for number in 0..40 {
        cluster.nodes[0].put(&format!("tenant-resources/photos/{number}"), number.to_string());
    }
    cluster.wait_until_converged();
    let at = |node: usize, name: &str| cluster.nodes[node].at(format!("tenant-resources/{name}"));
    fs::rename(at(1, "photos"), at(1, "pictures")).unwrap();
    wait("replication of the rename", || {
        at(0, "pictures/7").exists() && !at(0, "photos").exists()
    });
    cluster.wait_until_converged();
    assert_eq!(cluster.nodes[1].status().held_deletions, 0);
}

#[test]
fn restarted_and_new_nodes_catch_up() {
    let mut cluster = Cluster::with_nodes(3);
    cluster.nodes[0].put("tenant-resources/gone", "gone");
    cluster.nodes[0].put("tenant-resources/kind", "a file");
    cluster.wait_until_converged();
    cluster.nodes[2].kill();
    let writer = &cluster.nodes[0];
    let large = random_bytes(30 << 20, 5);
    writer.block_on(writer.files().remove("tenant-resources/gone")).unwrap();
    writer.block_on(writer.files().remove("tenant-resources/kind")).unwrap();
    writer.put("tenant-resources/kind/inside", "a folder");
    writer.put("plugins/large", &large);
    for content in ["one", "two", "three"] {
        writer.put("plugins/again", content);
        if content == "two" {
            writer.block_on(writer.files().remove("plugins/again")).unwrap();
        }
    }
    let many = cluster.dir.path().join("many");
    fs::create_dir(&many).unwrap();
    for number in 0..1000 {
        fs::write(many.join(format!("f{number}")), random_bytes(4096, number)).unwrap();
    }
    writer
        .block_on(writer.files().put_tree("blueprints/t/many", &many))
        .unwrap();
    // A file created on the stopped node's disk is replicated. Files that were deleted elsewhere do not reappear.
    fs::write(
        cluster.nodes[2].dir.join("resources/tenant-resources/by hand"),
        "by hand",
    )
    .unwrap();
    cluster.nodes[2].resume();
    wait("replication of the manually created file", || {
        cluster.nodes[0].at("tenant-resources/by hand").exists()
    });
    cluster.wait_until_converged();
    assert!(!cluster.nodes[2].at("tenant-resources/gone").exists());
    assert_eq!(fs::read(cluster.nodes[2].at("plugins/again")).unwrap(), b"three");
    let received_by_others: Vec<u64> = cluster.nodes.iter().map(|node| node.status().bytes_received).collect();
    cluster.add_node();
    cluster.wait_until_converged();
    assert_eq!(fs::read(cluster.nodes[3].at("plugins/large")).unwrap(), large);
    let received = cluster.nodes[3].status().bytes_received;
    assert!(
        received < 36 << 20,
        "{received} bytes for 34 MiB; others: {received_by_others:?}"
    );
}

#[test]
fn killed_node_resumes_an_interrupted_transfer() {
    let mut cluster = Cluster::with_nodes(3);
    cluster.wait_until_converged();
    cluster.nodes[2].kill();
    let large = random_bytes(100 << 20, 6);
    cluster.nodes[0].put("plugins/large", &large);
    for _ in 0..3 {
        cluster.nodes[2].resume();
        let before = cluster.nodes[2].status().chunk_bytes;
        wait("a partial transfer", || {
            let status = cluster.nodes[2].status();
            status.chunk_bytes > before + (8 << 20) || status.chunk_bytes >= 100 << 20
        });
        cluster.nodes[2].kill();
    }
    cluster.nodes[2].resume();
    let stored_before = cluster.nodes[2].status().chunk_bytes;
    assert!(
        stored_before > 16 << 20,
        "the previously stored chunks are counted: {stored_before}"
    );
    cluster.wait_until_converged();
    assert_eq!(fs::read(cluster.nodes[2].at("plugins/large")).unwrap(), large);
    let received = cluster.nodes[2].status().bytes_received;
    assert!(
        received + stored_before < 102 << 20,
        "fetched {received} bytes although {stored_before} were already stored"
    );
    let incoming = fs::read_dir(cluster.nodes[2].dir.join("files/incoming")).unwrap();
    assert_eq!(incoming.count(), 0, "nothing is left over");
    // An acknowledged write survives the failure of the node that accepted it.
    let version = cluster.nodes[0].put("plugins/last", "last");
    cluster.nodes[0].kill();
    wait("replication to another node", || {
        let node = &cluster.nodes[1];
        node.version() >= version && fs::read(node.at("plugins/last")).is_ok_and(|bytes| bytes == b"last")
    });
}

#[test]
fn reader_keeps_its_version_and_clamps_ranges() {
    let cluster = Cluster::with_nodes(3);
    let bytes = random_bytes(3 << 20, 7);
    cluster.nodes[0].put("plugins/wheel", &bytes);
    cluster.wait_until_converged();
    let node = &cluster.nodes[1];
    let reader = node.block_on(node.files().open("plugins/wheel")).unwrap();
    node.put("plugins/wheel", "short");
    let read = |offset, length| -> Vec<u8> {
        let pieces: Vec<bytes::Bytes> = node.block_on(reader.read_range(offset, length).try_collect()).unwrap();
        pieces.concat()
    };
    assert!(read(0, u64::MAX) == bytes, "the version that was opened");
    for (offset, length) in [
        (0u64, 1u64),
        (1 << 20, 1 << 20),
        ((3 << 20) - 1, 5),
        (3 << 20, 5),
        (777_777, 1_234_567),
    ] {
        let start = usize::try_from(offset).unwrap();
        let end = bytes.len().min(start + usize::try_from(length).unwrap());
        assert!(read(offset, length) == bytes[start..end], "{offset}+{length}");
    }
    let names: Vec<String> = node
        .files()
        .list("plugins")
        .unwrap()
        .iter()
        .map(|listing| listing.path.to_string())
        .collect();
    assert_eq!(names, ["plugins/wheel"]);
    assert!(node.files().list("plugins/wheel").is_none());
    assert!(matches!(
        node.block_on(node.files().read("plugins/none")),
        Err(FileSyncError::NotFound(_))
    ));
    assert!(node.files().entry("../etc/passwd").is_none());
}

#[test]
fn upload_with_read_error_stores_nothing() {
    struct Broken(u32);
    impl std::io::Read for Broken {
        fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
            self.0 = self
                .0
                .checked_sub(1)
                .ok_or(std::io::Error::other("the medium is broken"))?;
            buffer.fill(7);
            Ok(buffer.len())
        }
    }
    let cluster = Cluster::with_nodes(1);
    cluster.wait_until_converged();
    let node = &cluster.nodes[0];
    for pieces in [0, 1, 40] {
        let path = FilePath::new("plugins/broken").unwrap();
        let client = node.client();
        let put = client.put(
            &path,
            Broken(pieces),
            None,
            0o644,
            Modified::default(),
            Expected::Anything,
        );
        let rejected = node.block_on(put).unwrap_err().to_string();
        assert!(rejected.contains("the medium is broken"), "{rejected}");
    }
    node.put("plugins/later", "later");
    assert!(
        node.files().entry("plugins/broken").is_none(),
        "a partial upload must not be stored"
    );
}

#[test]
fn dirs_renamed_right_after_creation_are_replicated() {
    let cluster = Cluster::with_nodes(3);
    cluster.wait_until_converged();
    let editable_dir = |number: usize| cluster.nodes[number].at("tenant-resources");
    for round in 0..12u64 {
        let at = round as usize % 3;
        let name = format!("set{round}");
        let created = editable_dir(at).join(&name);
        let renamed = editable_dir(at).join(format!("{name}-renamed"));
        fs::create_dir_all(created.join("in/side")).unwrap();
        fs::write(created.join("in/side/file"), &name).unwrap();
        fs::write(created.join("top"), &name).unwrap();
        // The delay varies, so that the rename can happen while the directory is being detected, published or applied
        // on other nodes.
        std::thread::sleep(std::time::Duration::from_millis(round * 11));
        fs::rename(&created, &renamed).unwrap();
        fs::write(renamed.join("in/side/more"), "more").unwrap();
        if round % 2 == 0 {
            let other = editable_dir((at + 1) % 3).join(format!("{name}-renamed"));
            // The test waits for all files, because a file still in transit would correctly appear under the old name.
            let files = ["top", "in/side/file", "in/side/more"];
            wait("replication to another node", || {
                files.iter().all(|file| other.join(file).exists())
            });
            fs::rename(&other, editable_dir((at + 1) % 3).join(format!("{name}-again"))).unwrap();
        }
    }
    let expected: Vec<String> = (0..12)
        .map(|round| format!("set{round}-{}", if round % 2 == 0 { "again" } else { "renamed" }))
        .collect();
    let is_complete = |number: usize| {
        let names = fs::read_dir(editable_dir(number)).unwrap().count();
        let files = expected.iter().all(|name| {
            let dir = editable_dir(number).join(name);
            dir.join("in/side/file").exists() && dir.join("in/side/more").exists() && dir.join("top").exists()
        });
        files && names == expected.len()
    };
    wait("replication of all directories under their final names", || {
        (0..3).all(is_complete)
    });
    cluster.wait_until_converged();
}

#[test]
fn local_edit_stays_in_place_while_it_is_published() {
    let cluster = Cluster::with_nodes(3);
    cluster.wait_until_converged();
    for round in 0..12 {
        // The two followers learn of their own change from the leader, after it was committed.
        let node = &cluster.nodes[round % 3];
        let outside = cluster.dir.path().join("outside");
        let target = node.at("tenant-resources/edited");
        fs::write(&outside, format!("round {round}")).unwrap();
        let original_inode = fs::metadata(&outside).unwrap().ino();
        let before = node.version();
        fs::rename(&outside, &target).unwrap();
        wait("publication of the edit", || {
            let inode = fs::metadata(&target).ok().map(|metadata| metadata.ino());
            assert_eq!(
                inode,
                Some(original_inode),
                "round {round}: the edited file was replaced or removed"
            );
            node.version() > before && node.is_idle(node.version())
        });
        cluster.wait_until_converged();
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the test deletes its own files")]
fn removed_editable_dir_is_recreated_and_watched() {
    let cluster = Cluster::with_nodes(1);
    cluster.wait_until_converged();
    let node = &cluster.nodes[0];
    let editable_dir = node.at("global-resources");
    fs::write(editable_dir.join("a"), "a").unwrap();
    wait("a", || node.files().entry("global-resources/a").is_some());
    fs::remove_dir_all(&editable_dir).unwrap();
    wait("recreation of the editable directory", || editable_dir.is_dir());
    wait("the file", || fs::write(editable_dir.join("b"), "b").is_ok());
    wait("b", || node.files().entry("global-resources/b").is_some());
}

#[test]
fn slowly_written_file_is_published_once_and_growing_file_ends_complete() {
    use std::io::Write;
    let cluster = Cluster::with_nodes(3);
    cluster.wait_until_converged();
    let node = &cluster.nodes[0];
    let slow = node.at("tenant-resources/new/slow");
    fs::create_dir(slow.parent().unwrap()).unwrap();
    let mut writer = fs::File::create(&slow).unwrap();
    let bytes = random_bytes(2 << 20, 11);
    let grown = random_bytes(4 << 20, 12);
    for (piece, grows) in bytes.chunks(64 << 10).zip(grown.chunks(128 << 10)) {
        writer.write_all(piece).unwrap();
        // The file is closed after every append. A partial version that is read while it grows must not become the
        // final one.
        let growing = node.at("tenant-resources/growing");
        let mut growing = fs::File::options().append(true).create(true).open(growing).unwrap();
        growing.write_all(grows).unwrap();
        std::thread::sleep(std::time::Duration::from_millis(40));
    }
    let early = node.files().entry("tenant-resources/new/slow").is_some();
    drop(writer);
    assert!(!early, "it was not closed yet");
    wait("replication of both files", || {
        let same = |path: &str, bytes: &[u8]| fs::read(cluster.nodes[2].at(path)).is_ok_and(|found| found == bytes);
        same("tenant-resources/new/slow", &bytes) && same("tenant-resources/growing", &grown)
    });
    cluster.wait_until_converged();
    assert!(node.files().versions("tenant-resources/new/slow").unwrap().is_empty());
}
