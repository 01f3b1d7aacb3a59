//! The space budget on small disks, and each remedy that the runbook gives for a full node.

use std::path::PathBuf;
use std::time::Duration;

use conclave_chaos_tests::hosts::Hosts;
use conclave_chaos_tests::resources::{pseudo_random_bytes, run_files_command};
use conclave_chaos_tests::{Scripted, TestCluster, database_only, wait_for};
use serde_json::{Map, Value, json};

use super::directories::files;
use super::limits::{fill_disk, free_bytes};
use crate::faults::backup::BackupDir;

const MIB: u64 = 1 << 20;
/// This is below the reserve of the file store, and high enough for a node to keep its roles.
const FULL: u64 = 230 * MIB;
const TIMEOUT: Duration = Duration::from_secs(120);
const WRITE_DUMP: &str = "head -c 4M /dev/urandom > dump";

fn on_small_disks(nodes: u8, config: Map<String, Value>, test: impl AsyncFnOnce(&TestCluster)) {
    let Some(hosts) = Hosts::new(nodes) else { return };
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    runtime.unwrap().block_on(async {
        test(&TestCluster::on_hosts(&hosts, 800, config).await).await;
    });
}

/// Resizes a node's ballast file so that this much space is free, and returns the file.
fn leave_free(test: &TestCluster, node: u8, bytes: u64) -> PathBuf {
    let data_dir = test.cluster.node(node).data_dir;
    let ballast = data_dir.join("ballast");
    let Ok(file) = std::fs::File::options().write(true).open(&ballast) else {
        return fill_disk(&data_dir, bytes);
    };
    let length = file.metadata().unwrap().len() + free_bytes(&data_dir) - bytes;
    file.set_len(length).unwrap();
    nix::fcntl::posix_fallocate(&file, 0, length.cast_signed()).unwrap();
    ballast
}

/// Returns the used and the freeable MiB of a category.
fn usage(report: &Value, category: &str) -> [u64; 2] {
    let uses = report["uses"].as_array().unwrap();
    let usage = uses.iter().find(|usage| usage["category"] == category).unwrap();
    ["used_bytes", "freeable_bytes"].map(|field| usage[field].as_u64().unwrap() / MIB)
}

/// Returns the size of a node's chunks and resource directory. Unlike the free space, it does not depend on the WAL.
fn file_store_bytes(test: &TestCluster, node: u8) -> u64 {
    let mut du = std::process::Command::new("du");
    du.current_dir(test.cluster.node(node).data_dir);
    let output = du.args(["-sbc", "files/chunks", "resources"]).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    text.split_whitespace().nth_back(1).unwrap().parse().unwrap()
}

