//! A manager with an external PostgreSQL works, reports a database outage, and recovers when the database is back.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use conclave_chaos_tests::suspended_processes::{FrozenProcesses, while_slow};
use conclave_chaos_tests::{AddressLock, call, install, program, upload, wait_for};
use conclave_localcluster::{Admin, FIRST_ADDRESS, Process, RestClient, Signal};
use conclave_testkit::TestPostgres;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(90);

/// A manager process that is stopped when this value is dropped.
struct Manager {
    child: Child,
    log: PathBuf,
}

impl Drop for Manager {
    fn drop(&mut self) {
        if let Some(process) = Process::running(self.child.id() as i32) {
            // The manager only stops its child servers in a graceful shutdown.
            process.signal(Signal::SIGTERM);
        }
        println!("the manager has exited: {:?}", self.child.wait());
        if std::thread::panicking() {
            println!("{}", std::fs::read_to_string(&self.log).unwrap_or_default());
        }
    }
}

/// Bootstraps a one-node cluster on the given database and starts its manager.
fn bootstrap(dir: &Path, postgres: &TestPostgres) -> (Manager, RestClient) {
    let config = dir.join("node.yaml");
    let password = dir.join("password");
    std::fs::write(&password, TestPostgres::PASSWORD).unwrap();
    let text = json!({
        "node": {"name": "node1", "address": FIRST_ADDRESS},
        "data_dir": dir.join("data"),
        "external_database": {
            "host": "127.0.0.1", "port": postgres.port, "user": TestPostgres::USER,
            "password_file": password, "name": TestPostgres::DATABASE,
        },
    });
    // JSON is valid YAML.
    std::fs::write(&config, text.to_string()).unwrap();
    let init = Command::new(program())
        .args(["cluster", "init", "--json", "--config"])
        .arg(&config)
        .output()
        .unwrap();
    assert!(init.status.success(), "{}", String::from_utf8_lossy(&init.stderr));
    let init_output: Value = serde_json::from_slice(&init.stdout).unwrap();
    let admin: Admin = serde_json::from_value(init_output["admin"].clone()).unwrap();
    let ca = dir.join("ca.pem");
    std::fs::write(&ca, init_output["ca_certificate"].as_str().unwrap()).unwrap();
    let log = dir.join("manager.log");
    let file = std::fs::File::create(&log).unwrap();
    let child = Command::new(program())
        .args(["manager", "--config"])
        .arg(&config)
        .stdin(Stdio::null())
        .stdout(file.try_clone().unwrap())
        .stderr(file)
        .spawn()
        .unwrap();
    let rest = format!("https://{FIRST_ADDRESS}:443");
    let status = format!("https://{FIRST_ADDRESS}:8500");
    (
        Manager { child, log },
        RestClient::new(&rest, &status, &ca, &admin).unwrap(),
    )
}

/// Returns the cluster's status and the causes of any degradation.
async fn health(client: &RestClient) -> Option<(String, String)> {
    let status = client.get_status("/v1/cluster/status").await.ok()?;
    Some((status["status"].as_str()?.to_owned(), status["causes"].to_string()))
}

async fn wait_healthy(client: &RestClient) {
    let is_healthy = || async { (health(client).await?.0 == "healthy").then_some(()) };
    wait_for("a healthy manager", TIMEOUT, is_healthy).await;
}

async fn assert_install_succeeds(client: &RestClient, deployment: &str) {
    let execution = install(client, "hello", deployment).await.unwrap();
    let path = format!("/api/v3.1/executions/{execution}");
    let ended = || async {
        let current = call(client, "GET", &path, Value::Null).await.ok()?;
        let status = current["status"].as_str()?.to_owned();
        matches!(status.as_str(), "terminated" | "failed").then_some(status)
    };
    assert_eq!(wait_for("the install", TIMEOUT, ended).await, "terminated");
}

