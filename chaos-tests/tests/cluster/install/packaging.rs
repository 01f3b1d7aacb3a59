//! Tests the program as it is distributed: as a standalone binary, in the Debian package, and behind a load balancer.
//! It has no access to the source checkout.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use conclave_chaos_tests::{AddressLock, TestCluster, call, package_dir, program, wait_for};
use conclave_localcluster::{Process, RestClient, Signal};
use conclave_net::{CertificateAuthority, new_key_and_request};
use conclave_testkit::TestServer;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(120);
/// Addresses of the packaged node and the load balancer. No other test uses them.
const PACKAGED_NODE_ADDRESS: &str = "127.0.0.61";
const BALANCER_ADDRESS: &str = "127.0.0.62";

/// Creates a temporary directory that the servers' system accounts can access.
fn create_temp_dir() -> tempfile::TempDir {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::Builder::new().prefix("installed").tempdir().unwrap();
    std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    dir
}

fn output_text(output: &Output) -> String {
    let parts = [&output.stdout, &output.stderr];
    parts.map(|part| String::from_utf8_lossy(part).into_owned()).concat()
}

/// Runs a command, asserts that it succeeded, and returns its output.
fn run_ok(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", output_text(&output));
    output_text(&output)
}

#[tokio::test(flavor = "multi_thread")]
async fn standalone_binary_starts_a_cluster_with_an_example() {
    let _addresses = AddressLock::wait().await;
    let dir = create_temp_dir();
    let standalone = dir.path().join("conclave");
    std::fs::copy(program(), &standalone).unwrap();
    let cluster_dir = dir.path().join("cluster");
    let local = |arguments: &[&str]| {
        let mut command = Command::new(&standalone);
        command.current_dir("/").arg("local").args(arguments);
        command.arg("--dir").arg(&cluster_dir).output().unwrap()
    };
    let up = tokio::task::block_in_place(|| local(&["up", "--nodes", "1", "--json"]));
    let page = cluster_dir.join("pages/hello-world/index.html");
    let page_text = std::fs::read_to_string(&page);
    let down = tokio::task::block_in_place(|| local(&["down", "--wipe"]));
    let printed = output_text(&up);
    assert!(up.status.success(), "{printed}");
    assert!(
        printed.contains("installed the example")
            && printed.contains("Hello, World!")
            && printed.contains("Login    admin / "),
        "{printed}"
    );
    assert!(printed.contains(page.to_str().unwrap()), "{printed}");
    assert_eq!(page_text.unwrap(), "<h1>Hello, World!</h1>\n");
    let before_healthy = printed.split_once("all nodes are healthy").unwrap().0;
    assert!(
        before_healthy.contains(" as admin / "),
        "the login is printed too late: {printed}"
    );
    let cluster_info: Value = serde_json::from_slice(&up.stdout).unwrap();
    assert_eq!(cluster_info["nodes"].as_array().unwrap().len(), 1, "{cluster_info}");
    assert!(down.status.success() && !cluster_dir.exists(), "{}", output_text(&down));

    let version = run_ok(Command::new(&standalone).arg("--version"));
    let expected = concat!("conclave ", env!("CARGO_PKG_VERSION"), " (");
    assert!(version.starts_with(expected), "{version}");

    // The program exits without a panic when the reader closes the pipe.
    let script = format!("{} completion bash | head -n 1", standalone.display());
    let first = run_ok(Command::new("bash").args(["-o", "pipefail", "-c", &script]));
    assert!(first.starts_with("_conclave()") && !first.contains("panic"), "{first}");
    let unconfigured = Command::new(&standalone).args(["cluster", "status"]).output().unwrap();
    assert!(
        output_text(&unconfigured).contains("/etc/conclave/node.yaml"),
        "{}",
        output_text(&unconfigured)
    );
}

/// Returns the version for which `deploy/test` has downloaded wheels.
fn system_python_version() -> String {
    let script = "import sys; print(*sys.version_info[:2], sep='.', end='')";
    run_ok(Command::new("/usr/bin/python3").args(["-c", script]))
}

