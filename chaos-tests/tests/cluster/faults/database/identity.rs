//! The cluster uses only its own, current database, and loses no file to a missing row.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use conclave_chaos_tests::{Scripted, TestCluster, call, database_only, install, upload, wait_for};
use conclave_testkit::TestPostgres;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(120);
const PLUGIN: &str = "00000000-0000-4000-8000-000000000001";
const BLUEPRINT: &str = "tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
node_templates:
  one:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: step.sh, executor: central_deployment_agent, max_retries: 0}
";

/// An external server whose data can be saved and replaced under a running cluster.
struct Provider {
    server: TestPostgres,
    dir: tempfile::TempDir,
}

fn copy_tree(from: &Path, to: &Path) {
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([from, to])
            .status()
            .unwrap()
            .success()
    );
}

impl Provider {
    async fn start() -> Self {
        Self {
            server: TestPostgres::start().await,
            dir: tempfile::tempdir().unwrap(),
        }
    }

    async fn start_cluster(&self) -> TestCluster {
        TestCluster::one_with(self.config()).await
    }

    fn config(&self) -> serde_json::Map<String, Value> {
        let password_file = self.dir.path().join("password");
        std::fs::write(&password_file, TestPostgres::PASSWORD).unwrap();
        let external = json!({
            "host": "127.0.0.1", "port": self.server.port, "user": TestPostgres::USER,
            "password_file": password_file, "name": TestPostgres::DATABASE,
        });
        let mut config = database_only();
        config.insert("external_database".into(), external);
        config
    }

    /// Saves the present data under one name, and continues with the data that has the other.
    fn switch(&mut self, save_as: &str, load: &str) {
        self.server.crash();
        copy_tree(&self.server.data_dir(), &self.dir.path().join(save_as));
        std::fs::remove_dir_all(self.server.data_dir()).unwrap();
        copy_tree(&self.dir.path().join(load), &self.server.data_dir());
        self.server.restart();
    }

    fn sql(&self, statement: &str) -> String {
        let mut psql = Command::new(TestPostgres::bin_dir().join("psql"));
        psql.args(["-XAt", "-h", "127.0.0.1", "-p", &self.server.port.to_string()]);
        psql.args(["-U", TestPostgres::USER, "-d", TestPostgres::DATABASE, "-c", statement]);
        let output = psql.env("PGPASSWORD", TestPostgres::PASSWORD).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }
}

fn run(test: &TestCluster, arguments: &[&str]) -> Value {
    test.conclave(1, arguments).unwrap_or_else(|error| test.fail(&error))
}

fn strings(list: &Value) -> Vec<String> {
    serde_json::from_value(list.clone()).unwrap()
}

async fn wait_until_usable(test: &TestCluster, node: u8) {
    let is_usable = |status: &Value| {
        let store = &status["nodes"][usize::from(node) - 1]["report"]["parts"]["store"];
        status["held"] == false && status["status"] != "unavailable" && store["healthy"] == true
    };
    test.wait_for_status(node, "a usable database", is_usable).await;
}

async fn upload_app(test: &TestCluster, word: &str) {
    let script = format!("#!/bin/bash\nctx logger info {word}\n");
    let files = BTreeMap::from([("blueprint.yaml", BLUEPRINT.to_owned()), ("step.sh", script)]);
    upload(&test.client(1), "app", &files).await.unwrap();
}

fn local_copy(test: &TestCluster, deployment: &str) -> PathBuf {
    let data_dir = test.cluster.node(1).data_dir;
    data_dir.join("operations/deployments/default_tenant").join(deployment)
}

/// Creates one of everything that has files, and returns the paths in the file store.
async fn create_later_files(test: &TestCluster) -> Vec<String> {
    let api = test.api(1);
    api.send("POST /tenants/later", Value::Null).await;
    let snapshot = api.send("PUT /snapshots/later", json!({})).await;
    api.succeed(&snapshot["id"]).await;
    api.send("DELETE /blueprints/app", Value::Null).await;
    upload_app(test, "second-script").await;
    let mut paths = vec![format!("plugins/{PLUGIN}"), "tenant-resources/later".to_owned()];
    for path in &paths {
        run(test, &["files", "put", "/etc/passwd", &format!("{path}/file")]);
    }
    let packs = run(test, &["files", "ls", "directory-packs"]);
    for pack in packs["entries"].as_array().unwrap() {
        paths.push(pack["path"].as_str().unwrap().to_owned());
    }
    paths.push("snapshots/later".into());
    paths.push("blueprints/default_tenant/app".into());
    paths.push("uploaded-blueprints/default_tenant/app".into());
    paths.sort();
    paths
}

