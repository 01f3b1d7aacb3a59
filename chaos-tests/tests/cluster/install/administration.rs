//! The operator's own certificate, the auxiliary ports, and the commands that diagnose and repair a node.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use conclave_chaos_tests::{TestCluster, wait_for};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs a shell script, and returns its output or its errors.
fn shell(dir: &Path, script: &str) -> Result<String, String> {
    let output = Command::new("sh")
        .args(["-ec", script])
        .env_clear()
        .env("PATH", "/usr/sbin:/usr/bin")
        .current_dir(dir)
        .output()
        .unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(text(&output.stderr))
    }
}

/// Creates the CA `NAME.pem`, and a certificate from it in `chain.pem` and `key.pem`.
fn issue_certificate(dir: &Path, name: &str) {
    let request = "openssl req -x509 -newkey rsa:2048 -nodes";
    let script = format!(
        "{request} -subj /CN={name} -keyout {name}.key -out {name}.pem
        {request} -subj /CN=manager -CA {name}.pem -CAkey {name}.key -addext subjectAltName=IP:127.0.0.11 \
            -addext basicConstraints=CA:FALSE -keyout key.pem -out leaf.pem
        cat leaf.pem {name}.pem > chain.pem"
    );
    shell(dir, &script).unwrap();
}

async fn check_own_certificate(test: &TestCluster) {
    let dir = test.dir();
    let fetch = |ca: &str, url: &str| shell(dir, &format!("curl -fsS --cacert {ca} https://127.0.0.11{url}"));
    let manager = test.cluster.manager(1);
    test.configure(
        1,
        &format!(
            "tls: {{certificate_file: {0}/chain.pem, key_file: {0}/key.pem}}\n",
            dir.display()
        ),
    );
    let rejected = test.conclave(1, &["config", "reload"]).unwrap_err();
    assert!(
        rejected.contains("tls: ") && rejected.contains("chain.pem"),
        "{rejected}"
    );

    issue_certificate(dir, "first");
    test.conclave(1, &["config", "reload"]).unwrap();
    assert_eq!(test.cluster.manager(1), manager);
    wait_for("the API", TIMEOUT, || async {
        fetch("first.pem", ":8500/health/ready").ok()
    })
    .await;
    std::fs::write(dir.join("downloaded.pem"), fetch("first.pem", "/ca.pem").unwrap()).unwrap();
    for url in [
        "/ca.pem",
        &format!(":53333/agent/program/{} -o /dev/null", std::env::consts::ARCH),
    ] {
        fetch("downloaded.pem", url).unwrap();
    }
    assert!(fetch(&test.cluster.ca_file().display().to_string(), "/ca.pem").is_err());

    std::fs::write(dir.join("key.pem"), "damaged").unwrap();
    wait_for("the error", TIMEOUT, || async {
        test.log(1).contains("keeping the previous certificate").then_some(())
    })
    .await;
    fetch("first.pem", "/ca.pem").unwrap();
    issue_certificate(dir, "second");
    wait_for("the new certificate", TIMEOUT, || async {
        fetch("second.pem", "/ca.pem").ok()
    })
    .await;
}

async fn check_auxiliary_ports(test: &TestCluster) {
    let curl = |arguments: &str| shell(test.dir(), &format!("curl -sS {arguments}"));
    let location = curl(
        "-o /dev/null -w '%{http_code} %{redirect_url}' -H 'Host: manager.test:80' 'http://127.0.0.11/console?a=b'",
    );
    assert_eq!(location.unwrap(), "308 https://manager.test/console?a=b");
    assert!(
        curl("http://127.0.0.11/api/v3.1/status")
            .unwrap()
            .contains("SSL_REQUIRED")
    );

    let login = test.conclave(1, &["admin", "broker-login"]).unwrap();
    let [url, user, password] = ["url", "username", "password"].map(|key| login[key].as_str().unwrap());
    let request = format!(
        "--fail --cacert {} -u {user}:{password} {url}/api/queues",
        test.cluster.ca_file().display()
    );
    let queues = || async {
        curl(&request)
            .ok()
            .filter(|queues| queues.contains("cloudify-logs-events"))
    };
    wait_for("the management API", TIMEOUT, queues).await;
}

/// Reads the first bytes of event streams through an nginx with the default proxy settings.
async fn check_streams_behind_nginx(test: &TestCluster) {
    let server = |port, target| {
        format!("server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass https://127.0.0.11:{target}; }} }}")
    };
    let config = format!(
        "pid nginx.pid; events {{}} http {{ access_log off; {} {} }}",
        server(8081, 443),
        server(8082, 8500)
    );
    std::fs::write(test.dir().join("nginx.conf"), config).unwrap();
    let mut nginx = tokio::process::Command::new("/usr/sbin/nginx");
    nginx
        .args([
            "-e",
            "stderr",
            "-c",
            "nginx.conf",
            "-g",
            "daemon off; master_process off;",
            "-p",
        ])
        .arg(test.dir());
    let _nginx = nginx.kill_on_drop(true).spawn().unwrap();
    let admin = test.cluster.admin();
    let login = format!(
        "-u {}:{} -H Tenant:default_tenant",
        admin.username,
        admin.password.expose()
    );
    for (port, path) in [(8081, "api/v3.1/changes/stream"), (8082, "v1/cluster/events")] {
        // The response headers only arrive early if nginx does not buffer the stream.
        let request = format!(
            "curl -sN --max-time 3 -D headers -o /dev/null {login} http://127.0.0.1:{port}/{path} || cat headers"
        );
        let headers = || async {
            shell(test.dir(), &request)
                .ok()
                .filter(|headers| headers.contains("text/event-stream"))
        };
        wait_for(path, TIMEOUT, headers).await;
    }
}

