//! A plugin that people use, unmodified, makes and removes what it is for: `cloudify-aws-plugin`, with moto in place of AWS.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use conclave_chaos_tests::{Cfy, TestCluster, call, package_dir, python_program, wagon, wait_for};
use conclave_testkit::{free_port, wait_until};
use serde_json::{Value, json};

/// The first operation on a manager waits until the plugin is installed there.
const LONG: Duration = Duration::from_secs(600);

/// moto's server. Ends with this value.
struct Aws {
    server: Child,
    /// What programs need to find this in place of AWS.
    environment: BTreeMap<&'static str, String>,
}

impl Aws {
    fn start() -> Self {
        let port = free_port();
        let server = Command::new(python_program("moto-5.2.5", "moto_server"))
            .args(["--host", "127.0.0.1", "--port", &port.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let environment = [
            ("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{port}")),
            ("AWS_EC2_METADATA_DISABLED", "true".into()),
            ("AWS_DEFAULT_REGION", "eu-central-1".into()),
            ("AWS_ACCESS_KEY_ID", "nobody".into()),
            ("AWS_SECRET_ACCESS_KEY", "nothing".into()),
        ];
        let started = Self {
            server,
            environment: environment.into(),
        };
        wait_until("moto", || std::net::TcpStream::connect(("127.0.0.1", port)).is_ok());
        started
    }

    /// What there is.
    fn things(&self) -> Value {
        let output = Command::new(python_program("moto-5.2.5", "python"))
            .arg(package_dir().join("clients/aws_things.py"))
            .env_clear()
            .envs(&self.environment)
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {said}"))
    }
}

impl Drop for Aws {
    fn drop(&mut self) {
        let _ended = self.server.kill();
        let _reaped = self.server.wait();
    }
}

/// What the example makes.
fn made(bucket: &str) -> Value {
    json!({
        "networks": ["10.20.0.0/16"], "subnets": ["10.20.1.0/24"], "firewalls": ["web"], "machines": ["running"],
        "buckets": [bucket],
    })
}

fn nothing() -> Value {
    json!({"networks": [], "subnets": [], "firewalls": [], "machines": [], "buckets": []})
}

/// The plugin's description, which belongs to others: it is no part of this repository.
fn description() -> PathBuf {
    let corpus = std::env::var_os("CONCLAVE_CORPUS").expect("set CONCLAVE_CORPUS to the public corpus");
    Path::new(&corpus).join("resources/plugins/cloudify-aws-plugin/3.1.7/plugin.yaml")
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Waits until the machine is being started and all else is there, and answers whose manager runs the workflow.
async fn owner_half_way(test: &TestCluster, deployment: &str) -> u8 {
    let client = test.client(1);
    let path = format!("/api/v3.1/node-instances?deployment_id={deployment}");
    wait_for("the start of the machine", LONG, || async {
        let found = call(&client, "GET", &path, Value::Null).await.ok()?;
        let items = found["items"].as_array().filter(|items| !items.is_empty())?;
        let expected = |node: &Value| if node == "machine" { "starting" } else { "started" };
        let is_there = |instance: &Value| instance["state"] == expected(&instance["node_id"]);
        items.iter().all(is_there).then_some(())
    })
    .await;
    let owner = "SELECT owner FROM executions WHERE workflow_id = 'install' AND status = 'started'";
    let owner = test.database(1).run(owner).await.unwrap();
    owner[0].strip_prefix("node").unwrap().parse().unwrap()
}

/// Waits for the workflow that the plugin starts when a machine is there: it looks at the machine's network once more.
async fn all_ended(test: &TestCluster, asked: u8) {
    let client = test.client(asked);
    wait_for("the end of all workflows", LONG, || async {
        let found = call(&client, "GET", "/api/v3.1/executions", Value::Null).await.ok()?;
        let mut executions = found["items"].as_array()?.iter();
        executions
            .all(|execution| !execution["ended_at"].is_null())
            .then_some(())
    })
    .await;
}

fn install(cfy: &Cfy, name: &str) {
    let blueprint = package_dir().join("../docs/examples/aws/blueprint.yaml");
    let inputs = format!("image=ami-12c6146b;bucket={name}-files");
    let arguments = ["install", text(&blueprint), "-b", name, "-d", name, "-i", &inputs];
    cfy.shows(&arguments, &["Finished executing workflow install"]);
}

/// A cluster whose operations find moto where AWS would be, with the plugin and what the example needs.
struct Stage {
    cfy: Arc<Cfy>,
    test: TestCluster,
    aws: Aws,
}

impl Stage {
    async fn open() -> Self {
        let description = description();
        let aws = Aws::start();
        let config = json!({
            "operations": {"environment": aws.environment},
            // How often a machine is asked whether it has started.
            "workflows": {"task_retry_interval": 3},
        });
        let test = TestCluster::three_with(config.as_object().unwrap().clone()).await;
        let cfy = Arc::new(Cfy::admin(&test, "user1", 1));
        let wagon = wagon("cloudify-aws-plugin-3.1.7");
        let upload = ["plugins", "upload", text(&wagon), "-y", text(&description)];
        cfy.shows(&upload, &["Plugin uploaded"]);
        for (key, value) in [("aws_access_key_id", "nobody"), ("aws_secret_access_key", "nothing")] {
            cfy.shows(&["secrets", "create", key, "-s", value], &["created"]);
        }
        Self { cfy, test, aws }
    }

    /// Uninstalls a deployment, through `cfy` and by a look at a node that lives.
    async fn uninstall(&self, name: &str, living: u8) {
        all_ended(&self.test, living).await;
        self.cfy
            .shows(&["uninstall", name], &["Finished executing workflow uninstall"]);
        assert_eq!(self.aws.things(), nothing());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs CONCLAVE_CORPUS: `deploy/test --extended`"]
async fn the_aws_plugin_makes_and_removes_things() {
    let stage = Stage::open().await;
    install(&stage.cfy, "first");
    assert_eq!(stage.aws.things(), made("first-files"));
    let capabilities = ["deployments", "capabilities", "first"];
    stage.cfy.shows(&capabilities, &["10.20.1.", "first-files"]);
    stage.uninstall("first", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "three managers install the plugin one after the other: `deploy/test --extended`"]
async fn another_manager_goes_on_with_the_aws_plugin() {
    let stage = Stage::open().await;
    let installing = {
        let cfy = Arc::clone(&stage.cfy);
        tokio::task::spawn_blocking(move || install(&cfy, "second"))
    };
    let owner = owner_half_way(&stage.test, "second").await;
    stage.test.cluster.kill(owner);
    installing.await.unwrap();
    assert_eq!(stage.aws.things(), made("second-files"));
    stage.uninstall("second", owner % 3 + 1).await;
}