/// Builds the Debian package, unpacks it below `dir`, and configures it as `dpkg --root` does. Returns the root
/// directory.
fn unpack_package(dir: &Path) -> PathBuf {
    let build_output = run_ok(
        Command::new(package_dir().join("../deploy/package"))
            .arg("--program")
            .arg(program())
            .args(["--no-tarball", "--python", &system_python_version()])
            .arg("--out")
            .arg(dir.join("packages"))
            .env("DPKG_DEB_COMPRESSOR_TYPE", "none")
            .stderr(Stdio::null()),
    );
    let root = dir.join("root");
    let package = build_output.trim();
    run_ok(Command::new("dpkg-deb").arg("--extract").arg(package).arg(&root));
    run_ok(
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
        run_ok(Command::new(script).args(["configure", ""]).env("DPKG_ROOT", &root))
    };
    assert!(set_up().contains("conclave setup"));
    set_up();
    let accounts = std::fs::read_to_string(root.join("etc/passwd")).unwrap();
    assert_eq!(accounts.matches("conclave-operations:").count(), 1, "{accounts}");
    assert!(dir.join("packages/Containerfile").exists());
    for file in ["index.html", "searchindex.js", "operations/runbook.html"] {
        assert!(root.join("usr/share/doc/conclave/manual").join(file).exists(), "{file}");
    }
    root
}

#[tokio::test(flavor = "multi_thread")]
async fn debian_package_installs_a_working_node() {
    let _addresses = AddressLock::wait().await;
    let dir = create_temp_dir();
    let root = tokio::task::block_in_place(|| unpack_package(dir.path()));
    let unit = std::fs::read_to_string(root.join("usr/lib/systemd/system/conclave.service")).unwrap();
    // Any other mode would kill the management worker at each restart.
    assert!(unit.lines().any(|line| line == "KillMode=process"));
    let start = unit.lines().find_map(|line| line.strip_prefix("ExecStart=/")).unwrap();
    let (installed, arguments) = start.split_once(' ').unwrap();
    let installed = root.join(installed);
    let data = dir.path().join("data");
    let config = root.join("etc/conclave/node.yaml");
    let conclave = |arguments: &str| {
        let mut command = Command::new(&installed);
        command
            .args(arguments.split(' '))
            .env("CONCLAVE_CONFIG", &config)
            .current_dir("/");
        command
    };

    // The packaged configuration has no address, and the error names the key that must be set.
    let untouched = conclave("cluster init").output().unwrap();
    assert!(
        !untouched.status.success() && output_text(&untouched).contains("node.address"),
        "{}",
        output_text(&untouched)
    );
    let config_text = std::fs::read_to_string(&config).unwrap();
    let config_text = config_text.replace("SET-THIS", PACKAGED_NODE_ADDRESS);
    let config_text = config_text.replace("/var/lib/conclave", &data.display().to_string());
    std::fs::write(&config, config_text).unwrap();
    let initialized = run_ok(&mut conclave("cluster init"));
    let log = std::fs::File::create(dir.path().join("log")).unwrap();
    let mut manager = conclave(arguments).stdout(log).spawn().unwrap();
    let healthy = || async {
        let status = conclave("cluster status --json").output().unwrap();
        let status: Value = serde_json::from_slice(&status.stdout).ok()?;
        (status["status"] == "healthy").then_some(status)
    };
    let status = wait_for("a healthy node", TIMEOUT, healthy).await;
    let parts = &status["nodes"][0]["report"]["parts"];
    assert!(parts["disk"]["details"]["free_bytes"].as_u64() > Some(0), "{parts}");
    assert!(
        parts["certificate"]["details"]["expires_in_seconds"].as_i64() > Some(0),
        "{parts}"
    );

    // The test's network has no package index, so `cfy` and the base environment come from the package.
    let password = initialized
        .split("password ")
        .nth(1)
        .unwrap()
        .split(' ')
        .next()
        .unwrap();
    let blueprint = dir.path().join("app/blueprint.yaml");
    let operation = "{cloudify.interfaces.lifecycle: {start: start.py}}";
    let node = format!("node_templates: {{app: {{type: cloudify.nodes.Root, interfaces: {operation}}}}}");
    std::fs::create_dir(dir.path().join("app")).unwrap();
    std::fs::write(&blueprint, conclave_chaos_tests::blueprint(&node)).unwrap();
    let script = "from cloudify import ctx; ctx.logger.info('result %d', 6 * 7)";
    std::fs::write(blueprint.with_file_name("start.py"), script).unwrap();
    let cfy = |arguments: String| {
        let mut command = Command::new(root.join("usr/bin/cfy"));
        command
            .args(arguments.split(' '))
            .env("HOME", dir.path())
            .env_remove("XDG_CACHE_HOME");
        tokio::task::block_in_place(|| run_ok(command.env("PATH", "/usr/bin")))
    };
    let ca = data.join("identity/ca.pem");
    let login = format!("-u admin -p {password} -t default_tenant --ssl -c {}", ca.display());
    cfy(format!("profiles use {PACKAGED_NODE_ADDRESS} {login}"));
    let installed = cfy(format!("install {} -b app -d app", blueprint.display()));
    assert!(installed.contains("result 42"), "{installed}");
    // The launcher gives `cfy` its own `pkg_resources`, from which this version comes.
    assert!(cfy("--version".into()).contains("Cloudify CLI 7.0.5"));
    let copied_cfy = dir.path().join("app/cfy");
    std::fs::copy(root.join("usr/bin/cfy"), &copied_cfy).unwrap();
    let refusal = output_text(&Command::new("sh").arg(&copied_cfy).output().unwrap());
    assert!(
        refusal.contains("keep this script in the unpacked tarball"),
        "{refusal}"
    );

    // PostgreSQL's log can be rotated while PostgreSQL writes to it.
    let rotation = std::fs::read_to_string(root.join("etc/logrotate.d/conclave")).unwrap();
    let rotation = rotation.replace("/var/lib/conclave", &data.display().to_string());
    let logrotate_config = dir.path().join("rotation");
    std::fs::write(&logrotate_config, rotation).unwrap();
    let state = dir.path().join("rotation.state");
    run_ok(
        Command::new("logrotate")
            .arg("--force")
            .arg("--state")
            .arg(state)
            .arg(logrotate_config),
    );
    assert!(data.join("postgres/postgres.log.1.gz").exists());

    let process = Process::running(i32::try_from(manager.id()).unwrap());
    process.unwrap().signal(Signal::SIGTERM);
    let exit_status = tokio::task::block_in_place(|| manager.wait()).unwrap();
    assert!(exit_status.success(), "{exit_status}");
}

