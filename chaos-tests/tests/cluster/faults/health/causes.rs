//! The causes that no failure announces, and the evidence behind a healthy status.

use std::process::Command;

use conclave_chaos_tests::{Scripted, TestCluster, database_only, wait_for};
use futures::future::join_all;
use serde_json::{Value, json};
use tokio_postgres::{Client, NoTls};

use super::{TIMEOUT, has_cause, wait_for_healthy};
use crate::faults::backup::BackupDir;

#[tokio::test(flavor = "multi_thread")]
async fn every_component_and_periodic_task_reports_a_success() {
    let backups = BackupDir::new();
    let backup = backups.section(json!({"schedule": "0 3 * * *", "segment_seconds": 1}));
    let config = json!({"backup": backup, "drills": {"schedule": "0 3 1 1 *"}});
    let test = TestCluster::one_with(serde_json::from_value(config).unwrap()).await;
    let silent = |status: &Value| {
        let parts = status["nodes"][0]["report"]["parts"].as_object().unwrap();
        let tasks = parts["tasks"]["details"]["tasks"].as_array().unwrap();
        assert!(parts.len() >= 18 && tasks.len() >= 45, "{tasks:?}");
        let components = parts.iter().filter(|(_, part)| part["last_success"].is_null());
        let tasks = tasks.iter().filter(|task| task["seconds_since_success"].is_null());
        let names = components.map(|(name, _)| name.clone());
        names
            .chain(tasks.map(|task| task["name"].to_string()))
            .collect::<Vec<_>>()
    };
    let has_evidence = || async { test.status(1).await.filter(|status| silent(status).is_empty()) };
    if conclave_chaos_tests::poll_until(TIMEOUT, has_evidence).await.is_none() {
        test.fail(&format!(
            "no success was reported by {:?}",
            silent(&test.status(1).await.unwrap())
        ));
    }

    // The recovery point is late after three times `segment_seconds` plus a minute.
    let max_lag = |status: &Value| {
        let archive = &status["nodes"][0]["report"]["parts"]["archive"];
        archive["details"]["max_lag_seconds"].as_i64()
    };
    let has_max_lag = |status: &Value| max_lag(status).is_some();
    let status = test.wait_for_status(1, "the archive's progress", has_max_lag).await;
    assert_eq!(max_lag(&status), Some(63));
}

