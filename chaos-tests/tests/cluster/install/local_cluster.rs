//! Errors of `conclave local up`.

use conclave_chaos_tests::{AddressLock, Quiet, program};
use conclave_localcluster::{ClusterSpec, LocalCluster, UpError};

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
