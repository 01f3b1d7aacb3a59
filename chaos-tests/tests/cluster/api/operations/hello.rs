//! The hello-world blueprints that new users try first, with shell scripts and with Python scripts.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;

use conclave_chaos_tests::{Cfy, TestCluster, package_dir, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn hello_world_installs_and_uninstalls() {
    let test = TestCluster::shared().await;
    let cfy = Cfy::admin(&test, "user1", 1);
    let docs = package_dir().join("../docs/examples/hello-world/blueprint.yaml");
    let dir = test.dir().join("page");
    let input = format!("work_dir={}", dir.display());
    let install = |path: &Path, name: &str, input: &str| {
        let path = path.to_str().unwrap();
        let succeeded = "Finished executing workflow install";
        cfy.assert_output(&["install", path, "-b", name, "-d", name, "-i", input], &[succeeded]);
    };
    install(&docs, "shell", &input);
    let page = std::fs::read_to_string(dir.join("index.html")).unwrap();
    assert!(page.contains("Hello, World!"), "{page}");
    cfy.assert_output(&["uninstall", "shell"], &["Finished executing workflow uninstall"]);
    assert!(!dir.exists());

    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let python = package_dir().join("blueprints/hello-world/blueprint.yaml");
    install(&python, "python", &format!("webserver_port={port}"));
    let address = format!("127.0.0.1:{port}");
    cfy.assert_output(&["deployments", "outputs", "python"], &[&format!("http://{address}")]);
    let fetch_page = || async {
        let mut server = TcpStream::connect(&address).ok()?;
        server.write_all(b"GET / HTTP/1.0\r\n\r\n").ok()?;
        let mut response = String::new();
        server.read_to_string(&mut response).ok()?;
        Some(response)
    };
    let page = wait_for("the page", Duration::from_secs(20), fetch_page).await;
    assert!(page.contains("Hello, World!"), "{page}");
    cfy.assert_output(&["uninstall", "python"], &["Finished executing workflow uninstall"]);
    let has_stopped = || async { TcpStream::connect(&address).is_err().then_some(()) };
    wait_for("the web server to stop", Duration::from_secs(20), has_stopped).await;
}