#[tokio::test(flavor = "multi_thread")]
async fn maintenance_and_an_expiring_certificate_are_causes_but_a_stuck_script_is_not() {
    let mut config = database_only();
    config.insert("workflows".into(), json!({"stuck_after": 2}));
    let test = TestCluster::one_with(config).await;
    let api = test.api(1);
    api.send("POST /maintenance/activate", json!({})).await;
    test.wait_for_cause(1, "maintenance_mode").await;
    api.send("POST /maintenance/deactivate", json!({})).await;
    wait_for_healthy(&test, 1).await;

    let client = test.client(1);
    let execution = Scripted::create(&client, "stuck")
        .await
        .start(&client, "sleep 600")
        .await;
    let is_stuck = |status: &Value| {
        status["nodes"][0]["report"]["parts"]["store"]
            .to_string()
            .contains(&execution)
    };
    let status = test.wait_for_status(1, "the stuck execution", is_stuck).await;
    assert_eq!(
        status["status"], "healthy",
        "a tenant's script must not degrade the cluster"
    );
    api.send(&format!("POST /executions/{execution}"), json!({"action": "kill"}))
        .await;
    wait_for_healthy(&test, 1).await;

    // Unlike `openssl req`, `openssl ca` can backdate a certificate.
    let script = "touch index; echo 01 > serial
        printf '%s\\n' '[ca]' default_ca=c '[c]' database=index serial=serial new_certs_dir=. policy=p \\
            x509_extensions=e '[p]' CN=supplied '[e]' subjectAltName=DNS:example.org > ca.cnf
        openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -subj /CN=example.org -out csr
        openssl ca -batch -config ca.cnf -selfsign -keyfile key.pem -md sha256 -notext -in csr -out cert.pem \\
            -startdate 20200101000000Z -days 3";
    let created = Command::new("sh")
        .args(["-ec", script])
        .current_dir(test.dir())
        .output()
        .unwrap();
    assert!(created.status.success(), "{created:?}");
    test.stop(1).await;
    let files = json!({"certificate_file": test.dir().join("cert.pem"), "key_file": test.dir().join("key.pem")});
    test.configure(1, &format!("tls: {files}\n"));
    test.cluster.start(1).await.unwrap();
    let is_reported = || async {
        let status = test.conclave(1, &["status"]).ok();
        status.filter(|status| has_cause(status, "operator_certificate_expiring"))
    };
    wait_for("the certificate's warning", TIMEOUT, is_reported).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_that_differs_between_nodes_is_named() {
    let test = TestCluster::minimal(2).await;
    test.stop(2).await;
    test.configure(2, "retention: {events_days: 7}\n");
    test.cluster.start(2).await.unwrap();
    let cause = test.wait_for_cause(1, "settings_differ").await;
    assert_eq!(
        cause["why"],
        "retention.events_days has one value on node1, and another on node2"
    );
}

async fn log_in(login: &Value) -> Result<Client, String> {
    let mut config = tokio_postgres::Config::new();
    config.host(login["host"].as_str().unwrap()).dbname("conclave");
    config
        .user(login["name"].as_str().unwrap())
        .password(login["password"].as_str().unwrap());
    let (client, connection) = config.connect(NoTls).await.map_err(|error| format!("{error:?}"))?;
    conclave_runtime::Tasks::new("test").spawn("connection", connection);
    Ok(client)
}

#[tokio::test(flavor = "multi_thread")]
async fn logins_can_neither_take_the_managers_connections_nor_block_a_node() {
    let test = TestCluster::minimal(1).await;
    let create = |arguments: &[&str]| {
        test.conclave(1, &[&["database", "login", "create"], arguments].concat())
            .unwrap()
    };
    let ada = create(&["ada", "--writes", "--connections", "2"]);
    let repeated = test.conclave(1, &["database", "login", "create", "ada"]).unwrap_err();
    assert!(repeated.contains("login remove ada"), "{repeated}");
    let holder = log_in(&ada).await.unwrap();
    let other = log_in(&ada).await.unwrap();
    assert!(
        log_in(&ada)
            .await
            .unwrap_err()
            .contains("too many connections for role")
    );
    let timeout = other
        .query_one("SHOW idle_in_transaction_session_timeout", &[])
        .await
        .unwrap();
    assert_eq!(timeout.get::<_, &str>(0), "1min");

    let api = test.api(1);
    api.send("PUT /secrets/locked", json!({"value": "v"})).await;
    let lock = "BEGIN; SET LOCAL idle_in_transaction_session_timeout = 0; SELECT FROM secrets FOR UPDATE";
    holder.batch_execute(lock).await.unwrap();
    let pid: i32 = holder.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
    let waiters = join_all((0..40).map(|_| api.try_send("PATCH /secrets/locked", json!({"value": "w"}))));
    let observer = async {
        let cause = test.wait_for_cause(1, "locks_blocking").await;
        assert!(cause["why"].as_str().unwrap().ends_with(&format!(": {pid}")), "{cause}");
        assert!(test.is_ready(1).await);
        api.get("/secrets/locked").await;
        holder.batch_execute("ROLLBACK").await.unwrap();
    };
    tokio::join!(waiters, observer);

    // One manager leaves 158 of the 200 connections to the logins.
    let greedy = create(&["greedy", "--connections", "500"]);
    let mut sessions = Vec::new();
    for _ in 0..165 {
        sessions.extend(log_in(&greedy).await);
    }
    let open = || sessions.iter().filter(|session| !session.is_closed()).count();
    wait_for("the excess sessions to be closed", TIMEOUT, || async {
        (open() == 156).then_some(())
    })
    .await;
    assert!(!holder.is_closed(), "the oldest sessions stay");
    test.assert_status_matches_writes(&[1], &[]).await;
}