#[tokio::test(flavor = "multi_thread")]
async fn manager_with_external_database_survives_database_outage() {
    conclave_net::install_crypto_provider();
    let _addresses = AddressLock::wait().await;
    let dir = tempfile::Builder::new().prefix("conclave").tempdir().unwrap();
    let permissions = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    std::fs::set_permissions(dir.path(), permissions).unwrap();
    let mut postgres = TestPostgres::start().await;
    let (_manager, client) = bootstrap(dir.path(), &postgres);
    wait_healthy(&client).await;
    let blueprint = "tosca_definitions_version: cloudify_dsl_1_3\nimports: [cloudify/types/types.yaml]\n\
        node_templates:\n  one:\n    type: cloudify.nodes.Root\n    interfaces:\n      \
        cloudify.interfaces.lifecycle:\n        \
        create: {implementation: step.sh, executor: central_deployment_agent}\n";
    let files = BTreeMap::from([
        ("blueprint.yaml", blueprint.to_owned()),
        (
            "step.sh",
            "#!/bin/bash\nctx instance runtime-properties done yes\n".to_owned(),
        ),
    ]);
    upload(&client, "hello", &files).await.unwrap();
    assert_install_succeeds(&client, "before").await;

    postgres.crash();
    let rejected = || async {
        let error = call(&client, "POST", "/api/v3.1/tenants/lost", Value::Null)
            .await
            .err()?;
        error.contains("503").then_some(error)
    };
    let error = wait_for("a 503 response", TIMEOUT, rejected).await;
    println!("without a database: {error}");
    let degraded = || async {
        let (status, causes) = health(&client).await?;
        (status != "healthy" && causes.contains("postgres")).then_some(causes)
    };
    println!(
        "the status: {}",
        wait_for("the cause in the status", TIMEOUT, degraded).await
    );

    wait_for("the node to report the outage", TIMEOUT, || async {
        let readiness = client.get_status("/health/ready").await.ok()?;
        (readiness["ready"] == false && readiness["status"] == "unavailable").then_some(())
    })
    .await;

    postgres.restart();
    wait_healthy(&client).await;
    assert_install_succeeds(&client, "after").await;
    let path = "/api/v3.1/deployments?_include=id";
    let deployments = call(&client, "GET", path, Value::Null).await.unwrap();
    assert_eq!(deployments["items"].as_array().unwrap().len(), 2, "{deployments}");
}

/// The row of the external database in the fault matrix. The test above kills it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test --extended matrix"]
async fn matrix_of_a_hung_and_a_slow_external_database() {
    conclave_net::install_crypto_provider();
    let _addresses = AddressLock::wait().await;
    let dir = tempfile::Builder::new().prefix("conclave").tempdir().unwrap();
    std::fs::set_permissions(dir.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let postgres = TestPostgres::start().await;
    let (_manager, client) = bootstrap(dir.path(), &postgres);
    wait_healthy(&client).await;
    let pid_file = std::fs::read_to_string(postgres.data_dir().join("postmaster.pid")).unwrap();
    let server = Process::running(pid_file.lines().next().unwrap().parse().unwrap()).unwrap();
    let freeze = || {
        let mut frozen = FrozenProcesses::default();
        frozen.freeze_postgres(server);
        frozen
    };

    let frozen = freeze();
    wait_for("the node to report the outage", TIMEOUT, || async {
        let readiness = client.get_status("/health/ready").await.ok()?;
        (readiness["ready"] == false && readiness["status"] == "unavailable").then_some(())
    })
    .await;
    let error = call(&client, "POST", "/api/v3.1/tenants/lost", Value::Null)
        .await
        .unwrap_err();
    assert!(error.contains("503"), "{error}");
    drop(frozen);
    wait_healthy(&client).await;

    let writing = async {
        call(&client, "POST", "/api/v3.1/tenants/slow", Value::Null)
            .await
            .unwrap();
        wait_healthy(&client).await;
    };
    while_slow(Duration::from_millis(160), freeze, writing).await;
}
