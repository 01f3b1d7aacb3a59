//! File replication in a three-node cluster. Files that are written through the API, the CLI or directly on disk become
//! identical on every node, despite killed nodes and damaged chunks or files. The tests compare the directory trees
//! byte for byte.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::process::Output;
use std::time::Duration;

use conclave_chaos_tests::resources::{
    Tree, TreeEntry, files_json, global_resources_dir, has_file, pseudo_random_bytes, read_tree, resources_dir,
    run_files_command,
};
use conclave_chaos_tests::{TestCluster, upload};
use conclave_testkit::wait_until;

const TIMEOUT: Duration = Duration::from_secs(90);

/// Waits until all nodes have the same tree and `check` holds for it.
fn wait_for_convergence(test: &TestCluster, description: &str, check: impl Fn(&Tree) -> bool) {
    let read_trees = || -> Option<Vec<Tree>> { (1..=3).map(|node| read_tree(&resources_dir(test, node))).collect() };
    let mut last = None;
    let has_converged = || {
        last = read_trees();
        last.as_ref()
            .is_some_and(|trees| trees.iter().all(|tree| *tree == trees[0] && check(tree)))
    };
    let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| wait_until(description, has_converged)));
    if outcome.is_err() {
        for (node, tree) in last.unwrap_or_default().iter().enumerate() {
            let lines: Vec<String> = tree
                .iter()
                .map(|(path, entry)| {
                    let entry = match entry {
                        TreeEntry::File(mode, bytes) => format!("file {mode:o}, {} bytes", bytes.len()),
                        other => format!("{other:?}"),
                    };
                    format!("{}: {entry}", String::from_utf8_lossy(path))
                })
                .collect();
            eprintln!("node{}:\n{}", node + 1, lines.join("\n"));
        }
        test.fail(&description);
    }
}

fn assert_success(output: &Output) {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test(flavor = "multi_thread")]
async fn files_converge_on_all_nodes() {
    let test = TestCluster::in_process(3).await;
    // Each node creates its editable directories in the background.
    wait_until("the editable directories", || {
        (1..=3).all(|node| global_resources_dir(&test, node).is_dir())
    });
    check_names_types_and_modes(&test);
    check_type_changes(&test);
    check_concurrent_edits(&test);
    check_manual_changes_are_reverted(&test).await;
    check_commands(&test);
}

/// Checks that every legal file name, file type and mode is replicated.
fn check_names_types_and_modes(test: &TestCluster) {
    let dir = global_resources_dir(test, 2).join("names");
    std::fs::create_dir(&dir).unwrap();
    let long = "n".repeat(255);
    let names: [&[u8]; 9] = [
        b" a b ",
        b"line\nbreak",
        b"-dash",
        b"not \xff\xfe text",
        b"~",
        b"dot.",
        b".hidden",
        "\u{e9}\u{65}\u{301}".as_bytes(),
        long.as_bytes(),
    ];
    for name in names {
        std::fs::write(dir.join(OsStr::from_bytes(name)), name).unwrap();
    }
    std::fs::write(dir.join("empty"), b"").unwrap();
    std::fs::create_dir_all(dir.join("folder/with/nothing")).unwrap();
    let program = dir.join("program");
    std::fs::write(&program, b"#!/bin/sh\n").unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o750)).unwrap();
    symlink("../names/program", dir.join("inside")).unwrap();
    let mut deep = dir.clone();
    for _ in 0..60 {
        deep.push("deep");
    }
    std::fs::create_dir_all(&deep).unwrap();
    std::fs::write(deep.join("end"), b"end").unwrap();
    wait_for_convergence(test, "names, file types and modes", |tree| {
        let at = |name: &[u8]| tree.get(&[b"global-resources/names/".as_slice(), name].concat());
        names
            .iter()
            .all(|name| matches!(at(name), Some(TreeEntry::File(_, content)) if content == name))
            && matches!(at(b"empty"), Some(TreeEntry::File(_, content)) if content.is_empty())
            && matches!(at(b"folder/with/nothing"), Some(TreeEntry::Directory(_)))
            && matches!(at(b"program"), Some(TreeEntry::File(0o750, _)))
            && at(b"inside") == Some(&TreeEntry::Link(b"../names/program".to_vec()))
            && matches!(
                at(&[b"deep/".repeat(60).as_slice(), b"end"].concat()),
                Some(TreeEntry::File(..))
            )
    });
}

