//! The clients of the Consul API. This file tests the unmodified py-consul while the leader is killed.

mod load;
mod operations;
mod real_server;
mod vault;

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use conclave_chaos_tests::{TestCluster, package_dir, python_program};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, Command};

const TIMEOUT: Duration = Duration::from_secs(180);

/// A running `py_consul.py`, with its stdin and stdout.
pub(crate) struct Script {
    child: Child,
    input: ChildStdin,
    output: BufReader<tokio::process::ChildStdout>,
}

impl Script {
    pub(crate) fn start(python: &Path, test: &TestCluster, scenario: &str) -> Self {
        let nodes: Vec<_> = (1..=3)
            .map(|number| {
                let node_info = test.cluster.node(number);
                json!({"name": node_info.name, "address": node_info.address})
            })
            .collect();
        let certificate = test.cluster.node(1).data_dir.join("identity/credentials.pem");
        let cluster = json!({
            "nodes": nodes, "ca": test.cluster.ca_file(), "token": test.consul_token(), "certificate": certificate,
        });
        let mut child = Command::new(python)
            .arg(package_dir().join("clients/py_consul.py"))
            .args([scenario, &cluster.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let input = child.stdin.take().unwrap();
        let output = child.stdout.take().unwrap();
        Self {
            child,
            input,
            output: BufReader::new(output),
        }
    }

    /// Returns the next line of output, or an empty string at the end of the output.
    async fn read_line(&mut self) -> String {
        let mut line = String::new();
        tokio::time::timeout(TIMEOUT, self.output.read_line(&mut line))
            .await
            .expect("timed out waiting for the script's output")
            .unwrap();
        line.trim_end().to_owned()
    }

    /// Waits for the script to exit, and fails the test unless it succeeded.
    pub(crate) async fn wait_for_success(mut self, test: &TestCluster) {
        loop {
            let line = self.read_line().await;
            if line.is_empty() {
                break;
            }
            eprintln!("{line}");
        }
        let mut errors = String::new();
        self.child
            .stderr
            .take()
            .unwrap()
            .read_to_string(&mut errors)
            .await
            .unwrap();
        let status = tokio::time::timeout(TIMEOUT, self.child.wait()).await.unwrap().unwrap();
        if !status.success() {
            test.fail(&format!("py-consul: {status}\n{errors}"));
        }
    }
}

/// Creates a named token. `arguments` are its name and its options.
pub(crate) fn create_token(test: &TestCluster, arguments: &str) -> String {
    let command = format!("consul app-token create {arguments}");
    let created = test.conclave(1, &Vec::from_iter(command.split(' '))).unwrap();
    created["token"].as_str().unwrap().to_owned()
}

/// Returns a command for HashiCorp's `consul`, which uses a node of the cluster.
fn consul_command(test: &TestCluster, node: u8, token: &str) -> Command {
    let mut command = Command::new("consul");
    command.env("CONSUL_HTTP_ADDR", test.cluster.node(node).status);
    command.env("CONSUL_CACERT", test.cluster.ca_file());
    command.env("CONSUL_HTTP_TOKEN", token);
    command
}

pub(crate) fn python() -> PathBuf {
    python_program("consul-clients", "python")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the tests of `consul-api` cover the loss of the leader"]
async fn py_consul_does_not_notice_the_loss_of_the_leader() {
    let python = python();
    let test = TestCluster::minimal(3).await;
    let mut script = Script::start(&python, &test, "leader_loss");
    let parked = script.read_line().await;
    let Some(leader) = parked
        .strip_prefix("parked node")
        .and_then(|number| number.parse().ok())
    else {
        eprintln!("{parked}");
        return script.wait_for_success(&test).await;
    };
    test.cluster.kill(leader);
    script.input.write_all(b"killed\n").await.unwrap();
    script.wait_for_success(&test).await;
    test.assert_status_matches_loss_of(leader).await;
}