#[tokio::test(flavor = "multi_thread")]
async fn database_that_goes_back_holds_the_cluster_and_loses_no_file() {
    let mut provider = Provider::start().await;
    let test = provider.start_cluster().await;
    let client = test.client(1);
    upload_app(&test, "first-script").await;
    let unchanged = Scripted::create(&client, "unchanged").await;
    unchanged.run(&client, "echo same > state").await;
    let changed = Scripted::create(&client, "changed").await;
    changed.run(&client, "echo old > state").await;
    provider.switch("earlier", "earlier");
    wait_until_usable(&test, 1).await;
    changed.run(&client, "echo new > state").await;
    let later = Scripted::create(&client, "later").await;
    later.run(&client, "echo new > state; seq 100000 > packed").await;
    let paths = create_later_files(&test).await;

    provider.switch("latest", "earlier");
    test.wait_for_cause(1, "database_went_back").await;
    test.wait_for_cause(1, "restore_held").await;
    // A collection and the cleanup of an upload are due in this database.
    provider.sql(&format!(
        "UPDATE directories.state SET epoch = 10, collected_at = '2000-01-01';
        INSERT INTO requests.file_cleanups
        VALUES (gen_random_uuid(), jsonb_build_object('kind', 'plugin', 'id', '{PLUGIN}'), now())"
    ));
    run(&test, &["files", "put", "/etc/passwd", "global-resources/change"]);
    test.api(1).send("GET /deployments/changed", Value::Null).await;
    let rejected = call(&client, "POST", "/api/v3.1/tenants/new", Value::Null)
        .await
        .unwrap_err();
    assert!(rejected.contains("503"), "{rejected}");
    let refused = test.conclave(1, &["backup", "hold", "release", "--all"]).unwrap_err();
    assert!(refused.contains("database accept"), "{refused}");
    // Every cleanup job has a round in this time.
    tokio::time::sleep(Duration::from_secs(11)).await;
    let preview = run(&test, &["database", "accept"]);
    let mut affected = strings(&preview["effects"]["quarantined"]);
    affected.sort();
    assert_eq!(affected, paths, "{preview}");
    assert_eq!(
        preview["effects"]["unknown_deployments"],
        json!(["default_tenant/later"])
    );
    assert_eq!(preview["effects"]["missing"], json!(["blueprints/default_tenant/app"]));

    run(&test, &["database", "accept", "--confirm"]);
    wait_until_usable(&test, 1).await;
    wait_for("the acceptance in the history", TIMEOUT, || async {
        let history = client.get_status("/v1/cluster/history").await.ok()?;
        history.to_string().contains("database_accepted").then_some(())
    })
    .await;
    changed.run(&client, "grep old state").await;
    // A node also quarantines a copy whose deployment is deleted before its comparison with the accepted database.
    unchanged.run(&client, "grep same state").await;
    let execution = install(&client, "app", "restored").await.unwrap();
    let result = Scripted::finish(&client, &execution).await;
    assert!(!result.succeeded && !result.log.contains("second-script"), "{result:?}");
    test.api(1).send("DELETE /deployments/unchanged", Value::Null).await;
    wait_for("the cleanup", TIMEOUT, || async {
        (!local_copy(&test, "later").exists() && !local_copy(&test, "unchanged").exists()).then_some(())
    })
    .await;
    check_quarantine(&test, paths.len());

    // The latest database is now another branch. Accepting it brings its packs and blueprints back.
    provider.switch("abandoned", "latest");
    test.wait_for_cause(1, "database_went_back").await;
    run(&test, &["database", "accept", "--confirm"]);
    wait_until_usable(&test, 1).await;
    later.run(&client, "seq 100000 | cmp packed").await;
    let execution = install(&client, "app", "second").await.unwrap();
    let result = Scripted::finish(&client, &execution).await;
    assert!(result.succeeded && result.log.contains("second-script"), "{result:?}");
}