async fn check_password_reset(test: &TestCluster) {
    let status = async |password: &str| {
        test.client(1)
            .as_user("admin", password)
            .get("/api/v3.1/sites")
            .await
            .unwrap()
            .status
    };
    let token = test.api(1).send("POST /tokens", json!({})).await;
    let by_token = test.client(1).with_token(token["value"].as_str().unwrap());
    assert_eq!(by_token.get("/api/v3.1/sites").await.unwrap().status, 200);
    for _ in 0..4 {
        assert_eq!(status("forgotten").await, 401);
    }
    let reset = test.conclave(1, &["admin", "reset-password"]).unwrap();
    assert_eq!(status(reset["password"].as_str().unwrap()).await, 200);
    assert_eq!(status(test.cluster.admin().password.expose()).await, 401);
    assert_eq!(by_token.get("/api/v3.1/sites").await.unwrap().status, 401);
    let unknown = test
        .conclave(1, &["admin", "reset-password", "--user", "nobody"])
        .unwrap_err();
    assert!(unknown.contains("there is no user nobody"), "{unknown}");
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_administers_a_node() {
    let test = TestCluster::one().await;
    check_auxiliary_ports(&test).await;
    check_streams_behind_nginx(&test).await;
    check_own_certificate(&test).await;
    check_password_reset(&test).await;
}

/// Returns the failed checks of `conclave doctor`.
fn failures(test: &TestCluster, number: u8) -> Vec<String> {
    let file = test.cluster.layout().node(number).config_file();
    let output = test
        .cluster
        .command(number)
        .args(["doctor", "--json", "--config"])
        .arg(file)
        .output()
        .unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    let failed = report["checks"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|check| check["verdict"] == "failed");
    let failed: Vec<String> = failed
        .map(|check| format!("{} {}", check["name"], check["detail"]))
        .collect();
    assert_eq!(output.status.success(), failed.is_empty());
    failed
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_and_support_bundle_work_without_quorum() {
    let test = TestCluster::minimal(3).await;
    // These nodes run no broker, so the test takes its port.
    let _brokers = ["127.0.0.12", "127.0.0.13"].map(|host| std::net::TcpListener::bind((host, 5671)).unwrap());
    assert_eq!(failures(&test, 1), [""; 0]);
    tokio::join!(test.stop(2), test.stop(3));
    let found = failures(&test, 1);
    assert!(
        found.len() == 2 && found[0].contains("ports of 127.0.0.12") && found[0].contains("port 8300"),
        "{found:?}"
    );
    let found = failures(&test, 2);
    assert!(found[0].contains("ports.broker: the port is in use"), "{found:?}");

    let file = test.dir().join("bundle.zip").display().to_string();
    test.conclave(1, &["support-bundle", &file]).unwrap();
    shell(test.dir(), "python3 -m zipfile -e bundle.zip bundle").unwrap();
    for (name, expected) in [
        ("manager.log", "starting node"),
        ("doctor.txt", "FAILED"),
        ("status.json", "\"nodes\""),
        ("postgres/postgres.log", "LOG"),
    ] {
        let text = std::fs::read_to_string(test.dir().join("bundle/node1").join(name)).unwrap();
        assert!(text.contains(expected), "{name}: {text}");
    }
}

#[test]
fn init_rejects_an_unusable_configuration_and_creates_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.yaml");
    let data = dir.path().join("data");
    for (settings, expected) in [
        ("node: {name: a, address: 192.0.2.1}", "set node.listen"),
        (
            "node: {name: a, address: 127.0.0.1, listen: 192.0.2.1}",
            "node.listen: ",
        ),
        ("node: {name: a, address: 0.0.0.0}", "node.address: "),
        (
            "node: {name: a, address: missing.invalid}",
            "node.address: failed to resolve",
        ),
        (
            "node: {name: a, address: 127.0.0.1}\ntls: {certificate_file: /none, key_file: /none}",
            "tls: ",
        ),
    ] {
        std::fs::write(&file, format!("{settings}\ndata_dir: {}\n", data.display())).unwrap();
        let output = Command::new(conclave_chaos_tests::program())
            .args(["cluster", "init", "--config"])
            .arg(&file)
            .output()
            .unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && errors.contains(expected) && !data.exists(),
            "{settings}: {errors}"
        );
    }
}
