//! File replication at system limits: a full disk and an overflow of the inotify queue.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use conclave_chaos_tests::drill::DISK_MEBIBYTES;
use conclave_chaos_tests::hosts::Hosts;
use conclave_chaos_tests::resources::{
    files_json, global_resources_dir, pseudo_random_bytes, resources_dir, run_files_command,
};
use conclave_chaos_tests::suspended_processes::FrozenProcesses;
use conclave_chaos_tests::{TestCluster, wait_for};
use conclave_testkit::{Capability, require, wait_until};
use serde_json::Value;

const MIB: u64 = 1 << 20;
/// Disk space that file replication leaves free for Raft and the database.
const RESERVE: u64 = 256 * MIB;
const TIMEOUT: Duration = Duration::from_secs(60);
/// URL path of a deployment's files on the file server.
const DEPLOYMENT_PATH: &str = "/resources/deployments/default_tenant/limits";

#[test]
#[ignore = "extended suite `full`; the tests of `filesync` cover a full disk"]
fn a_full_disk_loses_no_files() {
    let Some(hosts) = Hosts::new(3) else { return };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let test = TestCluster::on_hosts(&hosts, DISK_MEBIBYTES, serde_json::Map::new()).await;
        check_full_disk(&test).await;
    });
}

pub(super) fn free_bytes(dir: &Path) -> u64 {
    let disk = nix::sys::statvfs::statvfs(dir).unwrap();
    disk.blocks_available() * disk.fragment_size()
}

/// Fills a node's disk until `free_bytes_left` bytes are free, and returns the path of the ballast file.
pub(super) fn fill_disk(data: &Path, free_bytes_left: u64) -> PathBuf {
    let ballast = data.join("ballast");
    let file = std::fs::File::create(&ballast).unwrap();
    let length = i64::try_from(free_bytes(data) - free_bytes_left).unwrap();
    nix::fcntl::posix_fallocate(&file, 0, length).unwrap();
    ballast
}

