//! One backup restores the database, the files and the keys. Each restore is checked by using the result.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use conclave_chaos_tests::{Cfy, Scripted, TestCluster, install, upload, wait_for};
use conclave_runtime::clock;
use serde_json::{Value, json};

use super::{TIMEOUT, api, files_below, run, start, wait_for_condition, wipe};
use crate::faults::files::directories::request_collection;

const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml, 'plugin:conclave-test-plugin']
node_templates:
  tested: {type: conclave.nodes.Test}
  stack:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: create.sh, executor: central_deployment_agent}
        delete:
          implementation: delete.sh
          executor: central_deployment_agent
          max_retries: 0
          inputs: {password: {get_secret: password}}
";
const CREATE: &str = "#!/bin/sh -e\nhead -c 3M /dev/urandom > state; sha256sum state > sum; ln -s state link";
const DELETE: &str = "#!/bin/sh -e\n[ $password = sesame ]; sha256sum -c sum; cmp state link; rm state";

/// Restarts the nodes with a passphrase and these `backup` keys.
async fn configure(test: &TestCluster, keys: &str) -> PathBuf {
    let passphrase = test.dir().join("passphrase");
    std::fs::write(&passphrase, "correct horse battery\n").unwrap();
    let section = format!(
        "backup: {{segment_seconds: 3, passphrase_file: {}, {keys}}}\n",
        passphrase.display()
    );
    for node in 1..=test.cluster.size() {
        test.configure(node, &section);
    }
    run(test, 1, &["cluster", "restart", "--rolling"]);
    passphrase
}

/// Installs a deployment whose uninstall needs a plugin, a script, a secret and the working directory.
async fn deploy(test: &TestCluster) {
    Cfy::admin(test, "cfy", 1).upload_plugin(&test.dir().join("plugin"));
    api(test, 1, "PUT", "secrets/password", json!({"value": "sesame"})).await;
    let files = [
        ("blueprint.yaml", BLUEPRINT),
        ("create.sh", CREATE),
        ("delete.sh", DELETE),
    ];
    upload(
        &test.client(1),
        "app",
        &BTreeMap::from(files.map(|(name, text)| (name, text.to_owned()))),
    )
    .await
    .unwrap();
    let execution = install(&test.client(1), "app", "app").await.unwrap();
    let installed = Scripted::finish(&test.client(1), &execution).await;
    assert!(installed.succeeded, "{}", installed.log);
}

async fn uninstall(test: &TestCluster, node: u8) {
    let execution = api(
        test,
        node,
        "POST",
        "executions",
        json!({"deployment_id": "app", "workflow_id": "uninstall"}),
    )
    .await;
    let uninstalled = Scripted::finish(&test.client(node), execution["id"].as_str().unwrap()).await;
    if !uninstalled.succeeded || !uninstalled.log.contains("state: OK") {
        test.fail(&uninstalled.log);
    }
}

/// Waits until everything that has happened so far is in the archive.
async fn wait_archived(test: &TestCluster, node: u8) {
    let sql = "SELECT txid_current(); SELECT pg_current_wal_flush_lsn()::text";
    let lsn = |text: &str| text.parse::<conclave_cluster_state::database::Lsn>().ok();
    let now = lsn(test.database(node).run(sql).await.unwrap().last().unwrap());
    wait_for_condition("the archive", || {
        let list = run(test, node, &["backup", "list"]);
        list["databases"][0]["backups"][0]["restorable_until"]["lsn"]
            .as_str()
            .and_then(lsn)
            > now
    })
    .await;
}

