//! The program as people get it: alone, from the Debian package, and behind a load balancer. Nothing of the checkout is in reach of it.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use conclave_chaos_tests::{AddressLock, TestCluster, call, package_dir, program, wait_for};
use conclave_localcluster::{Process, RestClient, Signal};
use conclave_net::{CertificateAuthority, new_key_and_request};
use serde_json::{Value, json};

const LONG: Duration = Duration::from_secs(120);
/// Of the node from the package, and of the load balancer: no other test's.
const PACKAGED: &str = "127.0.0.61";
const BALANCER: &str = "127.0.0.62";

/// A folder that the accounts of the servers may enter.
fn folder() -> tempfile::TempDir {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::Builder::new().prefix("installed").tempdir().unwrap();
    std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    dir
}

fn text(output: &Output) -> String {
    let parts = [&output.stdout, &output.stderr];
    parts.map(|part| String::from_utf8_lossy(part).into_owned()).concat()
}

/// What a command printed, which must have succeeded.
fn done(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", text(&output));
    text(&output)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_program_alone_starts_a_cluster_with_an_example() {
    let _addresses = AddressLock::wait().await;
    let dir = folder();
    let alone = dir.path().join("conclave");
    std::fs::copy(program(), &alone).unwrap();
    let place = dir.path().join("cluster");
    let local = |arguments: &[&str]| {
        let mut command = Command::new(&alone);
        command.current_dir("/").arg("local").args(arguments);
        command.arg("--dir").arg(&place).output().unwrap()
    };
    let up = tokio::task::block_in_place(|| local(&["up", "--nodes", "1", "--json"]));
    let down = tokio::task::block_in_place(|| local(&["down", "--wipe"]));
    let said = text(&up);
    assert!(up.status.success(), "{said}");
    assert!(
        said.contains("installed the example") && said.contains("Hello, World!") && said.contains("Login    admin / "),
        "{said}"
    );
    let facts: Value = serde_json::from_slice(&up.stdout).unwrap();
    assert_eq!(facts["nodes"].as_array().unwrap().len(), 1, "{facts}");
    assert!(down.status.success() && !place.exists(), "{}", text(&down));

    let version = done(Command::new(&alone).arg("--version"));
    let expected = concat!("conclave ", env!("CARGO_PKG_VERSION"), " (");
    assert!(version.starts_with(expected), "{version}");

    // Whoever reads no further ends it, and not with a panic.
    let script = format!("{} completion bash | head -n 1", alone.display());
    let first = done(Command::new("bash").args(["-o", "pipefail", "-c", &script]));
    assert!(first.starts_with("_conclave()") && !first.contains("panic"), "{first}");
    let nowhere = Command::new(&alone).args(["cluster", "status"]).output().unwrap();
    assert!(text(&nowhere).contains("/etc/conclave/node.yaml"), "{}", text(&nowhere));
}

/// What the package holds, unpacked below a folder and set up there as dpkg does with `--root`.
fn unpacked(dir: &Path) -> PathBuf {
    let made = done(
        Command::new(package_dir().join("../deploy/package"))
            .arg("--program")
            .arg(program())
            .arg("--out")
            .arg(dir.join("packages"))
            .env("DPKG_DEB_COMPRESSOR_TYPE", "none")
            .stderr(Stdio::null()),
    );
    let root = dir.join("root");
    let package = made.trim();
    done(Command::new("dpkg-deb").arg("--extract").arg(package).arg(&root));
    done(
        Command::new("dpkg-deb")
            .arg("--control")
            .arg(package)
            .arg(dir.join("control")),
    );
    for file in ["passwd", "group", "shadow", "gshadow"] {
        std::fs::write(root.join("etc").join(file), "").unwrap();
    }
    let set_up = || {
        let script = dir.join("control/postinst");
        done(Command::new(script).args(["configure", ""]).env("DPKG_ROOT", &root))
    };
    assert!(set_up().contains("conclave cluster init"));
    set_up();
    let accounts = std::fs::read_to_string(root.join("etc/passwd")).unwrap();
    assert_eq!(accounts.matches("conclave-operations:").count(), 1, "{accounts}");
    assert!(dir.join("packages/Containerfile").exists());
    root
}

#[tokio::test(flavor = "multi_thread")]
async fn the_package_brings_a_node_with_all_that_it_needs() {
    let _addresses = AddressLock::wait().await;
    let dir = folder();
    let root = tokio::task::block_in_place(|| unpacked(dir.path()));
    let unit = std::fs::read_to_string(root.join("usr/lib/systemd/system/conclave.service")).unwrap();
    let start = unit.lines().find_map(|line| line.strip_prefix("ExecStart=/")).unwrap();
    let (installed, arguments) = start.split_once(' ').unwrap();
    let (installed, data) = (root.join(installed), dir.path().join("data"));
    let config = root.join("etc/conclave/node.yaml");
    let conclave = |arguments: &str| {
        let mut command = Command::new(&installed);
        command
            .args(arguments.split(' '))
            .env("CONCLAVE_CONFIG", &config)
            .current_dir("/");
        command
    };

    // As it comes it is nobody's: the key that is to be set is named.
    let untouched = conclave("cluster init").output().unwrap();
    assert!(
        !untouched.status.success() && text(&untouched).contains("node.address"),
        "{}",
        text(&untouched)
    );
    let own = std::fs::read_to_string(&config).unwrap();
    let own = own.replace("SET-THIS", PACKAGED);
    let own = own.replace("/var/lib/conclave", &data.display().to_string());
    std::fs::write(&config, own).unwrap();
    done(&mut conclave("cluster init"));
    let log = std::fs::File::create(dir.path().join("log")).unwrap();
    let mut manager = conclave(arguments).stdout(log).spawn().unwrap();
    let healthy = || async {
        let status = conclave("cluster status --json").output().unwrap();
        let status: Value = serde_json::from_slice(&status.stdout).ok()?;
        (status["status"] == "healthy").then_some(status)
    };
    let status = wait_for("a healthy node", LONG, healthy).await;
    let parts = &status["nodes"][0]["report"]["parts"];
    assert!(parts["disk"]["details"]["free_bytes"].as_u64() > Some(0), "{parts}");
    assert!(
        parts["certificate"]["details"]["expires_in_seconds"].as_i64() > Some(0),
        "{parts}"
    );

    // PostgreSQL's log is rotated while it is written to.
    let rotation = std::fs::read_to_string(root.join("etc/logrotate.d/conclave")).unwrap();
    let rotation = rotation.replace("/var/lib/conclave", &data.display().to_string());
    let rules = dir.path().join("rotation");
    std::fs::write(&rules, rotation).unwrap();
    let state = dir.path().join("rotation.state");
    done(
        Command::new("logrotate")
            .arg("--force")
            .arg("--state")
            .arg(state)
            .arg(rules),
    );
    assert!(data.join("postgres/postgres.log.1.gz").exists());

    let process = Process::running(i32::try_from(manager.id()).unwrap());
    process.unwrap().signal(Signal::SIGTERM);
    let ended = tokio::task::block_in_place(|| manager.wait()).unwrap();
    assert!(ended.success(), "{ended}");
}

/// Without an engine or a registry: Buildah builds it on a fresh Debian, and runs its entry point in a chroot.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "installs a Debian: deploy/test --extended"]
async fn the_image_has_all_that_a_node_needs() {
    let (_addresses, dir) = (AddressLock::wait().await, folder());
    unpacked(dir.path());
    let said = done(
        Command::new("bash")
            .arg(package_dir().join("clients/image.sh"))
            .arg(PACKAGED)
            .current_dir(dir.path()),
    );
    assert!(said.contains("Hello, World!"), "{said}");
}

/// HAProxy with the example of the documentation, whose addresses are changed; ends with this value.
struct Balancer(std::process::Child);

impl Balancer {
    fn start(test: &TestCluster) -> Self {
        let (site, ca) = (test.dir().join("site.pem"), test.cluster.ca_file());
        let authority = CertificateAuthority::create("site").unwrap();
        let (key, request) = new_key_and_request("site").unwrap();
        let certificate = authority.sign(&request, "site", 1, "site", BALANCER).unwrap();
        std::fs::write(&site, format!("{certificate}{key}")).unwrap();
        std::fs::write(test.dir().join("site-ca.pem"), authority.certificate_pem()).unwrap();
        let example = package_dir().join("../docs/examples/haproxy/haproxy.cfg");
        let mut config = std::fs::read_to_string(example).unwrap();
        let mut change = |from: &str, to: &str| {
            assert!(config.contains(from), "{from} is not in the example");
            config = config.replace(from, to);
        };
        change("bind :443", &format!("bind {BALANCER}:443"));
        change("/etc/haproxy/site.pem", &site.display().to_string());
        change("/etc/haproxy/ca.pem", &ca.display().to_string());
        for number in 1..=3 {
            let node = test.cluster.node(number);
            change(
                &format!("10.0.0.1{number}:443"),
                &format!("{}:{}", node.address, test.cluster.rest_port()),
            );
        }
        let file = test.dir().join("haproxy.cfg");
        std::fs::write(&file, config).unwrap();
        let haproxy = || Command::new("haproxy");
        done(haproxy().arg("-c").arg("-f").arg(&file));
        Self(haproxy().arg("-db").arg("-f").arg(&file).spawn().unwrap())
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ended = self.0.kill();
        let _ended = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_load_balancer_hides_the_loss_of_a_node() {
    let test = TestCluster::minimal(3).await;
    let _balancer = Balancer::start(&test);
    let (address, ca) = (format!("https://{BALANCER}:443"), test.dir().join("site-ca.pem"));
    let client = RestClient::new(&address, &address, &ca, test.cluster.admin()).unwrap();
    let write = async |name: &str| call(&client, "POST", &format!("/api/v3.1/tenants/{name}"), json!(null)).await;
    wait_for("a write through the load balancer", LONG, || async {
        write("first").await.ok()
    })
    .await;
    for number in 0..6 {
        let written = write(&format!("well{number}")).await;
        written.unwrap_or_else(|error| test.fail(&error));
    }
    let lost = test.leader(1).await.unwrap();
    test.cluster.kill(lost);
    let left = if lost == 1 { 2 } else { 1 };
    wait_for("the others to serve", LONG, || async { write("after").await.ok() }).await;
    wait_for("the loss to be known to the load balancer", LONG, || async {
        for number in 0..6 {
            call(
                &client,
                "GET",
                &format!("/api/v3.1/tenants?_offset={number}"),
                json!(null),
            )
            .await
            .ok()?;
        }
        Some(())
    })
    .await;
    let tenants = call(&test.client(left), "GET", "/api/v3.1/tenants", json!(null)).await;
    assert!(tenants.unwrap().to_string().contains("after"));
}