/// Replaces a file with a directory and back, each time on a different node.
fn check_type_changes(test: &TestCluster) {
    let path_on = |node| global_resources_dir(test, node).join("kind");
    std::fs::write(path_on(1), b"a file").unwrap();
    wait_for_convergence(test, "a file", |tree| {
        has_file(tree, "global-resources/kind", b"a file")
    });
    std::fs::remove_file(path_on(3)).unwrap();
    std::fs::create_dir(path_on(3)).unwrap();
    std::fs::write(path_on(3).join("inside"), b"of a folder").unwrap();
    wait_for_convergence(test, "a directory", |tree| {
        has_file(tree, "global-resources/kind/inside", b"of a folder")
    });
    std::fs::remove_dir_all(path_on(1)).unwrap();
    std::fs::write(path_on(1), b"a file again").unwrap();
    wait_for_convergence(test, "a file again", |tree| {
        has_file(tree, "global-resources/kind", b"a file again")
    });
}

/// Writes one path on two nodes concurrently. One content wins on all nodes, and the other is kept as a version.
fn check_concurrent_edits(test: &TestCluster) {
    let path = "global-resources/both";
    std::fs::write(global_resources_dir(test, 1).join("both"), b"of the first").unwrap();
    std::fs::write(global_resources_dir(test, 3).join("both"), b"of the third").unwrap();
    let contents: [&[u8]; 2] = [b"of the first", b"of the third"];
    wait_for_convergence(test, "one of two contents", |tree| {
        contents.iter().any(|content| has_file(tree, path, content))
    });
    let has_both_versions = || {
        files_json(test, 2, &["versions", path])["versions"]
            .as_array()
            .map_or(0, Vec::len)
            >= 2
    };
    wait_until("both contents are kept as versions", has_both_versions);
    let present = std::fs::read(global_resources_dir(test, 2).join("both")).unwrap();
    let other = contents.into_iter().find(|content| *content != present).unwrap();
    assert_success(&run_files_command(test, 2, &["restore", path], b""));
    wait_for_convergence(test, "the other content", |tree| has_file(tree, path, other));
    let conflicts = |tree: &Tree| {
        tree.keys()
            .filter(|name| name.starts_with(b"global-resources/both"))
            .count()
    };
    wait_for_convergence(test, "no copies with other names", |tree| conflicts(tree) == 1);
}

/// Checks that manual changes in directories that only the API may write are reverted and quarantined.
async fn check_manual_changes_are_reverted(test: &TestCluster) {
    let text = "tosca_definitions_version: cloudify_dsl_1_3\n";
    let blueprint = BTreeMap::from([("blueprint.yaml", text.to_owned())]);
    upload(&test.client(1), "own", &blueprint).await.unwrap();
    let path = "blueprints/default_tenant/own/blueprint.yaml";
    wait_for_convergence(test, "the blueprint", |tree| has_file(tree, path, text.as_bytes()));
    let file = resources_dir(test, 3).join(path);
    std::fs::write(&file, b"changed by hand").unwrap();
    std::fs::write(file.with_file_name("foreign"), b"foreign").unwrap();
    assert_eq!(files_json(test, 3, &["scrub"])["healed"], true);
    wait_for_convergence(test, "the blueprint is reverted", |tree| {
        has_file(tree, path, text.as_bytes()) && !tree.contains_key(b"blueprints/default_tenant/own/foreign".as_slice())
    });
}

