//! The storage of deployments' directories: the cache of local copies, and garbage collection.

use std::time::Duration;

use conclave_chaos_tests::{Scripted, TestCluster, database_only, wait_for};
use serde_json::{Value, json};

use crate::faults::backup::BackupDir;

const TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn files(test: &TestCluster, arguments: &[&str]) -> Result<Value, String> {
    test.conclave(1, &[&["files"], arguments].concat())
}

/// Makes a garbage collection due. It starts after a change of the file store, if the last one is an hour old.
pub(crate) async fn request_collection(test: &TestCluster) {
    let backdate = "UPDATE directories.state SET collected_at = '2000-01-01'";
    test.database(1).run(backdate).await.unwrap();
    files(test, &["put", "/etc/passwd", "global-resources/change"]).unwrap();
    files(test, &["rm", "global-resources/change"]).unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unused_copies_and_objects_are_deleted_and_the_rest_stays_readable() {
    let mut config = database_only();
    config.insert("operations".into(), json!({"workdir_cache": 0}));
    let backups = BackupDir::new();
    config.insert("backup".into(), backups.section(json!({"segment_seconds": 1})));
    let test = TestCluster::one_with(config).await;
    let client = test.client(1);
    let serving = Scripted::create(&client, "serving").await;
    let service = "sleep 600 > /dev/null 2>&1 & echo $! > page";
    serving.run(&client, service).await;
    // The file that both deployments have is in a pack of the deleted one.
    let shared = "seq 200000";
    let deleted = Scripted::create(&client, "deleted").await;
    deleted
        .run(&client, &format!("{shared} > shared; head -c 4M /dev/urandom > own"))
        .await;
    let kept = Scripted::create(&client, "kept").await;
    kept.run(&client, &format!("{shared} > shared")).await;
    let copies = test
        .cluster
        .layout()
        .node(1)
        .data_dir()
        .join("operations/deployments/default_tenant");
    wait_for("the eviction", TIMEOUT, || async {
        // The last copy always stays, and a pass that began earlier may evict this one after its operation.
        deleted.run(&client, "true").await;
        (!copies.join("kept").exists()).then_some(())
    })
    .await;
    assert!(copies.join("serving/page").exists(), "a service uses this copy");
    let service_id = std::fs::read_to_string(copies.join("serving/page")).unwrap();
    let service_id = nix::unistd::Pid::from_raw(service_id.trim().parse().unwrap());
    nix::sys::signal::kill(service_id, nix::sys::signal::Signal::SIGKILL).unwrap();
    wait_for("the eviction after the service has ended", TIMEOUT, || async {
        (!copies.join("serving").exists()).then_some(())
    })
    .await;

    let packed_megabytes = || {
        let packs = files(&test, &["ls", "directory-packs"]).unwrap();
        let sizes = packs["entries"]
            .as_array()
            .unwrap()
            .iter()
            .map(|pack| pack["size"].as_u64().unwrap());
        sizes.sum::<u64>() >> 20
    };
    assert_eq!(packed_megabytes(), 5);
    test.conclave(1, &["backup", "create"]).unwrap();
    let before = test.database(1).run("SELECT pg_current_wal_lsn()").await.unwrap();
    test.api(1).send("DELETE /deployments/deleted", Value::Null).await;
    wait_for("the garbage collections", TIMEOUT, || async {
        request_collection(&test).await;
        (packed_megabytes() == 1).then_some(())
    })
    .await;
    kept.run(&client, &format!("{shared} | cmp shared")).await;

    // The earlier database refers to the pack that was collected.
    test.conclave(1, &["backup", "create"]).unwrap();
    test.stop(1).await;
    let restore = [
        "backup",
        "restore",
        "--database-only",
        "--replace-database",
        "--to-lsn",
        &before[0],
    ];
    test.conclave(1, &restore).unwrap();
    test.cluster.start(1).await.unwrap();
    test.cluster.wait_serving(1, TIMEOUT).await.unwrap();
    deleted
        .run(&test.client(1), &format!("{shared} | cmp shared; [ -s own ]"))
        .await;
}