/// Starts a command, and kills it as soon as a file exists.
async fn kill_when(test: &TestCluster, node: u8, arguments: &[&str], file: &Path) {
    let mut command = test.cluster.command(node);
    command
        .args(arguments)
        .arg("--config")
        .arg(test.cluster.layout().node(node).config_file());
    let mut child = command.stdout(Stdio::null()).spawn().unwrap();
    while !file.exists() {
        assert!(
            child.try_wait().unwrap().is_none(),
            "{arguments:?} ended before it created {}",
            file.display()
        );
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    child.kill().unwrap();
    child.wait().unwrap();
}

/// Returns the archived chunks that only the large file of [`CREATE`] has.
fn large_chunks(target: &Path) -> Vec<PathBuf> {
    let is_large = |file: &PathBuf| file.metadata().is_ok_and(|metadata| metadata.len() > 60_000);
    let chunks = files_below(target)
        .into_iter()
        .filter(|file| file.iter().any(|part| part == "chunks"));
    chunks.filter(is_large).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_machine_restores_everything_after_all_nodes_are_lost() {
    let test = TestCluster::minimal(3).await;
    let target = test.dir().join("backups");
    let passphrase = configure(&test, &format!("target: {}", target.display())).await;
    let data_dir = |node| test.cluster.layout().node(node).data_dir();

    // The only base backup is of the empty cluster. Everything else comes from the continuous archive.
    kill_when(
        &test,
        2,
        &["backup", "create"],
        &data_dir(2).join("postgres/backup/passfile"),
    )
    .await;
    let created = run(&test, 2, &["backup", "create"]);
    assert_eq!(
        (&created["has_files"], &created["has_keys"]),
        (&json!(true), &json!(true))
    );
    deploy(&test).await;
    let primary = run(&test, 1, &["status"])["database"]["primary"].as_u64().unwrap() as u8;
    let other = primary % 3 + 1;
    test.cluster.kill(primary);
    test.assert_status_matches_loss_of(primary).await;
    run(&test, other, &["secrets", "rotate-key"]);
    api(
        &test,
        other,
        "PUT",
        "secrets/later",
        json!({"value": "after the rotation"}),
    )
    .await;
    let waiting = Scripted::create(&test.client(other), "waiting").await;
    let script = "[ ! -e begun ] || exec sha256sum -c sum
        head -c 1M /dev/urandom > packed; sha256sum packed > sum; touch begun; sleep 600";
    let running = waiting.start(&test.client(other), script).await;
    test.wait_for_stored_file(other, "waiting", "begun").await;
    wait_archived(&test, other).await;
    let verified = run(&test, other, &["backup", "verify"]);
    assert!(
        verified["keys_verified"] == true && verified["files"].as_u64() > Some(5),
        "{verified}"
    );
    (1..=3).for_each(|node| test.cluster.kill(node));
    wipe(&test).await;

    let restore = |more: &[&str]| test.conclave(2, &[&["backup", "restore"], more].concat());
    std::fs::write(&passphrase, "wrong horse battery").unwrap();
    let wrong = restore(&[]).unwrap_err();
    assert!(
        wrong.contains("the passphrase is wrong") && !data_dir(2).exists(),
        "{wrong}"
    );
    std::fs::write(&passphrase, "correct horse battery").unwrap();

    let server = data_dir(2).join("postgres/restore/data/postmaster.pid");
    kill_when(&test, 2, &["backup", "restore"], &server).await;
    test.cluster.start(2).await.unwrap();
    wait_for_condition("the manager to exit instead of starting", || {
        test.cluster.manager(2).is_none()
    })
    .await;
    assert!(test.log(2).contains("run `conclave backup restore` again"));

    let chunk = large_chunks(&target).pop().unwrap();
    let intact = std::fs::read(&chunk).unwrap();
    std::fs::write(&chunk, &intact[1..]).unwrap();
    for damaged in [restore(&[]), test.conclave(2, &["backup", "verify"])].map(Result::unwrap_err) {
        assert!(
            damaged.contains("missing or damaged") && damaged.contains("holds files of deployments"),
            "{damaged}"
        );
    }
    std::fs::write(&chunk, intact).unwrap();

    let restored = restore(&[]).unwrap_or_else(|error| test.fail(&error));
    assert_eq!(restored["files"], verified["files"]);
    start(&test, 2).await;
    assert_eq!(
        api(&test, 2, "GET", "secrets/later", Value::Null).await["value"],
        "after the rotation"
    );
    uninstall(&test, 2).await;
    run(&test, 2, &["backup", "claim"]);
    assert!(Scripted::finish(&test.client(2), &running).await.succeeded);
    assert_eq!(run(&test, 2, &["backup", "create"])["has_keys"], true);
    wait_for_condition("a healthy cluster", || {
        run(&test, 2, &["status"])["status"] == "healthy"
    })
    .await;
    assert_eq!(run(&test, 2, &["files", "scrub"])["damaged_chunks"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn point_in_time_restore_includes_files_and_keys_and_retention_prunes_them() {
    let test = TestCluster::minimal(1).await;
    let target = test.dir().join("backups");
    configure(&test, &format!("target: {}, schedule: '0 0 29 2 *'", target.display())).await;
    let backup = || run(&test, 1, &["status"])["nodes"][0]["report"]["parts"]["archive"]["details"]["backup"].clone();
    wait_for_condition("the scheduled backup", || backup()["count"] == 1).await;
    assert!(backup()["age_seconds"].is_u64() && backup()["next_at"].as_str().unwrap().contains("-02-29T00:00"));
    let (_, metrics) = test.consul(1).get("/metrics").await.unwrap();
    assert!(
        metrics.contains(r#"conclave_part_detail{part="archive",detail="backup.age_seconds"}"#),
        "{metrics}"
    );

    deploy(&test).await;
    let token = crate::faults::clients::consul::create_token(&test, "app --key-prefix colour");
    let consul = test.consul(1).with_token(&token);
    consul.put("colour", "green").await.unwrap();
    wait_archived(&test, 1).await;
    let point = clock::now().to_string();
    // Changes within half a second after the point may be restored with it.
    tokio::time::sleep(Duration::from_secs(2)).await;
    wait_archived(&test, 1).await;
    uninstall(&test, 1).await;
    for deleted in ["deployments/app", "blueprints/app"] {
        api(&test, 1, "DELETE", deleted, Value::Null).await;
    }
    Scripted::create(&test.client(1), "later").await;
    consul.put("colour", "red").await.unwrap();
    wait_archived(&test, 1).await;

    test.stop(1).await;
    // A restore that is interrupted while it replaces the database leaves the file `restoring`.
    let postgres = test.cluster.node(1).data_dir.join("postgres");
    std::fs::write(postgres.join("restoring"), "").unwrap();
    test.cluster.start(1).await.unwrap();
    wait_for_condition("the manager to exit", || test.cluster.manager(1).is_none()).await;
    assert!(test.log(1).contains("a restore of the database was interrupted"));
    wait_for_condition("the exit of the worker", || test.cluster.workers(1).is_empty()).await;

    // The second restore needs no `--replace-database`, and keeps the database that it replaces.
    let control_file = std::fs::read(postgres.join("data/global/pg_control")).unwrap();
    run(&test, 1, &["backup", "restore", "--to-time", &point]);
    let kept_control_file = std::fs::read(postgres.join("data.old/global/pg_control")).unwrap();
    assert!(
        kept_control_file == control_file,
        "data.old must be the replaced database"
    );
    start(&test, 1).await;
    run(&test, 1, &["backup", "hold", "release", "--all"]);
    assert_eq!(consul.get("/v1/kv/colour?raw").await, Some((200, "green".into())));
    let blueprints = test
        .cluster
        .layout()
        .node(1)
        .data_dir()
        .join("resources/blueprints/default_tenant");
    wait_for_condition("the removal of the later blueprint", || {
        !blueprints.join("scripted").exists()
    })
    .await;
    uninstall(&test, 1).await;

    api(&test, 1, "DELETE", "deployments/app", Value::Null).await;
    wait_for("the collection of the deployment's pack", TIMEOUT, || async {
        request_collection(&test).await;
        let packs = run(&test, 1, &["files", "ls", "directory-packs"]);
        (packs["entries"] == json!([])).then_some(())
    })
    .await;
    assert!(!large_chunks(&target).is_empty());
    // A backup needs the full record that follows the backup before it.
    for _ in 0..2 {
        let id = run(&test, 1, &["backup", "create", "--keep", "1"])["id"].clone();
        wait_for_condition("the new backup in the status", || backup()["id"] == id).await;
        wait_archived(&test, 1).await;
    }
    wait_for_condition("the removal of unused chunks", || large_chunks(&target).is_empty()).await;
    run(&test, 1, &["backup", "verify"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_pack_costs_only_its_own_files() {
    let test = TestCluster::minimal(1).await;
    let target = test.dir().join("backups");
    configure(&test, &format!("target: {}", target.display())).await;
    let stack = Scripted::create(&test.client(1), "stack").await;
    stack.run(&test.client(1), "echo created > state").await;
    stack.run(&test.client(1), "head -c 1M /dev/urandom > download").await;
    let download = format!("{}/download", test.working_directory(1, "stack").unwrap());
    run(&test, 1, &["backup", "create"]);
    wipe(&test).await;
    std::fs::write(large_chunks(&target).pop().unwrap(), "damaged").unwrap();
    run(&test, 1, &["backup", "restore", "--allow-missing-files"]);
    start(&test, 1).await;

    let client = test.client(1);
    let failed = Scripted::finish(&client, &stack.start(&client, "true").await).await;
    assert!(
        !failed.succeeded && failed.log.contains("download (deployment default_tenant/stack)"),
        "{}",
        failed.log
    );
    run(&test, 1, &["files", "rm", &download]);
    stack.run(&client, "grep created state").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; `database_is_restored_from_s3` covers S3, and the tests above the files and keys"]
async fn a_complete_backup_works_with_s3() {
    let test = TestCluster::minimal(1).await;
    let moto = crate::integrations::aws::MockAws::start();
    let secret = test.dir().join("secret");
    moto.create_bucket("backups");
    std::fs::write(&secret, "secret").unwrap();
    let s3 = format!(
        "endpoint: '{}', allow_http: true, access_key_id: key, secret_access_key_file: {}",
        moto.url(),
        secret.display()
    );
    configure(&test, &format!("target: 's3://backups/prefix', s3: {{{s3}}}")).await;
    let stack = Scripted::create(&test.client(1), "stack").await;
    stack
        .run(
            &test.client(1),
            "head -c 3M /dev/urandom > state; sha256sum state > sum",
        )
        .await;
    run(&test, 1, &["backup", "create"]);
    wipe(&test).await;
    run(&test, 1, &["backup", "restore"]);
    start(&test, 1).await;
    stack.run(&test.client(1), "sha256sum -c sum").await;
}