/// Applies a remedy to a full node, and waits until the node has released about this many MiB.
async fn assert_frees(test: &TestCluster, node: u8, name: &str, mebibytes: u64, remedy: impl AsyncFnOnce()) {
    let expected = file_store_bytes(test, node) + MIB - mebibytes * MIB;
    leave_free(test, node, FULL);
    remedy().await;
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while file_store_bytes(test, node) > expected {
        if tokio::time::Instant::now() > deadline {
            test.fail(&format!(
                "{name} freed too little: {:?}",
                test.conclave(node, &["files", "space"])
            ));
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

async fn wait_for_end_of(test: &TestCluster, code: &str) {
    let has_ended = |status: &Value| {
        status["causes"]
            .as_array()
            .unwrap()
            .iter()
            .all(|cause| cause["code"] != code)
    };
    test.wait_for_status(1, &format!("the end of {code}"), has_ended).await;
}

#[test]
fn old_versions_make_space_and_a_cancellation_or_deletion_ends_a_waiting_commit() {
    on_small_disks(1, database_only(), async |test| {
        let client = test.client(1);
        let nightly = Scripted::create(&client, "nightly").await;
        for _ in 0..4 {
            nightly.run(&client, WRITE_DUMP).await;
        }
        let report = files(test, &["space"]).unwrap();
        assert_eq!(usage(&report, "history"), [24, 24], "{report}");
        assert_eq!(usage(&report, "directories"), [8, 0], "{report}");
        assert_eq!(report["deployments"][0]["id"], "nightly");
        wait_for("the metric", TIMEOUT, || async {
            let (_, page) = test.consul(1).get("/metrics").await?;
            page.find("conclave_disk_freeable_bytes{category=")
        })
        .await;
        leave_free(test, 1, 260 * MIB);
        nightly.run(&client, WRITE_DUMP).await;

        leave_free(test, 1, FULL);
        let execution = nightly
            .start(&client, &format!("echo created > state; {WRITE_DUMP}"))
            .await;
        test.wait_for_cause(1, "disk_low").await;
        let cause = test
            .wait_for_detail(1, "commit_waiting", "bytes free")
            .await
            .to_string();
        assert!(cause.contains("default_tenant/nightly"), "{cause}");
        let cancel = json!({"action": "cancel"});
        test.api(1).send(&format!("POST /executions/{execution}"), cancel).await;
        let log = Scripted::finish(&client, &execution).await.log;
        assert!(log.contains("a disk is full") && !log.contains("no manager"), "{log}");
        test.wait_for_stored_file(1, "nightly", "state").await;
        nightly.run(&client, "rm dump; [ $(cat state) = created ]").await;
        wait_for_end_of(test, "commit_waiting").await;

        let api = test.api(1);
        let blueprint = api.get("/deployments/nightly").await["blueprint_id"].take();
        api.send("PUT /deployments/other", json!({"blueprint_id": blueprint}))
            .await;
        api.send("PATCH /deployments/other", json!({"deletion_protection": true}))
            .await;
        api.send(
            "PUT /deployment-groups/both",
            json!({"deployment_ids": ["nightly", "other"]}),
        )
        .await;
        leave_free(test, 1, FULL);
        nightly.start(&client, WRITE_DUMP).await;
        test.wait_for_cause(1, "commit_waiting").await;
        let delete_both = "DELETE /deployment-groups/both?delete_deployments=true&force=true";
        api.assert_rejected(delete_both, Value::Null, &["other has deletion protection"])
            .await;
        api.assert_rejected("DELETE /deployments/nightly", Value::Null, &["waits for disk space"])
            .await;
        api.send("DELETE /deployments/nightly?force=true", Value::Null).await;
        wait_for_end_of(test, "commit_waiting").await;
    });
}

#[test]
#[ignore = "extended suite `full`; the test above and those of `workdirs` cover the release"]
fn each_runbook_remedy_frees_a_full_node() {
    let backups = BackupDir::new();
    let mut config = database_only();
    config.insert("backup".into(), backups.section(json!({"segment_seconds": 600})));
    on_small_disks(1, config, async |test| {
        let client = test.client(1);
        let api = test.api(1);
        let data_dir = test.cluster.node(1).data_dir;
        test.conclave(1, &["backup", "create"]).unwrap();
        let large = Scripted::create(&client, "large").await;
        large.run(&client, WRITE_DUMP).await;
        large.run(&client, &format!("echo created > state; {WRITE_DUMP}")).await;
        let snapshot = api.send("PUT /snapshots/monday", json!({})).await;
        api.succeed(&snapshot["id"]).await;
        Scripted::create(&client, "unused").await.run(&client, WRITE_DUMP).await;
        let image = pseudo_random_bytes(1, 4 << 20);
        let stored = run_files_command(test, 1, &["put", "-", "global-resources/image"], &image);
        assert!(stored.status.success());
        let text: String = (0..600_000).map(|number| format!("{number} ")).collect();
        let blueprint = "node_templates: {node: {type: cloudify.nodes.Root}}";
        api.upload("unused", blueprint, &[("data", &text)]).await;
        let kept = ["postgres/data.old", "operations/quarantine/default_tenant/lost/1"].map(|path| data_dir.join(path));
        for directory in &kept {
            std::fs::create_dir_all(directory).unwrap();
            std::fs::write(directory.join("data"), &image).unwrap();
        }

        let report = files(test, &["space", "--free", "--keep-history"]).unwrap();
        assert_eq!(usage(&report, "history"), [8, 8], "{report}");
        assert!(!data_dir.join("operations/deployments/default_tenant/large").exists());
        let free = async || {
            let report = files(test, &["space", "--free"]).unwrap();
            assert_eq!(usage(&report, "history"), [0, 0], "{report}");
            assert_eq!(usage(&report, "unused"), [0, 0], "{report}");
        };
        assert_frees(test, 1, "the command", 8, free).await;
        test.wait_for_cause(1, "disk_low").await;
        for request in [
            "DELETE /snapshots/monday",
            "DELETE /deployments/unused",
            "DELETE /blueprints/unused",
        ] {
            assert_frees(test, 1, request, 8, async || drop(api.send(request, Value::Null).await)).await;
        }
        let dump = format!("{}/dump", test.working_directory(1, "large").unwrap());
        for path in [dump.as_str(), "global-resources/image"] {
            assert_frees(test, 1, path, 8, async || drop(files(test, &["rm", path]).unwrap())).await;
        }
        large.run(&client, "[ $(ls) = state ]").await;

        assert_eq!(usage(&files(test, &["space"]).unwrap(), "kept"), [8, 0]);
        std::fs::remove_dir_all(&kept[0]).unwrap();
        files(test, &["quarantine", "release", kept[1].to_str().unwrap()]).unwrap();
        assert_eq!(usage(&files(test, &["space"]).unwrap(), "kept"), [0, 0]);

        let ballast = leave_free(test, 1, FULL);
        let execution = large.start(&client, &format!("{WRITE_DUMP}; sleep 600")).await;
        test.wait_for_cause(1, "checkpoint_failing").await;
        api.send(&format!("POST /executions/{execution}"), json!({"action": "kill"}))
            .await;
        Scripted::finish(&client, &execution).await;
        api.send("DELETE /deployments/large", Value::Null).await;
        wait_for_end_of(test, "commit_waiting").await;

        let execution = Scripted::create(&client, "patient")
            .await
            .start(&client, WRITE_DUMP)
            .await;
        test.wait_for_cause(1, "commit_waiting").await;
        std::fs::remove_file(ballast).unwrap();
        assert!(Scripted::finish(&client, &execution).await.succeeded);
        test.cluster.wait_healthy(1, TIMEOUT).await.unwrap();

        // An upload waits for the space of a deleted file.
        let source = test.dir().join("image");
        std::fs::write(&source, pseudo_random_bytes(2, 16 << 20)).unwrap();
        let put = ["put", source.to_str().unwrap(), "global-resources/image"];
        files(test, &put).unwrap();
        files(test, &["rm", "global-resources/image"]).unwrap();
        assert_eq!(usage(&files(test, &["space"]).unwrap(), "history"), [16, 16]);
        std::fs::write(&source, &image).unwrap();
        leave_free(test, 1, 260 * MIB);
        files(test, &put).unwrap();
    });
}

#[test]
#[ignore = "extended suite `full`; the tests on one node cover the release"]
fn three_nodes_that_release_space_concurrently_lose_no_file() {
    on_small_disks(3, database_only(), async |test| {
        let client = test.client(1);
        let nightly = Scripted::create(&client, "nightly").await;
        let replace = format!("[ ! -e sum ] || md5sum -c sum; {WRITE_DUMP}; md5sum dump > sum");
        for node in 1..=3 {
            leave_free(test, node, 310 * MIB);
        }
        for _ in 0..12 {
            nightly.run(&client, &replace).await;
        }
        nightly.run_on_each(&client, &[1, 2, 3], "md5sum -c sum").await;

        // A full node also releases space while it lacks the newest files.
        let ballast = leave_free(test, 3, FULL);
        let image = pseudo_random_bytes(1, 4 << 20);
        let stored = run_files_command(test, 1, &["put", "-", "global-resources/image"], &image);
        assert!(stored.status.success(), "{stored:?}");
        test.api(1).send("DELETE /deployments/nightly", Value::Null).await;
        let mebibytes = file_store_bytes(test, 3) / MIB;
        assert_frees(test, 3, "the deletion", mebibytes, async || ()).await;
        std::fs::remove_file(ballast).unwrap();
        test.cluster.wait_healthy(1, TIMEOUT).await.unwrap();
    });
}
