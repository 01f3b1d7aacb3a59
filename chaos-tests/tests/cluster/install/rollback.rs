//! An upgrade from this release can be undone until it is finalized. `testing.successor` stands in for the next
//! release.

use std::time::Duration;

use conclave_chaos_tests::{Quiet, Scripted, TestCluster, database_only, wait_for};
use conclave_types::CLUSTER_VERSION;
use serde_json::{Value, json};

use super::upgrades::{assert_no_writes_lost_during, start, wait_healthy};

const TIMEOUT: Duration = Duration::from_secs(120);
const MIGRATION: &str = "ALTER TABLE tenants ADD COLUMN motto text; CREATE TABLE obsolete (id integer)";
const FINAL_MIGRATION: &str = "DROP TABLE obsolete";

#[derive(Clone, Copy, PartialEq)]
enum Release {
    Current,
    Next,
}

/// Stops a node if it runs, and changes the release that it starts next.
async fn install(test: &TestCluster, node: u8, release: Release) {
    if test.cluster.manager(node).is_some() {
        test.stop(node).await;
    }
    let file = test.cluster.layout().node(node).config_file();
    let successor = json!({"migration": MIGRATION, "final_migration": FINAL_MIGRATION});
    let testing = json!({"database_only": true, "successor": (release == Release::Next).then_some(successor)});
    let text = std::fs::read_to_string(&file).unwrap();
    let others: Vec<&str> = text.lines().filter(|line| !line.starts_with("testing:")).collect();
    std::fs::write(file, format!("{}\ntesting: {testing}\n", others.join("\n"))).unwrap();
}

async fn restart_as(test: &TestCluster, node: u8, release: Release) {
    install(test, node, release).await;
    start(test, node).await;
    wait_healthy(test).await;
}

/// Waits until a field of the upgrade's status has a value, and returns that status.
pub(super) async fn wait_for_upgrade(test: &TestCluster, field: &str, expected: Value) -> Value {
    wait_for(&format!("{field} to be {expected}"), TIMEOUT, || async {
        let mut status = test.client(1).get_status("/v1/cluster/status").await.ok()?;
        (status["upgrade"][field] == expected).then(|| status["upgrade"].take())
    })
    .await
}

/// Starts a stopped node, whose installed release must exit because the cluster is newer.
pub(super) async fn assert_start_is_refused(test: &TestCluster, node: u8) {
    let log_length = test.log(node).len();
    test.cluster.start(node).await.unwrap();
    wait_for("the exit of the old release", TIMEOUT, || async {
        test.cluster.manager(node).is_none().then_some(())
    })
    .await;
    let refusal = test.log(node).split_off(log_length);
    assert!(refusal.contains("newer"), "{refusal}");
}

async fn has_obsolete_table(test: &TestCluster) -> bool {
    let exists = test.database(1).run("SELECT to_regclass('obsolete') IS NOT NULL").await;
    exists.unwrap() == ["t"]
}

async fn wait_for_final_migration(test: &TestCluster) {
    wait_for("the final migration", TIMEOUT, || async {
        (!has_obsolete_table(test).await).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn any_node_goes_back_until_a_held_upgrade_is_finalized() {
    let test = TestCluster::minimal(3).await;
    let client = test.client(1);
    let signals = test.dir().display();
    let deployment = Scripted::create(&client, "app").await;
    let script = format!("echo >> starts; until [ -e {signals}/go ]; do sleep 1; done");
    let running = deployment.start(&client, &script).await;
    let command = |name: &str| test.conclave(1, &["cluster", "upgrade", name]);

    assert_no_writes_lost_during(&test, async {
        assert_eq!(command("hold").unwrap()["held"], true);
        for node in [2, 1, 3] {
            restart_as(&test, node, Release::Next).await;
        }
        let upgrade = wait_for_upgrade(&test, "upgraded_nodes", json!(["node1", "node2", "node3"])).await;
        assert_eq!(upgrade["cluster_version"], CLUSTER_VERSION);
        assert_eq!(upgrade["rollback_possible"], true);

        // This node starts on the schema that the next release has migrated.
        restart_as(&test, 3, Release::Current).await;
        wait_for_upgrade(&test, "upgraded_nodes", json!(["node1", "node2"])).await;
        test.api(3)
            .deploy(
                "after-rollback",
                "node_templates: {a: {type: cloudify.nodes.Root}}",
                &[],
            )
            .await;
        test.api(3).run("after-rollback", "install", json!({})).await;
        let refusal = command("finalize").unwrap_err();
        assert!(refusal.contains("not upgraded: node3"), "{refusal}");
        assert!(has_obsolete_table(&test).await);

        restart_as(&test, 3, Release::Next).await;
        let finalized = command("finalize").unwrap();
        assert_eq!(finalized["cluster_version"], CLUSTER_VERSION + 1);
        assert_eq!(finalized["rollback_possible"], false);
        wait_for_final_migration(&test).await;
    })
    .await;
    std::fs::write(test.dir().join("go"), "").unwrap();
    assert!(Scripted::finish(&client, &running).await.succeeded);
    deployment.run(&client, "[ $(wc -l < starts) = 1 ]").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_is_finalized_automatically_and_the_old_release_then_refuses_to_start() {
    let test = TestCluster::minimal(1).await;
    restart_as(&test, 1, Release::Next).await;
    wait_for_upgrade(&test, "cluster_version", json!(CLUSTER_VERSION + 1)).await;
    wait_for_final_migration(&test).await;

    let joined = test.cluster.join(2, &database_only(), &Quiet).await;
    let refusal = joined.unwrap_err().to_string();
    assert!(refusal.contains("which this release does not support"), "{refusal}");

    install(&test, 1, Release::Current).await;
    assert_start_is_refused(&test, 1).await;
    restart_as(&test, 1, Release::Next).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_from_after_a_rollback_is_restored_on_a_new_cluster() {
    let test = TestCluster::minimal(1).await;
    test.conclave(1, &["cluster", "upgrade", "hold"]).unwrap();
    restart_as(&test, 1, Release::Next).await;
    restart_as(&test, 1, Release::Current).await;
    assert!(has_obsolete_table(&test).await);
    let api = test.api(1);
    api.send("POST /tenants/kept", Value::Null).await;
    api.succeed(&api.send("PUT /snapshots/s", json!({})).await["id"]).await;

    // The schema of a new cluster has never been migrated by the next release.
    let undo = "DROP TABLE obsolete; ALTER TABLE tenants DROP COLUMN motto;
        DELETE FROM refinery_schema_history WHERE name = 'successor'";
    test.database(1).run(undo).await.unwrap();
    api.send("DELETE /tenants/kept", Value::Null).await;
    let restore = api.send("POST /snapshots/s/restore", json!({"force": true})).await;
    api.succeed(&restore["id"]).await;
    api.get("/tenants/kept").await;
}