/// Needs no container engine or registry: Buildah builds the image on a fresh Debian and runs its entry point in a
/// chroot.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "installs a Debian: deploy/test --extended"]
async fn the_image_has_everything_a_node_needs() {
    let _addresses = AddressLock::wait().await;
    let dir = create_temp_dir();
    unpack_package(dir.path());
    let printed = run_ok(
        Command::new("bash")
            .arg(package_dir().join("clients/image.sh"))
            .arg(PACKAGED_NODE_ADDRESS)
            .current_dir(dir.path()),
    );
    assert!(printed.contains("Hello, World!"), "{printed}");
}

/// Starts HAProxy with the example configuration from the documentation, adapted to the test's addresses.
fn start_balancer(test: &TestCluster) -> TestServer {
    let site = test.dir().join("site.pem");
    let ca = test.cluster.ca_file();
    let site_ca = CertificateAuthority::create("site").unwrap();
    let (key, request) = new_key_and_request("site").unwrap();
    let certificate = site_ca.sign(&request, "site", 1, "site", BALANCER_ADDRESS).unwrap();
    std::fs::write(&site, format!("{certificate}{key}")).unwrap();
    std::fs::write(test.dir().join("site-ca.pem"), site_ca.certificate_pem()).unwrap();
    let example = package_dir().join("../docs/examples/haproxy/haproxy.cfg");
    let mut config = std::fs::read_to_string(example).unwrap();
    let mut change = |from: &str, to: &str| {
        assert!(config.contains(from), "{from} is not in the example");
        config = config.replace(from, to);
    };
    change("bind :443", &format!("bind {BALANCER_ADDRESS}:443"));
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
    run_ok(haproxy().arg("-c").arg("-f").arg(&file));
    TestServer::spawn(haproxy().arg("-db").arg("-f").arg(&file))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; `monitoring_reports_node_failure_and_recovery` covers the health checks"]
async fn a_load_balancer_hides_the_loss_of_a_node() {
    let test = TestCluster::minimal(3).await;
    let _balancer = start_balancer(&test);
    let address = format!("https://{BALANCER_ADDRESS}:443");
    let ca = test.dir().join("site-ca.pem");
    let client = RestClient::new(&address, &address, &ca, test.cluster.admin()).unwrap();
    let write = async |name: &str| call(&client, "POST", &format!("/api/v3.1/tenants/{name}"), json!(null)).await;
    wait_for("a write through the load balancer", TIMEOUT, || async {
        write("first").await.ok()
    })
    .await;
    for number in 0..6 {
        let written = write(&format!("well{number}")).await;
        written.unwrap_or_else(|error| test.fail(&error));
    }
    let lost = test.leader(1).await.unwrap();
    test.cluster.kill(lost);
    test.assert_status_matches_loss_of(lost).await;
    let survivor = if lost == 1 { 2 } else { 1 };
    wait_for("the other nodes to accept a write", TIMEOUT, || async {
        write("after").await.ok()
    })
    .await;
    wait_for("the load balancer to detect the dead node", TIMEOUT, || async {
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
    let tenants = call(&test.client(survivor), "GET", "/api/v3.1/tenants", json!(null)).await;
    assert!(tenants.unwrap().to_string().contains("after"));
}
