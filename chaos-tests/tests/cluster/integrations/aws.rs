//! The unmodified `cloudify-aws-plugin` creates and deletes resources, with moto in place of AWS.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use conclave_chaos_tests::{Cfy, TestCluster, call, package_dir, program, python_program, wagon, wait_for};
use conclave_testkit::{TestServer, free_port};
use serde_json::{Value, json};

/// Long timeout, because each of the plugin's operations imports large libraries.
const TIMEOUT: Duration = Duration::from_secs(600);

/// A moto server that mocks AWS. It is killed when this value is dropped.
pub(crate) struct MockAws {
    _server: TestServer,
    /// Environment variables that point AWS clients at this server.
    environment: BTreeMap<&'static str, String>,
}

impl MockAws {
    pub(crate) fn start() -> Self {
        let port = free_port();
        let mut command = Command::new(python_program("moto-5.2.5", "python"));
        command.arg(package_dir().join("clients/mock_aws.py"));
        command.args(["--host", "127.0.0.1", "--port", &port.to_string()]);
        let server = TestServer::listening(command.stderr(Stdio::null()), port);
        let environment = [
            ("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{port}")),
            ("AWS_EC2_METADATA_DISABLED", "true".into()),
            ("AWS_DEFAULT_REGION", "eu-central-1".into()),
            ("AWS_ACCESS_KEY_ID", "nobody".into()),
            ("AWS_SECRET_ACCESS_KEY", "nothing".into()),
        ];
        Self {
            _server: server,
            environment: environment.into(),
        }
    }

    pub(crate) fn url(&self) -> &str {
        &self.environment["AWS_ENDPOINT_URL"]
    }

    pub(crate) fn create_bucket(&self, name: &str) {
        let url = format!("{}/{name}", self.url());
        let output = Command::new("curl")
            .args(["-fsS", "--noproxy", "*", "-X", "PUT", &url])
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    /// Runs Python code that has an EC2 client as `ec2`, and returns its output.
    fn with_ec2(&self, code: &str) -> String {
        let output = Command::new(python_program("moto-5.2.5", "python"))
            .args(["-c", &format!("import boto3; ec2 = boto3.client('ec2'); {code}")])
            .env_clear()
            .envs(&self.environment)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// Returns the ID and the state of every machine, including the terminated ones.
    fn machines(&self) -> String {
        self.with_ec2(
            "print(*[machine['InstanceId'] + ' ' + machine['State']['Name'] \
             for reservation in ec2.describe_instances()['Reservations'] for machine in reservation['Instances']])",
        )
    }

    /// Lists the AWS resources that exist.
    fn resources(&self) -> Value {
        let output = Command::new(python_program("moto-5.2.5", "python"))
            .arg(package_dir().join("clients/aws_things.py"))
            .env_clear()
            .envs(&self.environment)
            .output()
            .unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {stderr}"))
    }
}

/// Returns the resources that the example blueprint creates.
fn expected_resources(bucket: &str, range: &str) -> Value {
    json!({
        "networks": ["10.20.0.0/16"], "subnets": ["10.20.1.0/24"], "firewalls": ["web"], "machines": ["running"],
        "buckets": [bucket], "attached_interfaces": 1, "ranges": [range],
    })
}

fn no_resources() -> Value {
    json!({"networks": [], "subnets": [], "firewalls": [], "machines": [], "buckets": [], "attached_interfaces": 0,
        "ranges": []})
}

/// Returns the path of the plugin's `plugin.yaml`. It is a third-party file and is not part of this repository.
fn plugin_yaml() -> PathBuf {
    let corpus = std::env::var_os("CONCLAVE_CORPUS").expect("set CONCLAVE_CORPUS to the public corpus");
    Path::new(&corpus).join("resources/plugins/cloudify-aws-plugin/3.1.7/plugin.yaml")
}

/// Installs the plugin by its package name, as the user with this home directory. The wheels that `need_aws_plugin` has
/// collected take the place of the package index.
fn install_plugin(home: &Path, plugin_yaml: &Path) {
    let unpacked = tempfile::tempdir().unwrap();
    let run = |command: &mut Command| {
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let unpack = r#"python3 -m zipfile -e "$0" "$1"; chmod -R a+rX "$1""#;
    let wagon = wagon("cloudify-aws-plugin-3.1.7");
    run(Command::new("sh").args(["-ec", unpack]).arg(wagon).arg(unpacked.path()));
    run(Command::new(program())
        .args(["plugin", "install", "cloudify-aws-plugin==3.1.7", "--yaml"])
        .arg(plugin_yaml)
        .env("CFY_WORKDIR", home)
        .env("PIP_NO_INDEX", "1")
        .env("PIP_FIND_LINKS", unpacked.path().join("cloudify-aws-plugin/wheels")));
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Waits until the machine is starting and all other instances have started. Returns the number of the node that runs
/// the workflow.
async fn wait_for_owner_mid_install(test: &TestCluster, deployment: &str) -> u8 {
    let client = test.client(1);
    let path = format!("/api/v3.1/node-instances?deployment_id={deployment}");
    wait_for("the machine to be starting", TIMEOUT, || async {
        let response = call(&client, "GET", &path, Value::Null).await.ok()?;
        let items = response["items"].as_array().filter(|items| !items.is_empty())?;
        let expected = |node: &Value| if node == "machine" { "starting" } else { "started" };
        let has_expected_state = |instance: &Value| instance["state"] == expected(&instance["node_id"]);
        items.iter().all(has_expected_state).then_some(())
    })
    .await;
    let owner = "SELECT owner FROM executions WHERE workflow_id = 'install' AND status = 'started'";
    let owner = test.database(1).run(owner).await.unwrap();
    owner[0].strip_prefix("node").unwrap().parse().unwrap()
}

/// Waits until all executions have ended. Once a machine exists, the plugin starts another workflow that checks the
/// machine's network again.
async fn wait_for_all_executions(test: &TestCluster, node: u8) {
    let client = test.client(node);
    wait_for("all executions to end", TIMEOUT, || async {
        let response = call(&client, "GET", "/api/v3.1/executions", Value::Null).await.ok()?;
        let mut executions = response["items"].as_array()?.iter();
        executions
            .all(|execution| !execution["ended_at"].is_null())
            .then_some(())
    })
    .await;
}

fn install(cfy: &Cfy, name: &str) {
    let blueprint = package_dir().join("../docs/examples/aws/blueprint.yaml");
    let inputs = format!("image=ami-12c6146b;bucket={name}-files");
    let arguments = ["install", path_str(&blueprint), "-b", name, "-d", name, "-i", &inputs];
    cfy.assert_output(&arguments, &["Finished executing workflow install"]);
}

/// A cluster whose operations use moto in place of AWS, with the plugin and the secrets that the example needs.
struct Fixture {
    cfy: Arc<Cfy>,
    test: TestCluster,
    aws: MockAws,
}

impl Fixture {
    async fn start() -> Self {
        let plugin_yaml = plugin_yaml();
        let aws = MockAws::start();
        let config = json!({
            "operations": {"environment": aws.environment},
            // This sets how often the plugin polls whether a machine has started.
            "workflows": {"task_retry_interval": 3},
        });
        let test = TestCluster::three_with(config.as_object().unwrap().clone()).await;
        let cfy = Arc::new(Cfy::admin(&test, "user1", 1));
        install_plugin(&test.dir().join("user1"), &plugin_yaml);
        for (key, value) in [("aws_access_key_id", "nobody"), ("aws_secret_access_key", "nothing")] {
            cfy.assert_output(&["secrets", "create", key, "-s", value], &["created"]);
        }
        Self { cfy, test, aws }
    }

    /// Uninstalls a deployment with `cfy`, after polling `live_node` until all executions have ended.
    async fn uninstall(&self, name: &str, live_node: u8) {
        wait_for_all_executions(&self.test, live_node).await;
        self.cfy
            .assert_output(&["uninstall", name], &["Finished executing workflow uninstall"]);
        assert_eq!(self.aws.resources(), no_resources());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs CONCLAVE_CORPUS: `deploy/test --extended`"]
async fn aws_plugin_creates_updates_and_deletes_resources() {
    let fixture = Fixture::start().await;
    install(&fixture.cfy, "first");
    assert_eq!(fixture.aws.resources(), expected_resources("first-files", "0.0.0.0/0"));
    let capabilities = ["deployments", "capabilities", "first"];
    fixture.cfy.assert_output(&capabilities, &["10.20.1.", "first-files"]);

    // The plugin revokes a rule by its properties, so its `delete` needs the previous ones.
    wait_for_all_executions(&fixture.test, 1).await;
    let example = std::fs::read_to_string(package_dir().join("../docs/examples/aws/blueprint.yaml")).unwrap();
    let narrowed = example.replace("0.0.0.0/0", "192.0.2.0/24");
    fixture.test.api(1).upload("narrowed", &narrowed, &[]).await;
    let update = ["deployments", "update", "first", "-b", "narrowed", "-r", "http"];
    fixture.cfy.assert_output(&update, &["Successfully updated"]);
    assert_eq!(
        fixture.aws.resources(),
        expected_resources("first-files", "192.0.2.0/24")
    );
    check_tag_and_heal_keep_the_machine(&fixture, &narrowed).await;
    fixture.uninstall("first", 1).await;
}

/// The plugin's machine has neither an `update` nor a `heal` operation, so only a reinstall could do either.
async fn check_tag_and_heal_keep_the_machine(fixture: &Fixture, blueprint: &str) {
    let Fixture { cfy, test, aws } = fixture;
    let api = test.api(1);
    let running = aws.machines();
    let id = running.strip_suffix(" running").unwrap();
    let instance = api.column("/node-instances?node_id=machine", "id").await.remove(0);
    let refusal = format!("would delete: {instance}.");

    let tags = "      Tags: [{ Key: team, Value: search }]\n      agent_config:";
    api.upload("tagged", &blueprint.replace("      agent_config:", tags), &[])
        .await;
    cfy.assert_fails(&["deployments", "update", "first", "-b", "tagged"], &refusal);
    assert_eq!(aws.machines(), running);

    aws.with_ec2(&format!("ec2.stop_instances(InstanceIds=['{id}'])"));
    cfy.assert_fails(&["executions", "start", "heal", "-d", "first"], &instance);
    let heal = api.list("/executions?workflow_id=heal").await.remove(0);
    assert!(heal["error"].to_string().contains(&refusal), "{heal}");
    assert_eq!(aws.machines(), format!("{id} stopped"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "three managers install the plugin: `deploy/test --extended`"]
async fn aws_plugin_install_resumes_on_another_manager() {
    let fixture = Fixture::start().await;
    let installing = {
        let cfy = Arc::clone(&fixture.cfy);
        tokio::task::spawn_blocking(move || install(&cfy, "second"))
    };
    let owner = wait_for_owner_mid_install(&fixture.test, "second").await;
    fixture.test.cluster.kill(owner);
    installing.await.unwrap();
    assert_eq!(fixture.aws.resources(), expected_resources("second-files", "0.0.0.0/0"));
    fixture.test.assert_status_matches_loss_of(owner).await;
    fixture.uninstall("second", owner % 3 + 1).await;
}