fn check_quarantine(test: &TestCluster, file_count: usize) {
    let listed = run(test, &["files", "quarantine", "list"]);
    let files = strings(&listed["files"]);
    let directories = strings(&listed["directories"]);
    assert_eq!((files.len(), directories.len()), (file_count, 2), "{listed}");
    let recover_and_release = |entry: &str, file: &str| {
        let parent = tempfile::tempdir().unwrap();
        let copy = parent.path().join("copy");
        run(test, &["files", "quarantine", "recover", entry, copy.to_str().unwrap()]);
        for expected in [true, false] {
            assert_eq!(
                run(test, &["files", "quarantine", "release", entry])["changed"],
                expected
            );
        }
        std::fs::read(copy.join(file)).unwrap()
    };
    for directory in &directories {
        assert_eq!(recover_and_release(directory, "files/state"), b"new\n");
    }
    let snapshot = files.iter().find(|path| path.ends_with("snapshots/later")).unwrap();
    assert!(recover_and_release(snapshot, "later/later.zip").starts_with(b"PK"));
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_and_foreign_databases_are_refused_without_a_write() {
    let mut provider = Provider::start().await;
    provider.switch("empty", "empty");
    let test = provider.start_cluster().await;
    let app = Scripted::create(&test.client(1), "app").await;
    app.run(&test.client(1), "echo kept > state").await;

    provider.switch("real", "empty");
    test.wait_for_cause(1, "database_empty").await;
    test.wait_for_cause(1, "wrong_database").await;
    let refused = test.conclave(1, &["database", "accept", "--confirm"]).unwrap_err();
    assert!(refused.contains("--force"), "{refused}");
    assert_eq!(provider.sql("SELECT count(*) FROM pg_stat_user_tables"), "0");
    provider.switch("still empty", "real");
    wait_until_usable(&test, 1).await;
    app.run(&test.client(1), "grep kept state").await;

    // This change leaves the connections open.
    provider.sql("UPDATE recovery.identity SET cluster_id = 'another'");
    test.wait_for_cause(1, "database_foreign").await;
    test.stop(1).await;
    let commits = "SELECT sum(commits) FROM health.probes";
    let before = provider.sql(commits);
    test.cluster.start(1).await.unwrap();
    test.wait_for_cause(1, "database_foreign").await;
    assert_eq!(provider.sql(commits), before);

    provider.switch("foreign", "empty");
    test.wait_for_cause(1, "database_empty").await;
    run(&test, &["database", "accept", "--confirm", "--force"]);
    wait_until_usable(&test, 1).await;
    // The new deployment has the same ID and number as the lost one.
    let app = Scripted::create(&test.client(1), "app").await;
    app.run(&test.client(1), "[ ! -e state ]").await;
    let listed = run(&test, &["files", "quarantine", "list"]);
    assert_eq!(strings(&listed["directories"]).len(), 1, "{listed}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the tests above cover the same logic with one node"]
async fn managed_database_with_an_old_token_holds_all_nodes_and_their_executions() {
    let test = TestCluster::minimal(3).await;
    let client = test.client(1);
    let app = Scripted::create(&client, "app").await;
    let database = test.database(1);
    let counter = || database.run("SELECT counter FROM recovery.identity");
    wait_for("an idle time without a renewal", TIMEOUT, || async {
        let before = counter().await.unwrap();
        tokio::time::sleep(Duration::from_secs(20)).await;
        (counter().await.unwrap() == before).then_some(())
    })
    .await;
    let execution = app
        .start(&client, "[ -e started ] || { touch started; sleep 20; }")
        .await;
    test.wait_for_stored_file(1, "app", "started").await;

    database.run("UPDATE recovery.identity SET counter = 0").await.unwrap();
    test.wait_for_cause(2, "wrong_database").await;
    let accepted = run(&test, &["database", "accept", "--confirm"]);
    assert_eq!(
        accepted["effects"]["held_work"]["executions"][0]["id"], execution,
        "{accepted}"
    );
    for node in 1..=3 {
        wait_until_usable(&test, node).await;
    }
    let result = Scripted::finish(&client, &execution).await;
    assert!(result.succeeded, "{result:?}");
    app.run(&test.client(3), "[ -e started ]").await;
}

async fn move_node(test: &TestCluster, node: u8, from: &Provider, to: &Provider) {
    test.stop(node).await;
    let file = test.cluster.layout().node(node).config_file();
    let text = std::fs::read_to_string(&file).unwrap();
    let [old, new] = [from, to].map(|provider| format!("\"port\":{}", provider.server.port));
    assert!(text.contains(&old), "{text}");
    std::fs::write(file, text.replace(&old, &new)).unwrap();
    test.cluster.start(node).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_never_write_to_two_copies_of_an_external_database() {
    let mut original = Provider::start().await;
    let mut copy = Provider::start().await;
    let test = TestCluster::three_with(original.config()).await;
    original.switch("copy", "copy");
    let saved = original.dir.path().join("copy");
    copy.switch("empty", saved.to_str().unwrap());
    // A restarted server is the same database.
    test.assert_status_matches_writes(&[1, 2, 3], &[]).await;

    move_node(&test, 3, &original, &copy).await;
    assert_eq!(test.wait_for_cause(1, "database_differs").await["what"], "node3/store");
    test.assert_status_matches_writes(&[1, 2], &[3]).await;

    // The copy lacks those writes, so a majority does not make it the cluster's database.
    move_node(&test, 2, &original, &copy).await;
    test.wait_for_cause(1, "database_went_back").await;
    test.assert_status_matches_writes(&[], &[1, 2, 3]).await;
    move_node(&test, 2, &copy, &original).await;
    move_node(&test, 3, &copy, &original).await;
    test.assert_status_matches_writes(&[1, 2, 3], &[]).await;
}
