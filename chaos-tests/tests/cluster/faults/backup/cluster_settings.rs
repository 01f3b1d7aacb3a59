//! The settings that the cluster stores: their commands, backups, the operator's certificate, and retention.

use std::process::Command;

use conclave_chaos_tests::webhook_receiver::Receiver;
use conclave_chaos_tests::{Quiet, TestCluster, database_only, wait_for};
use serde_json::{Value, json};

use super::{BackupDir, TIMEOUT, assert_fails, run, set_section, start, wait_for_causes, wait_for_recovery_point};
use crate::integrations::aws::MockAws;

const SECRET: &str = "never-show-this-secret";
const CREATE_CERTIFICATE: &str = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 \
    -keyout key.pem -out chain.pem -subj /CN=manager.example.org -addext subjectAltName=DNS:manager.example.org";

/// Kills a node that joined after the test cluster was created, and that the cluster therefore does not stop.
struct SecondNode<'a>(&'a TestCluster);

impl Drop for SecondNode<'_> {
    fn drop(&mut self) {
        self.0.cluster.kill(2);
    }
}

/// Runs a script as the operator of a node, and returns its output.
fn shell(test: &TestCluster, node: u8, script: &str) -> String {
    let output = Command::new("sh")
        .args(["-ec", &format!("conclave() {{ \"$PROGRAM\" \"$@\"; }}\n{script}")])
        .env("PROGRAM", conclave_chaos_tests::program())
        .env("CONCLAVE_CONFIG", test.cluster.layout().node(node).config_file())
        .env("NODE", test.cluster.node(node).address)
        .env("REST_PORT", test.cluster.rest_port().to_string())
        .env("SECRET", SECRET)
        .current_dir(test.dir())
        .output()
        .unwrap();
    if !output.status.success() {
        test.fail(&format!("{script}: {output:?}"));
    }
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn settings(test: &TestCluster, node: u8, arguments: &str) -> Value {
    serde_json::from_str(&shell(
        test,
        node,
        &format!("conclave cluster settings {arguments} --json"),
    ))
    .unwrap()
}

fn shown(test: &TestCluster, node: u8, key: &str) -> Value {
    let setting = settings(test, node, &format!("show {key}"))["settings"][key].take();
    json!([setting["value"], setting["source"]])
}

fn assert_serves_certificate(test: &TestCluster, node: u8) {
    let script = "for port in $REST_PORT 8500; do
        curl -sS --noproxy '*' --cacert chain.pem --connect-to ::$NODE:$port https://manager.example.org/ca.pem
    done";
    shell(test, node, script);
}

fn count_backups(test: &TestCluster, node: u8) -> usize {
    run(test, node, &["backup", "list"])
        .to_string()
        .matches("\"began_at\"")
        .count()
}

fn assert_no_secret_is_shown(test: &TestCluster, secrets: &[&str]) {
    let script = format!(
        "for command in show export list; do conclave cluster settings $command; done
        conclave support-bundle bundle.zip
        python3 -m zipfile -e bundle.zip bundle && find bundle -type f -exec cat {{}} +
        for path in cluster/status cluster/history agent/self 'kv/?recurse'; do
            curl -sSk --noproxy '*' -H 'X-Consul-Token: {}' https://$NODE:8500/v1/$path
        done
        conclave cluster backup state && cat state",
        test.consul_token()
    );
    let text = shell(test, 1, &script);
    for secret in secrets {
        assert_eq!(text.lines().find(|line| line.contains(secret)), None);
    }
}

fn check_invalid_changes(test: &TestCluster) {
    for (arguments, expected) in [
        ("set retention.audit_dys 3", "retention.audit_dys: unknown key"),
        (
            "set workflows.task_retries=3 retention.audit_days=many",
            "retention.audit_days: found",
        ),
        ("set retention.audit_days 3", "--accept-data-loss"),
        ("set workflows.task_retries -2", "must be from -1"),
        ("set ports.rest 1", "belongs to each node"),
        ("set drills.schedule weekly", "not a valid cron expression"),
        ("set backup.target /not/mounted", "/not is not a directory"),
        ("set backup.target /proc/backups", "a new target must be encrypted"),
        ("set backup.keep 3", "backup.target: is required"),
        (
            "set tls.key_file=env:PATH tls.certificate_file=env:PATH",
            "no PEM certificate",
        ),
        ("set tls.key_file (hidden)", "no value to keep"),
    ] {
        let command = format!("cluster settings {arguments}");
        assert_fails(test, 1, &command.split(' ').collect::<Vec<_>>(), expected);
    }
    assert_eq!(settings(test, 1, "export"), json!({}));
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_backups_and_the_certificate_change_without_a_restart() {
    let mut config = database_only();
    config.insert("workflows".into(), json!({"task_retries": 5}));
    let test = TestCluster::one_with(config).await;
    check_invalid_changes(&test);
    assert_eq!(shown(&test, 1, "workflows.task_retries"), json!([5, "file"]));

    let receiver = Receiver::start();
    let file = json!({
        "workflows": {"task_retries": 9},
        "status_api": {
            "allowed_origins": ["*"],
            "webhooks": [{"url": receiver.url(SECRET), "secret_file": "env:SECRET"}],
        },
        "postgres": {"work_mem": "8MB"},
    });
    std::fs::write(test.dir().join("settings.yaml"), file.to_string()).unwrap();
    assert_eq!(settings(&test, 1, "apply settings.yaml --dry-run")["changed"], false);
    assert_eq!(settings(&test, 1, "apply settings.yaml")["revision"], 1);
    assert_eq!(shown(&test, 1, "workflows.task_retries"), json!([9, "cluster"]));
    assert_eq!(test.api(1).get("/config/task_retries").await["value"], 9);
    let request = "curl -sSki --noproxy '*' -H 'Origin: https://a' https://$NODE:8500/health/live";
    assert!(shell(&test, 1, request).contains("access-control-allow-origin: *"));

    for _installation_and_renewal in 0..2 {
        shell(&test, 1, CREATE_CERTIFICATE);
        shell(&test, 1, "conclave cluster certificates install chain.pem key.pem");
        assert_serves_certificate(&test, 1);
    }
    let target = test.dir().join("backups").display().to_string();
    let configured = run(&test, 1, &["backup", "configure", &target]);
    assert_eq!(configured["encrypted"], true, "{configured}");
    assert_eq!(run(&test, 1, &["backup", "configure", &target])["changed"], false);
    assert_fails(
        &test,
        1,
        &["backup", "configure", &format!("{target}2")],
        "--change-target",
    );
    let database = test.database(1);
    let has_timeout = || async { (database.run("SHOW archive_timeout").await.ok()? == ["1h"]).then_some(()) };
    wait_for("the archive timeout", TIMEOUT, has_timeout).await;

    shell(&test, 1, "conclave cluster settings export > exported.yaml");
    assert_eq!(settings(&test, 1, "apply exported.yaml --prune")["changes"], json!([]));
    let key = std::fs::read_to_string(test.dir().join("key.pem")).unwrap();
    let passphrase = configured["passphrase"].as_str().unwrap();
    assert_no_secret_is_shown(&test, &[SECRET, passphrase, key.lines().nth(2).unwrap()]);

    settings(&test, 1, "unset tls");
    settings(&test, 1, "set operations.workdir_files 99");
    receiver
        .wait_for("on node1 set operations.workdir_files to 99")
        .await
        .assert_signed(SECRET);
    settings(&test, 1, "unset work_mem");
    receiver.wait_for("work_mem was unset").await;
    test.wait_for_cause(1, "settings_not_applied").await;
    assert_eq!(test.log(1).matches("starting node").count(), 1);

    test.stop(1).await;
    assert_eq!(shown(&test, 1, "operations.workdir_files"), json!([99, "cluster"]));
    assert_eq!(count_backups(&test, 1), 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the test above covers one node and a directory"]
async fn joined_and_restored_nodes_get_the_s3_settings_and_the_certificate() {
    let moto = MockAws::start();
    let test = TestCluster::minimal(1).await;
    moto.create_bucket("backups");
    let script = format!(
        "{CREATE_CERTIFICATE}
        conclave cluster certificates install chain.pem key.pem
        AWS_ACCESS_KEY_ID=$SECRET AWS_SECRET_ACCESS_KEY=$SECRET \
            conclave backup configure s3://backups/first --s3-endpoint {} --s3-allow-http
        conclave cluster settings set backup.segment_seconds=3 operations.workdir_files=99",
        moto.url()
    );
    shell(&test, 1, &script);
    assert_no_secret_is_shown(&test, &[SECRET]);
    let _second = SecondNode(&test);
    test.cluster.join(2, &database_only(), &Quiet).await.unwrap();
    assert_eq!(shown(&test, 2, "operations.workdir_files"), json!([99, "cluster"]));
    test.cluster.start(2).await.unwrap();
    super::wait_for_condition("the start of node2", || test.conclave(2, &["status"]).is_ok()).await;
    run(&test, 2, &["backup", "check"]);
    assert_serves_certificate(&test, 2);

    let script = "conclave cluster settings unset tls
        conclave backup configure s3://backups/second --change-target
        echo $SECRET > secret
        conclave backup configure s3://backups/second --change-passphrase --passphrase-file secret
        conclave config reload";
    shell(&test, 1, script);
    wait_for_recovery_point(&test, 1).await;
    assert_eq!(count_backups(&test, 2), 1);

    test.stop(2).await;
    test.stop(1).await;
    run(
        &test,
        1,
        &["backup", "restore", "--replace-database", "--give-up-other-nodes"],
    );

    std::fs::remove_dir_all(test.cluster.layout().node(1).data_dir()).unwrap();
    let secret = test.dir().join("secret");
    let s3 = json!({
        "endpoint": moto.url(), "allow_http": true, "region": "eu-west-1",
        "access_key_id": "new", "secret_access_key_file": secret,
    });
    set_section(
        &test,
        1,
        &json!({"target": "s3://backups/second", "passphrase_file": secret, "s3": s3}),
    );
    run(&test, 1, &["backup", "restore"]);
    set_section(&test, 1, &Value::Null);
    start(&test, 1).await;
    run(&test, 1, &["backup", "claim"]);
    assert_eq!(shown(&test, 1, "backup.s3.region"), json!(["eu-west-1", "cluster"]));
    assert_eq!(shown(&test, 1, "operations.workdir_files"), json!([99, "cluster"]));
    wait_for_causes(&test, 1, &[]).await;
}

const MAKE_OLD: &str = "
    UPDATE executions SET created_at = created_at - interval '40 days', ended_at = ended_at - interval '40 days';
    UPDATE audit_log SET created_at = created_at - interval '40 days';
    UPDATE log_bundles SET created_at = created_at - interval '40 days'";
/// A query for the rows that each retention key deletes.
const OLD_ROWS: [&str; 4] = [
    "SELECT count(*) FROM events",
    "SELECT count(*) FROM executions",
    "SELECT count(*) FROM audit_log WHERE created_at < now() - interval '9 days'",
    "SELECT count(*) FROM log_bundles",
];

async fn count_old_rows(test: &TestCluster) -> Vec<u64> {
    let mut counts = Vec::new();
    for query in OLD_ROWS {
        counts.push(test.database(1).run(query).await.unwrap()[0].parse().unwrap());
    }
    counts
}

async fn wait_for_metrics_retention(test: &TestCluster, duration: &str) {
    let api = test.api(1);
    let request = "GET /metrics/query?db=default_tenant&q=SHOW%20RETENTION%20POLICIES%20ON%20default_tenant";
    let has_duration = || async {
        let response = api.try_send(request, Value::Null).await.ok()?;
        (response["results"][0]["series"][0]["values"][0][1] == duration).then_some(())
    };
    wait_for(&format!("a retention policy of {duration}"), TIMEOUT, has_duration).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the tests of `settings::agreement` cover the decision"]
async fn nothing_is_deleted_while_nodes_disagree_about_retention() {
    let backups = BackupDir::new();
    let mut config = backups.config(json!({}));
    config.remove("testing");
    let test = TestCluster::one_with(config).await;
    let _second = SecondNode(&test);
    test.cluster.join(2, &backups.config(json!({})), &Quiet).await.unwrap();
    start(&test, 2).await;
    let api = test.api(1);
    api.deploy("app", "node_templates: {a: {type: cloudify.nodes.Root}}", &[])
        .await;
    for workflow in ["install", "uninstall", "install"] {
        api.run("app", workflow, json!({})).await;
    }
    api.succeed(&api.send("PUT /log-bundles/old", json!({})).await["id"])
        .await;
    run(&test, 1, &["backup", "create"]);
    wait_for_metrics_retention(&test, "720h0m0s").await;
    test.database(1).run(MAKE_OLD).await.unwrap();
    let before = count_old_rows(&test).await;

    test.configure(
        1,
        "retention: {events_days: 1, executions_days: 1, audit_days: 1, diagnostics_days: 1, metrics_days: 1}\n",
    );
    set_section(&test, 1, &backups.section(json!({"schedule": "* * * * *", "keep": 1})));
    run(&test, 1, &["config", "reload"]);
    // Only this node has the schedule, and it has handed over for its restart.
    run(&test, 1, &["cluster", "set-active", "node1"]);
    test.wait_for_cause(1, "settings_differ").await;
    wait_for_metrics_retention(&test, "0s").await;
    super::wait_for_condition("a scheduled backup", || {
        test.log(1).contains("created the scheduled backup")
    })
    .await;
    wait_for_recovery_point(&test, 1).await;
    let notes = settings(&test, 1, "show")["notes"].to_string();
    assert_eq!(notes.matches("has paused retention").count(), 2, "{notes}");
    assert!(count_backups(&test, 1) >= 2);
    let kept = count_old_rows(&test).await;
    assert!(
        kept.iter().zip(&before).all(|(kept, before)| kept >= before),
        "{kept:?} of {before:?}"
    );

    assert_fails(&test, 1, &["cluster", "settings", "import"], "--accept-data-loss");
    settings(&test, 1, "import --accept-data-loss");
    wait_for_metrics_retention(&test, "24h0m0s").await;
    let is_deleted = || async {
        let left = count_old_rows(&test).await;
        let has_fewer_rows = left.iter().zip(&before).all(|(left, before)| left < before);
        (has_fewer_rows && count_backups(&test, 1) == 1).then_some(())
    };
    wait_for("the deletion of everything old", TIMEOUT, is_deleted).await;
}
