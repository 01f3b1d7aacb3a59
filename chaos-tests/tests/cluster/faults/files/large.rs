//! File replication at its limits for file count and file size. The tests print time and memory use (`--nocapture`).

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use conclave_chaos_tests::resources::{
    Tree, files_json, global_resources_dir, pseudo_random_bytes, read_tree, resources_dir, run_files_command,
    spawn_files_command,
};
use conclave_chaos_tests::{TestCluster, wait_for};
use conclave_testkit::{Capability, require};

/// Generous timeout, because the machine may be busy with other work.
const TIMEOUT: Duration = Duration::from_secs(600);
const DIR_COUNT: usize = 400;
const FILES_PER_DIR: usize = 500;
/// Directories per archive. The file server accepts 20,000 entries per request.
const DIRS_PER_ARCHIVE: usize = 20;
const GIB: u64 = 1 << 30;
const LARGE_BYTES: u64 = 10 * GIB;
/// Maximum number of chunks in one chunk list.
const CHUNKS_PER_LIST: u64 = (4 << 20) / 36;

fn print_cost(description: &str, since: Instant, test: &TestCluster, nodes: u8) {
    let peaks: Vec<String> = (1..=nodes)
        .map(|node| format!("{}", peak_mebibytes(test, node)))
        .collect();
    let seconds = since.elapsed().as_secs_f64();
    eprintln!(
        "{description}: {seconds:.1} s; peak memory since the previous line, MiB: {}",
        peaks.join(", ")
    );
}

/// Returns the peak resident set size of a node's manager since the previous call.
fn peak_mebibytes(test: &TestCluster, node: u8) -> u64 {
    let pid = test.cluster.manager(node).unwrap().pid;
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    let kibibytes: u64 = line.trim().strip_suffix(" kB").unwrap().parse().unwrap();
    std::fs::write(format!("/proc/{pid}/clear_refs"), "5").unwrap();
    kibibytes >> 10
}

/// Waits until every node has applied at least this version and has no pending work.
async fn wait_for_sync(test: &TestCluster, version: u64, description: &str) {
    let is_synced = || async {
        let all: Vec<_> = (1..=3).map(|node| files_json(test, node, &["status"])).collect();
        let known = all.iter().filter_map(|status| status["seen"].as_u64()).max()?;
        let is_idle = all.iter().all(|status| {
            status["applied"] == known
                && status["missing"] == 0
                && status["edits"] == 0
                && status["missing_chunks"] == 0
                && status["watching"] == "events"
        });
        (is_idle && known >= version).then_some(())
    };
    wait_for(description, TIMEOUT, is_synced).await;
}

/// Waits until the node knows all files of a directory, and returns the version that added the last one.
async fn wait_for_complete_dir(test: &TestCluster, node: u8, dir: &str) -> u64 {
    let all = || async {
        // The command fails until the directory exists.
        let listed = run_files_command(test, node, &["ls", dir, "--json"], b"");
        let listed: serde_json::Value = serde_json::from_slice(&listed.stdout).ok()?;
        let versions: Vec<u64> = listed["entries"]
            .as_array()?
            .iter()
            .filter(|entry| entry["kind"] == "file")
            .filter_map(|entry| entry["version"].as_u64())
            .collect();
        (versions.len() == FILES_PER_DIR).then(|| versions.into_iter().max())?
    };
    wait_for(dir, TIMEOUT, all).await
}

fn assert_trees_equal(test: &TestCluster) -> Tree {
    let first = read_tree(&resources_dir(test, 1)).unwrap();
    for node in [2, 3] {
        let other = read_tree(&resources_dir(test, node)).unwrap();
        assert_eq!(other.len(), first.len(), "node{node}");
        let different = first.iter().find(|(path, entry)| other.get(*path) != Some(entry));
        let different = different.map(|(path, _)| String::from_utf8_lossy(path));
        assert_eq!(different, None, "node{node} has a different entry");
    }
    first
}

