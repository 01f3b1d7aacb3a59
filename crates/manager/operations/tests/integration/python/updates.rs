//! Python operations across an update of the operating system.

use conclave_operations::Outcome;
use conclave_testkit::wait_until_async;
use serde_json::{Value, json};

use super::Fixture;
use crate::support::home;

/// Every interpreter runs this at its start, so the fork server has the library loaded.
const SITE_CUSTOMIZATION: &str = "
import ctypes, os
ctypes.CDLL(os.path.join(os.path.dirname(__file__), 'library.so'))
";
const FUNCTIONS: &str = "
import os, time

def server(**_):
    return os.getppid()

def server_after_waiting(**_):
    open('waiting', 'w').close()
    while os.path.exists('waiting'):
        time.sleep(0.02)
    return os.getppid()
";

#[tokio::test(flavor = "multi_thread")]
async fn an_update_replaces_the_fork_server_and_lets_its_operations_finish() {
    let fixture = Fixture::new();
    let modules = fixture.root.path().join("modules");
    let library = conclave_testkit::shared_library();
    let install_library = || conclave_runtime::durable::write(&modules.join("library.so"), &library, 0o755).unwrap();
    install_library();
    std::fs::write(modules.join("sitecustomize.py"), SITE_CUSTOMIZATION).unwrap();
    std::fs::write(modules.join("updated.py"), FUNCTIONS).unwrap();
    let server_of = async |function: &str| -> Value {
        match fixture.run(function, json!({})).await {
            Outcome::Succeeded(pid) => pid,
            other => panic!("{function}: {other:?}"),
        }
    };
    let old_server = server_of("updated.server").await;

    let waiting = home(fixture.root.path(), "d1").join("waiting");
    let update = async {
        wait_until_async("the start of the operation", || waiting.exists()).await;
        install_library();
        let new_server = server_of("updated.server").await;
        std::fs::remove_file(&waiting).unwrap();
        new_server
    };
    let (running_operations_server, new_server) = tokio::join!(server_of("updated.server_after_waiting"), update);
    assert_eq!(running_operations_server, old_server);
    assert_ne!(new_server, old_server);
    assert_eq!(server_of("updated.server").await, new_server);
}
