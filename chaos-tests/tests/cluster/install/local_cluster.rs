//! Special cases of `conclave local up` and `conclave local down`.

use std::process::Stdio;
use std::time::Duration;

use conclave_chaos_tests::{AddressLock, Quiet, TestCluster, program, wait_for};
use conclave_localcluster::{ClusterSpec, LocalCluster, UpError};

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn port_in_use_error_names_the_process() {
    let _addresses = AddressLock::wait().await;
    let dir = tempfile::tempdir().unwrap();
    let taken = std::net::TcpListener::bind("127.0.0.12:8500").unwrap();
    let spec = ClusterSpec {
        nodes: 3,
        dir: dir.path().join("cluster"),
        program: program(),
        config: serde_json::Map::new(),
    };
    let error = LocalCluster::up(&spec, &Quiet).await.unwrap_err();
    assert!(matches!(error, UpError::PortInUse { .. }), "{error}");
    let text = error.to_string();
    let holder = format!("process {}", std::process::id());
    assert!(
        text.contains("port 8500 on 127.0.0.12") && text.contains(&holder),
        "{text}"
    );
    assert!(
        matches!(LocalCluster::load(&spec.dir), Err(UpError::NoCluster(_))),
        "no cluster must have been created"
    );
    drop(taken);
}

#[tokio::test(flavor = "multi_thread")]
async fn down_stops_a_manager_that_the_user_has_started() {
    let test = TestCluster::minimal(1).await;
    test.stop(1).await;
    // The command line does not name the configuration file.
    let mut command = tokio::process::Command::from(test.cluster.command(1));
    command.arg("manager").stderr(Stdio::null()).kill_on_drop(true);
    command.env("CONCLAVE_CONFIG", test.cluster.layout().node(1).config_file());
    let mut manager = command.spawn().unwrap();
    wait_for("the manager to be found", TIMEOUT, || async { test.cluster.manager(1) }).await;

    test.cluster.down(false, &Quiet).await.unwrap();
    let exited = tokio::time::timeout(TIMEOUT, manager.wait()).await;
    exited.expect("the manager is still running").unwrap();
}
