//! Runs the unmodified Cloudify CLI, `cfy`.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;

use crate::{TestCluster, package_dir, python_program};

const ENVIRONMENT: &str = "cloudify-7.0.5";

/// A process that has imported the dependencies of `cfy` and forks for each command, which saves most of its start
/// time.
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

/// A `cfy` user with a separate home directory and profile.
pub struct Cfy {
    launchers: Arc<Launchers>,
    home: PathBuf,
}

impl Cfy {
    /// Creates a home directory called `name` and connects its profile to a node. `credentials` are options for
    /// `cfy profiles use`.
    ///
    /// # Panics
    /// If the node rejects the login.
    #[must_use]
    pub fn connect(test: &TestCluster, name: &str, node: u8, credentials: &[&str]) -> Self {
        Self::connect_to(test, name, &test.cluster.node(node).address, credentials)
    }

    /// Like [`Self::connect`], for any address of the cluster.
    #[must_use]
    pub fn connect_to(test: &TestCluster, name: &str, address: &str, credentials: &[&str]) -> Self {
        let home = test.dir().join(name);
        std::fs::create_dir(&home).expect("failed to create the user's home directory");
        let cfy = Self {
            launchers: Arc::clone(&test.launchers),
            home,
        };
        let port = test.cluster.rest_port().to_string();
        let ca = test.cluster.ca_file().display().to_string();
        let server = ["-t", &test.tenant, "--ssl", "-c", &ca, "--rest-port", &port];
        let nodes = test.cluster.nodes();
        let mut expected: Vec<&str> = nodes.iter().map(|node| node.address.as_str()).collect();
        expected.push("Using manager");
        cfy.assert_output(
            &[&["profiles", "use", address], &server[..], credentials].concat(),
            &expected,
        );
        cfy
    }

    /// Connects to a node as the initial administrator.
    ///
    /// # Panics
    /// See [`Self::connect`].
    #[must_use]
    pub fn admin(test: &TestCluster, name: &str, node: u8) -> Self {
        let admin = test.cluster.admin();
        Self::connect(
            test,
            name,
            node,
            &["-u", &admin.username, "-p", admin.password.expose()],
        )
    }

    /// Runs a command. Returns whether it succeeded, and its output.
    ///
    /// # Panics
    /// If the command cannot be started.
    #[must_use]
    pub fn run(&self, arguments: &[&str]) -> (bool, String) {
        let idle = || self.launchers.lock();
        let launcher = idle().pop();
        let mut launcher = launcher.unwrap_or_else(Launcher::start);
        let response = launcher.run(&self.home, arguments).expect("the cfy launcher failed");
        idle().push(launcher);
        (response.success, response.output)
    }

    /// Runs a command and asserts that it succeeds.
    ///
    /// # Panics
    /// If it fails, or its output lacks one of the `expected` strings.
    pub fn assert_output(&self, arguments: &[&str], expected: &[&str]) {
        let (success, text) = self.run(arguments);
        let missing: Vec<_> = expected.iter().filter(|part| !text.contains(**part)).collect();
        assert!(
            success && missing.is_empty(),
            "cfy {}: success {success}, missing from the output {missing:?}:\n{text}",
            arguments.join(" ")
        );
    }

    /// Runs the first command that a message advises, on a line of its own or in backticks, and asserts that it
    /// succeeds. A shell splits it into words. The files that it names are in the directory `files`.
    ///
    /// # Panics
    /// If the message has no command, or the command fails.
    pub fn follow_advice(&self, message: &str, files: &Path) {
        let own_line = message.lines().find_map(|line| line.strip_prefix("cfy "));
        let quoted = || Some(message.split_once("`cfy ")?.1.split_once('`')?.0);
        let command = own_line
            .or_else(quoted)
            .unwrap_or_else(|| panic!("no command in: {message}"));
        let split = format!("printf '%s\\0' {command}");
        let words = std::process::Command::new("sh").args(["-c", &split]).output();
        let words = String::from_utf8(words.expect("failed to start a shell").stdout).expect("the words are not UTF-8");
        let resolve = |word: &str| match files.join(word) {
            file if file.is_file() => file.display().to_string(),
            _ => word.to_owned(),
        };
        let arguments = Vec::from_iter(words.split_terminator('\0').map(resolve));
        self.assert_output(&Vec::from_iter(arguments.iter().map(String::as_str)), &[]);
    }

    /// Runs a command and asserts that it fails.
    ///
    /// # Panics
    /// If it succeeds, or its output does not contain `expected`.
    pub fn assert_fails(&self, arguments: &[&str], expected: &str) {
        let (success, text) = self.run(arguments);
        assert!(
            !success && text.contains(expected),
            "cfy {}: success {success}, expected {expected:?}:\n{text}",
            arguments.join(" ")
        );
    }
}
