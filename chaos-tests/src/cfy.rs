//! The unmodified command line of Cloudify.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::{Arc, Mutex};

use serde::Deserialize;
use serde_json::json;

use crate::{TestCluster, package_dir, python_program};

const ENVIRONMENT: &str = "cloudify-7.0.5";

/// A process that has imported the dependencies of `cfy` and forks for each command, which saves most of its start time.
pub(crate) struct Launcher {
    child: Child,
    responses: BufReader<ChildStdout>,
}

/// The idle launchers of a test. A launcher runs one command at a time.
pub(crate) type Launchers = Mutex<Vec<Launcher>>;

#[derive(Deserialize)]
struct Response {
    success: bool,
    output: String,
}

impl Launcher {
    fn start() -> Self {
        let mut child = Command::new(python_program(ENVIRONMENT, "python"))
            .arg(package_dir().join("clients/cfy_launcher.py"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("failed to start the cfy launcher");
        let responses = BufReader::new(child.stdout.take().expect("stdout is piped"));
        Self { child, responses }
    }

    fn run(&mut self, home: &Path, arguments: &[&str]) -> std::io::Result<Response> {
        let requests = self.child.stdin.as_mut().expect("stdin is piped");
        writeln!(requests, "{}", json!({"home": home, "arguments": arguments}))?;
        let mut line = String::new();
        self.responses.read_line(&mut line)?;
        Ok(serde_json::from_str(&line)?)
    }
}

impl Drop for Launcher {
    fn drop(&mut self) {
        // `wait` closes stdin, which makes the launcher exit.
        if let Err(error) = self.child.wait() {
            eprintln!("failed to wait for the cfy launcher: {error}");
        }
    }
}

/// One user of the command line.
pub struct Cfy {
    launchers: Arc<Launchers>,
    home: PathBuf,
}

impl Cfy {
    /// A user of this name, who goes to a node of the cluster with `credentials`: the options of `cfy profiles use`.
    ///
    /// # Panics
    /// When the node does not let the user in.
    #[must_use]
    pub fn connect(test: &TestCluster, name: &str, node: u8, credentials: &[&str]) -> Self {
        let home = test.dir().join(name);
        std::fs::create_dir(&home).expect("a folder for the user");
        let cfy = Self {
            launchers: Arc::clone(&test.launchers),
            home,
        };
        let (address, port) = (test.cluster.node(node).address, test.cluster.rest_port().to_string());
        let ca = test.cluster.ca_file().display().to_string();
        let server = ["-t", &test.tenant, "--ssl", "-c", &ca, "--rest-port", &port];
        let nodes = test.cluster.nodes();
        let mut shown: Vec<&str> = nodes.iter().map(|node| node.address.as_str()).collect();
        shown.push("Using manager");
        cfy.shows(
            &[&["profiles", "use", &address], &server[..], credentials].concat(),
            &shown,
        );
        cfy
    }

    /// The first administrator at a node.
    ///
    /// # Panics
    /// As [`Self::connect`].
    #[must_use]
    pub fn admin(test: &TestCluster, name: &str, node: u8) -> Self {
        let admin = test.cluster.admin();
        Self::connect(test, name, node, &["-u", &admin.username, "-p", &admin.password])
    }

    /// Runs a command: whether it succeeded, and what it wrote.
    ///
    /// # Panics
    /// When it cannot be started.
    #[must_use]
    pub fn run(&self, arguments: &[&str]) -> (bool, String) {
        let idle = || self.launchers.lock().expect("another thread panicked");
        let launcher = idle().pop();
        let mut launcher = launcher.unwrap_or_else(Launcher::start);
        let response = launcher.run(&self.home, arguments).expect("the cfy launcher failed");
        idle().push(launcher);
        (response.success, response.output)
    }

    /// A command that must succeed and show each of `shown`.
    ///
    /// # Panics
    /// When it does not.
    pub fn shows(&self, arguments: &[&str], shown: &[&str]) {
        let (success, text) = self.run(arguments);
        let missing: Vec<_> = shown.iter().filter(|part| !text.contains(**part)).collect();
        assert!(
            success && missing.is_empty(),
            "cfy {}: success {success}, not shown {missing:?}:\n{text}",
            arguments.join(" ")
        );
    }

    /// A command that must fail and say `said`.
    ///
    /// # Panics
    /// When it does not.
    pub fn refuses(&self, arguments: &[&str], said: &str) {
        let (success, text) = self.run(arguments);
        assert!(
            !success && text.contains(said),
            "cfy {}: success {success}, expected {said:?}:\n{text}",
            arguments.join(" ")
        );
    }
}