async fn get(test: &TestCluster, node: u8, path: &str) -> Vec<u8> {
    let response = test.client(node).call("GET", path, bytes::Bytes::new(), TIMEOUT).await;
    // The client only returns JSON bodies, so curl fetches the raw bytes.
    assert_eq!(response.unwrap().status, 200, "{path}");
    let output = curl(test, node, path, &[]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

fn curl(test: &TestCluster, node: u8, path: &str, options: &[&str]) -> std::process::Output {
    let admin = test.cluster.admin();
    let node_info = test.cluster.node(node);
    Command::new("curl")
        .args(["--silent", "--show-error", "--user"])
        .arg(format!("{}:{}", admin.username, admin.password.expose()))
        .arg("--cacert")
        .arg(test.cluster.ca_file())
        .args(options)
        .arg(format!("{}{path}", node_info.rest))
        .output()
        .unwrap()
}

fn assert_disk_full_error(response: &Value) {
    assert_eq!(response["error_code"], "service_unavailable", "{response}");
    let message = response["message"].as_str().unwrap();
    assert!(message.contains("bytes free"), "{message}");
}

async fn assert_blueprint_rejected(test: &TestCluster, dir: &Path) {
    let archive = conclave_archive::pack_tar_gz(dir, "limits").unwrap();
    let response = test
        .client(3)
        .call("PUT", "/api/v3.1/blueprints/limits", archive.into(), TIMEOUT)
        .await
        .unwrap();
    assert_eq!(response.status, 503, "{}", response.body);
    assert_disk_full_error(&response.body);
}

async fn check_full_disk(test: &TestCluster) {
    let first = pseudo_random_bytes(1, 2 << 20);
    let large = pseudo_random_bytes(2, 9 << 20);
    let put = |node: u8, path: &str, bytes: &[u8]| {
        let output = run_files_command(test, node, &["put", "-", path], bytes);
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    assert_eq!(put(1, "global-resources/first", &first), "");
    let replica = global_resources_dir(test, 3).join("first");
    wait_until("the first file", || {
        std::fs::read(&replica).is_ok_and(|actual| actual == first)
    });
    let data = test.cluster.node(3).data_dir;
    let ballast = fill_disk(&data, RESERVE + 3 * MIB);
    let version = files_json(test, 1, &["status"])["seen"].clone();

    // The file is rejected as a plain upload, as a chunked upload, in a blueprint and through the CLI.
    let response = test
        .client(3)
        .call(
            "PUT",
            &format!("{DEPLOYMENT_PATH}/large"),
            large.clone().into(),
            TIMEOUT,
        )
        .await
        .unwrap();
    assert_eq!(response.status, 503, "{}", response.body);
    assert_disk_full_error(&response.body);
    let outside = test.dir().join("large");
    std::fs::write(&outside, &large).unwrap();
    let source = format!("@{}", outside.display());
    let chunked_args = [
        "--request",
        "PUT",
        "--data-binary",
        &source,
        "--header",
        "Transfer-Encoding: chunked",
    ];
    let chunked_output = curl(test, 3, &format!("{DEPLOYMENT_PATH}/large"), &chunked_args);
    assert_disk_full_error(&serde_json::from_slice(&chunked_output.stdout).unwrap());
    let dir = test.dir().join("blueprint");
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(
        dir.join("blueprint.yaml"),
        "tosca_definitions_version: cloudify_dsl_1_3\n",
    )
    .unwrap();
    std::fs::write(dir.join("large"), &large).unwrap();
    assert_blueprint_rejected(test, &dir).await;
    // This archive is small, but its extracted content exceeds the free space.
    let zeros = std::fs::File::create(dir.join("large")).unwrap();
    zeros.set_len(16 * MIB).unwrap();
    assert_blueprint_rejected(test, &dir).await;
    let by_command = run_files_command(
        test,
        3,
        &["put", &outside.display().to_string(), "global-resources/large"],
        b"",
    );
    assert_eq!(by_command.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&by_command.stderr).contains("bytes free"));
    wait_until("the rejected uploads are cleaned up", || {
        std::fs::read_dir(data.join("uploads")).unwrap().count() == 0
    });
    assert_eq!(
        files_json(test, 1, &["status"])["seen"],
        version,
        "rejected uploads must not create a version"
    );
    assert!(get(test, 3, "/resources/global-resources/first").await == first);

    // The other two nodes are enough to accept a write. The full node reports that it lacks space, and still serves the
    // file.
    assert_eq!(put(1, "global-resources/large", &large), "");
    for node in [1, 2] {
        let file = global_resources_dir(test, node).join("large");
        wait_until("the other nodes have the file", || {
            std::fs::read(&file).is_ok_and(|actual| actual == large)
        });
    }
    let reports_full_disk = || async {
        let status = run_files_command(test, 3, &["status"], b"");
        let text = String::from_utf8_lossy(&status.stdout).into_owned();
        (status.status.code() == Some(1) && text.contains("bytes free")).then_some(())
    };
    wait_for("the node to report the full disk", TIMEOUT, reports_full_disk).await;
    let degraded = || async {
        let status = test.conclave(1, &["cluster", "status"]).unwrap();
        let causes = status["causes"].to_string();
        let is_reported = causes.contains("bytes free") && causes.contains("metrics are being dropped");
        (status["status"] == "degraded" && is_reported).then_some(())
    };
    wait_for("the cluster to report the full disk", TIMEOUT, degraded).await;
    test.wait_for_detail(1, "files_failing", "bytes free").await;
    assert!(get(test, 3, "/resources/global-resources/large").await == large);
    assert!(!global_resources_dir(test, 3).join("large").exists());

    std::fs::remove_file(ballast).unwrap();
    let replica = global_resources_dir(test, 3).join("large");
    wait_until("the node catches up", || {
        std::fs::read(&replica).is_ok_and(|actual| actual == large)
    });
    let is_in_sync = || async {
        run_files_command(test, 3, &["status"], b"")
            .status
            .success()
            .then_some(())
    };
    wait_for("the node to report no problems", TIMEOUT, is_in_sync).await;
    test.cluster.wait_healthy(1, TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_inotify_overflow_loses_no_files() {
    check_inotify_overflow(50).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the test above overflows the queue by rewriting a few files"]
async fn an_inotify_overflow_loses_none_of_thousands_of_files() {
    check_inotify_overflow(8192).await;
}

/// Suspends the manager while the test causes more events than the inotify queue can hold.
async fn check_inotify_overflow(count: usize) {
    let queue = std::fs::read_to_string("/proc/sys/fs/inotify/max_queued_events").unwrap();
    let queue: usize = queue.trim().parse().unwrap();
    if !require(Capability::InotifyQueueUpTo(100_000)) {
        return;
    }
    let test = &TestCluster::minimal(3).await;
    let burst_dir = global_resources_dir(test, 2).join("burst");
    std::fs::create_dir_all(burst_dir.join("watched")).unwrap();
    let watched_replica = resources_dir(test, 1).join("global-resources/burst/watched");
    wait_until("the directory is replicated", || watched_replica.is_dir());
    let mut frozen = FrozenProcesses::default();
    frozen.freeze(test.cluster.manager(2).unwrap());
    // The write event for this file is delivered, but its close event is lost in the overflow.
    let mut open = std::fs::File::create(burst_dir.join("open")).unwrap();
    open.write_all(b"open").unwrap();
    // Each write causes at least two events, so the queue is full before the second half of the files is created.
    let first_half = (0..count / 2).cycle().take(queue);
    for number in first_half.chain(0..count) {
        std::fs::write(burst_dir.join(format!("watched/file{number}")), number.to_string()).unwrap();
    }
    drop(open);
    let unseen = burst_dir.join("unseen/below");
    let inside = "global-resources/burst/unseen/below/file";
    std::fs::create_dir_all(&unseen).unwrap();
    std::fs::write(unseen.join("file"), "unseen").unwrap();
    frozen.resume();
    for node in [1, 3] {
        let tree = resources_dir(test, node);
        wait_until("the other nodes have all files", || {
            let watched = std::fs::read_dir(tree.join("global-resources/burst/watched"));
            watched.is_ok_and(|watched| watched.count() == count)
                && tree.join(inside).exists()
                && tree.join("global-resources/burst/open").exists()
        });
    }
    let log = std::fs::read_to_string(test.cluster.layout().node(2).log_file()).unwrap();
    assert!(
        log.contains("scanning all files"),
        "the queue overflow must trigger a full scan"
    );
    // The directory whose creation event was lost is now watched.
    std::fs::write(unseen.join("later"), "later").unwrap();
    let later = resources_dir(test, 3).join("global-resources/burst/unseen/below/later");
    wait_until("the later file is replicated", || later.exists());
}