/// Creates directories of small files, each with different content.
fn create_dirs(root: &Path, numbers: std::ops::Range<usize>) {
    for number in numbers {
        let dir = root.join(format!("folder{number:03}"));
        std::fs::create_dir_all(&dir).unwrap();
        for file in 0..FILES_PER_DIR {
            std::fs::write(dir.join(format!("file{file:03}")), format!("{number} {file}")).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: deploy/test --extended"]
async fn two_hundred_thousand_files_are_replicated() {
    let test = TestCluster::three().await;
    wait_for_sync(&test, 0, "an empty tree").await;
    print_cost("an empty tree", Instant::now(), &test, 3);

    // The files are written directly to one node's disk, as if a user had copied a directory there.
    let started_at = Instant::now();
    create_dirs(&global_resources_dir(&test, 2).join("many"), 0..DIR_COUNT);
    print_cost("200,000 files written to the disk of node2", started_at, &test, 3);
    let last = wait_for_complete_dir(&test, 1, "global-resources/many/folder399").await;
    wait_for_sync(&test, last, "200,000 files from a disk").await;
    print_cost("replicated to all nodes", started_at, &test, 3);
    let count_below =
        |replicated: &Tree, location: &[u8]| replicated.keys().filter(|path| path.starts_with(location)).count();
    let replicated = assert_trees_equal(&test);
    assert_eq!(
        count_below(&replicated, b"global-resources/many/"),
        DIR_COUNT * (FILES_PER_DIR + 1)
    );

    // One more file is replicated as quickly as in a small tree.
    let started_at = Instant::now();
    std::fs::write(global_resources_dir(&test, 1).join("one more"), "one more").unwrap();
    let location = global_resources_dir(&test, 3).join("one more");
    wait_for("one more", TIMEOUT, || async { location.exists().then_some(()) }).await;
    print_cost("one more file beside them, from disk to disk", started_at, &test, 3);

    let started_at = Instant::now();
    test.cluster.kill(3);
    let has_exited = || async { test.cluster.manager(3).is_none().then_some(()) };
    wait_for("the manager to exit", TIMEOUT, has_exited).await;
    test.cluster.start(3).await.unwrap();
    let has_caught_up = || async {
        let status = run_files_command(&test, 3, &["status", "--json"], b"");
        let status: serde_json::Value = serde_json::from_slice(&status.stdout).ok()?;
        let known = files_json(&test, 1, &["status"])["seen"].clone();
        (status["applied"] == known && status["watching"] == "events").then_some(())
    };
    wait_for("the node's files", TIMEOUT, has_caught_up).await;
    print_cost(
        "a killed node restarted and finished scanning its files",
        started_at,
        &test,
        3,
    );

    // This runs before any deletion, because ext4 without a journal creates files slowly for minutes after a mass
    // deletion.
    let started_at = Instant::now();
    upload_archives(&test).await;
    print_cost(
        "200,000 files as 20 archives through the API, on all nodes",
        started_at,
        &test,
        3,
    );
    let replicated = assert_trees_equal(&test);
    let location = b"deployments/default_tenant/many/sets/files/";
    assert_eq!(count_below(&replicated, location), DIR_COUNT * (FILES_PER_DIR + 1));
    remove_everywhere(&test, "global-resources/many").await;
    remove_everywhere(&test, "deployments/default_tenant/many").await;
}

async fn remove_everywhere(test: &TestCluster, path: &str) {
    let started_at = Instant::now();
    let removed = files_json(test, 1, &["rm", path]);
    wait_for_sync(test, removed["version"].as_u64().unwrap(), "the removal").await;
    print_cost("the directory removed on all nodes", started_at, test, 3);
    assert!((1..=3).all(|node| !resources_dir(test, node).join(path).exists()));
}

async fn upload_archives(test: &TestCluster) {
    for first in (0..DIR_COUNT).step_by(DIRS_PER_ARCHIVE) {
        let dir = test.dir().join("set");
        create_dirs(&dir, first..first + DIRS_PER_ARCHIVE);
        let archive = conclave_archive::pack_tar_gz(&dir, "files").unwrap();
        std::fs::remove_dir_all(&dir).unwrap();
        let node = u8::try_from(first / DIRS_PER_ARCHIVE % 3).unwrap() + 1;
        let location = "/resources/deployments/default_tenant/many/sets?extract=true";
        let response = test
            .client(node)
            .call("PUT", location, archive.into(), TIMEOUT)
            .await
            .unwrap();
        assert_eq!(response.status, 200, "{}", response.body);
    }
    let dir = "deployments/default_tenant/many/sets/files/folder399";
    let last = wait_for_complete_dir(test, 1, dir).await;
    wait_for_sync(test, last, "200,000 files by the API").await;
}

/// Returns a block that is split into the smallest possible chunks when it is repeated. It is the smallest chunk of a
/// large random file.
fn smallest_chunk_block(test: &TestCluster) -> Vec<u8> {
    let noise = pseudo_random_bytes(1, 64 << 20);
    let put = run_files_command(test, 1, &["put", "-", "global-resources/noise"], &noise);
    assert!(put.status.success(), "{}", String::from_utf8_lossy(&put.stderr));
    let shards = std::fs::read_dir(test.cluster.node(1).data_dir.join("files/chunks")).unwrap();
    let chunks = shards.flat_map(|shard| std::fs::read_dir(shard.unwrap().path()).unwrap());
    let sizes: BTreeMap<u64, PathBuf> = chunks
        .map(|chunk| (chunk.as_ref().unwrap().metadata().unwrap().len(), chunk.unwrap().path()))
        .collect();
    let (size, path) = sizes.range((64 << 10) + 1..).next().unwrap();
    assert!(
        LARGE_BYTES / size > CHUNKS_PER_LIST,
        "chunks of {size} bytes need more than one list"
    );
    let mut block = std::fs::read(path).unwrap();
    let at = noise.windows(64).position(|window| *window == block[..64]).unwrap();
    // The byte after a chunk boundary also determines that boundary.
    block[0] = noise[at + block.len()];
    block
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes and 10 GiB: deploy/test --extended"]
async fn ten_gibibyte_file_is_stored_materialized_and_served_in_ranges() {
    let test = TestCluster::one().await;
    if !require(Capability::FreeSpace {
        dir: test.dir(),
        bytes: LARGE_BYTES + 2 * GIB,
    }) {
        return;
    }
    let block = smallest_chunk_block(&test);
    let size = usize::try_from(LARGE_BYTES).unwrap();
    peak_mebibytes(&test, 1);

    let started_at = Instant::now();
    let mut child = spawn_files_command(&test, 1, &["put", "-", "global-resources/large"]);
    let mut input = child.stdin.take().unwrap();
    for _ in 0..size / block.len() {
        input.write_all(&block).unwrap();
    }
    input.write_all(&block[..size % block.len()]).unwrap();
    drop(input);
    let put = child.wait_with_output().unwrap();
    assert!(put.status.success(), "{}", String::from_utf8_lossy(&put.stderr));
    print_cost("10 GiB stored", started_at, &test, 1);
    let location = global_resources_dir(&test, 1).join("large");
    let is_materialized = || async {
        location
            .metadata()
            .is_ok_and(|metadata| metadata.len() == LARGE_BYTES)
            .then_some(())
    };
    wait_for("the file", TIMEOUT, is_materialized).await;
    print_cost("materialized", started_at, &test, 1);

    let started_at = Instant::now();
    let mut file = File::open(&location).unwrap();
    let mut buffer = vec![0; block.len()];
    let mut at = 0;
    while at < size {
        let piece = block.len().min(size - at);
        file.read_exact(&mut buffer[..piece]).unwrap();
        assert!(buffer[..piece] == block[..piece], "at {at}");
        at += piece;
    }
    print_cost(
        "content verified (read from the tree by the test)",
        started_at,
        &test,
        1,
    );

    let started_at = Instant::now();
    for (from, to) in [
        (LARGE_BYTES - (3 << 20), LARGE_BYTES - 1),
        (LARGE_BYTES - 1, LARGE_BYTES - 1),
        (
            CHUNKS_PER_LIST * block.len() as u64 - (1 << 20),
            CHUNKS_PER_LIST * block.len() as u64 + (1 << 20),
        ),
        (5 * GIB, 5 * GIB),
    ] {
        let served = get_range(&test, from, to);
        let mut expected = vec![0; usize::try_from(to - from + 1).unwrap()];
        file.seek(SeekFrom::Start(from)).unwrap();
        file.read_exact(&mut expected).unwrap();
        assert!(served == expected, "{from}-{to}");
    }
    print_cost("four range requests to the file server", started_at, &test, 1);

    let started_at = Instant::now();
    test.cluster.kill(1);
    let has_exited = || async { test.cluster.manager(1).is_none().then_some(()) };
    wait_for("the manager to exit", TIMEOUT, has_exited).await;
    test.cluster.start(1).await.unwrap();
    test.cluster.wait_healthy(1, TIMEOUT).await.unwrap();
    print_cost("the killed node restarted and became healthy", started_at, &test, 1);
    assert_eq!(
        get_range(&test, LARGE_BYTES - 1, LARGE_BYTES - 1),
        [block[(size - 1) % block.len()]]
    );
    let scrubbed = files_json(&test, 1, &["scrub"]);
    assert_eq!(
        (&scrubbed["damaged_chunks"], &scrubbed["swept_chunks"]),
        (&0.into(), &0.into()),
        "{scrubbed}"
    );
    assert_eq!(scrubbed["damaged_files"].as_array().unwrap().len(), 0, "{scrubbed}");
    print_cost("a full scrub finished", started_at, &test, 1);
}

fn get_range(test: &TestCluster, from: u64, to: u64) -> Vec<u8> {
    let admin = test.cluster.admin();
    let output = Command::new("curl")
        .args(["--silent", "--show-error", "--fail", "--user"])
        .arg(format!("{}:{}", admin.username, admin.password.expose()))
        .arg("--cacert")
        .arg(test.cluster.ca_file())
        .args(["--range", &format!("{from}-{to}")])
        .arg(format!(
            "{}/resources/global-resources/large",
            test.cluster.node(1).rest
        ))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}