/// Checks the exit codes, preconditions and output of the `conclave files` commands.
fn check_commands(test: &TestCluster) {
    let path = "tenant-resources/default_tenant/a b";
    assert_success(&run_files_command(
        test,
        1,
        &["put", "-", path, "--expect", "0"],
        b"by command",
    ));
    let conflict = run_files_command(test, 2, &["put", "-", path, "--expect", "0"], b"another");
    assert_eq!(conflict.status.code(), Some(1));
    let listed = files_json(test, 3, &["ls", path]);
    assert_eq!(listed["entries"][0]["size"], 10, "{listed}");
    let read = run_files_command(test, 3, &["cat", path], b"");
    assert_eq!(read.stdout, b"by command");
    assert_success(&run_files_command(test, 3, &["rm", path], b""));
    wait_for_convergence(test, "the file is deleted", |tree| !tree.contains_key(path.as_bytes()));
    assert_success(&run_files_command(test, 1, &["restore", path], b""));
    wait_for_convergence(test, "the file is restored", |tree| has_file(tree, path, b"by command"));
    for bad in ["../x", "/etc/passwd", "global-resources/../../x", ""] {
        let rejected = run_files_command(test, 1, &["put", "-", bad], b"x");
        assert!(!rejected.status.success() && !rejected.stderr.is_empty(), "{bad:?}");
    }
    assert_eq!(
        run_files_command(test, 1, &["cat", "global-resources/nothing"], b"")
            .status
            .code(),
        Some(1)
    );
    let status = files_json(test, 2, &["status"]);
    assert_eq!(
        (status["missing"].clone(), status["watching"].clone()),
        (0.into(), "events".into()),
        "{status}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_node_leaves_no_lost_or_partial_files() {
    let test = TestCluster::minimal(3).await;
    let large = pseudo_random_bytes(1, 48 << 20);
    let source_file = test.dir().join("large");
    std::fs::write(&source_file, &large).unwrap();
    let source = source_file.display().to_string();

    // The node that accepted the file is killed right after it acknowledges the write.
    assert_success(&run_files_command(
        &test,
        2,
        &["put", &source, "global-resources/first"],
        b"",
    ));
    test.cluster.kill(2);
    wait_for_exit(&test, 2);
    for node in [1, 3] {
        let description = format!("node{node} has the file that node2 accepted");
        let file = global_resources_dir(&test, node).join("first");
        wait_until(&description, || {
            std::fs::read(&file).is_ok_and(|actual| actual == large)
        });
    }
    test.assert_status_matches_loss_of(2).await;
    // More changes are made while the node is down, and it is killed again while it catches up.
    let second = pseudo_random_bytes(2, 48 << 20);
    std::fs::write(global_resources_dir(&test, 1).join("second"), &second).unwrap();
    assert_success(&run_files_command(&test, 3, &["rm", "global-resources/first"], b""));
    wait_until("the surviving nodes have the second file", || {
        std::fs::read(global_resources_dir(&test, 3).join("second")).is_ok_and(|actual| actual == second)
    });
    test.cluster.start(2).await.unwrap();
    let incoming_dir = test.cluster.node(2).data_dir.join("files/incoming");
    wait_until("node2 begins to catch up", || {
        let has_started = std::fs::read_dir(&incoming_dir).is_ok_and(|entries| entries.count() > 0);
        has_started || global_resources_dir(&test, 2).join("second").exists()
    });
    test.cluster.kill(2);
    wait_for_exit(&test, 2);
    test.cluster.start(2).await.unwrap();
    if let Err(error) = test.cluster.wait_healthy(1, TIMEOUT).await {
        test.fail(&error);
    }
    wait_for_convergence(&test, "node2 has caught up", |tree| {
        has_file(tree, "global-resources/second", &second) && !tree.contains_key(b"global-resources/first".as_slice())
    });
    let leftovers: Vec<_> = std::fs::read_dir(&incoming_dir).unwrap().collect();
    assert!(
        leftovers.is_empty(),
        "the interrupted transfer left files behind: {leftovers:?}"
    );

    check_damage_is_repaired(&test, &second).await;
}

/// Waits until all processes of a killed node have exited.
fn wait_for_exit(test: &TestCluster, node: u8) {
    wait_until("the killed node's processes have exited", || {
        let cluster = &test.cluster;
        cluster.manager(node).is_none() && cluster.postmaster(node).is_none() && cluster.broker(node).is_none()
    });
}

/// Checks that corrupt or missing chunks are detected and repaired, and that a deleted chunk store is rebuilt.
async fn check_damage_is_repaired(test: &TestCluster, content: &[u8]) {
    let chunks = test.cluster.node(3).data_dir.join("files/chunks");
    let stored = || -> Vec<PathBuf> {
        let shards = std::fs::read_dir(&chunks).unwrap();
        let files = shards.flat_map(|shard| std::fs::read_dir(shard.unwrap().path()).unwrap());
        files.map(|file| file.unwrap().path()).collect()
    };
    let victims: Vec<PathBuf> = stored().into_iter().take(3).collect();
    for (number, victim) in victims.iter().enumerate() {
        let mut bytes = std::fs::read(victim).unwrap();
        std::fs::set_permissions(victim, std::fs::Permissions::from_mode(0o644)).unwrap();
        match number {
            0 => bytes[0] ^= 1,
            1 => bytes.truncate(bytes.len() / 2),
            _ => {
                std::fs::remove_file(victim).unwrap();
                continue;
            }
        }
        std::fs::write(victim, &bytes).unwrap();
    }
    let report = files_json(test, 3, &["scrub"]);
    assert_eq!(report["damaged_chunks"], victims.len(), "{report}");
    wait_until("the damaged chunks are repaired", || {
        files_json(test, 3, &["scrub"])["damaged_chunks"] == 0
    });
    let read = run_files_command(test, 3, &["cat", "global-resources/second"], b"");
    assert!(read.stdout == content, "{}", String::from_utf8_lossy(&read.stderr));

    test.cluster.kill(3);
    wait_for_exit(test, 3);
    std::fs::remove_dir_all(&chunks).unwrap();
    test.cluster.start(3).await.unwrap();
    if let Err(error) = test.cluster.wait_healthy(1, TIMEOUT).await {
        test.fail(&error);
    }
    wait_until("the chunk store is rebuilt", || {
        !stored().is_empty() && files_json(test, 3, &["scrub"])["healed"] == true
    });
    let read = run_files_command(test, 3, &["cat", "global-resources/second"], b"");
    assert!(read.stdout == content, "{}", String::from_utf8_lossy(&read.stderr));
    wait_for_convergence(test, "the trees", |tree| {
        has_file(tree, "global-resources/second", content)
    });
}
