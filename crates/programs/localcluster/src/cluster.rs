//! Creates, starts, locates and stops the nodes of a local cluster.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use conclave_runtime::process::{KillTimeoutError, Process, Signal, detached_command};
use conclave_types::Credential;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::process::Command;

use crate::layout::{FIRST_ADDRESS, Layout, NodeLayout, operations_python};
use crate::ports::{find_port_holder, try_bind};
use crate::rest::{RestClient, RestError};

/// Port for gRPC between nodes.
pub(crate) const PEER_PORT: u16 = 8300;
/// Time that a manager gets to stop its servers before it is killed.
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// The specification of a local cluster.
#[derive(Debug, Clone)]
pub struct ClusterSpec {
    /// Number of nodes: 1, 3 or 5.
    pub nodes: u8,
    /// The directory that holds all of the cluster's state.
    pub dir: PathBuf,
    /// The `conclave` executable.
    pub program: PathBuf,
    /// Configuration keys for every node. They override existing values.
    pub config: Map<String, Value>,
}

/// The credentials of the cluster's initial administrator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admin {
    /// Always `admin`.
    pub username: String,
    /// Generated randomly when the cluster is bootstrapped.
    pub password: Credential,
}

/// A node's name, endpoints, data directory and PID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    pub name: String,
    pub address: String,
    /// Base URL of the REST API.
    pub rest: String,
    /// Base URL of the status API.
    pub status: String,
    pub data_dir: PathBuf,
    /// The manager's PID, or `None` if it is not running.
    pub pid: Option<i32>,
}

/// The settings with which the cluster was created, stored in `cluster.json`.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct ClusterMetadata {
    nodes: u8,
    program: PathBuf,
    rest_port: u16,
    admin: Admin,
    #[serde(default = "first_address")]
    first_address: Ipv4Addr,
    /// One network namespace file per node, or empty if the nodes use the current namespace.
    #[serde(default)]
    namespaces: Vec<PathBuf>,
}

fn first_address() -> Ipv4Addr {
    FIRST_ADDRESS
}

/// Receives progress messages.
pub trait Progress: Send + Sync {
    /// Reports that a step has started or finished. `text` is one human-readable line.
    fn step(&self, text: &str);
}

/// An error from starting or managing a local cluster.
#[derive(Debug, thiserror::Error)]
pub enum UpError {
    /// Another process is listening on a required port.
    #[error(
        "port {port} on {address} is in use by {holder}: stop that process, or choose another port",
        port = address.port(),
        address = address.ip()
    )]
    PortInUse {
        address: SocketAddr,
        /// A description of the process that is using the port.
        holder: String,
    },
    /// The directory holds a cluster with a different number of nodes than requested.
    #[error("{dir} contains a cluster of {found} nodes, but {requested} were requested: run `conclave local down --dir \
         {dir} --wipe` first, or use another --dir", dir = dir.display())]
    OtherCluster {
        dir: PathBuf,
        /// Number of nodes in the existing cluster.
        found: u8,
        /// Number of nodes requested.
        requested: u8,
    },
    /// There is no cluster in the directory.
    #[error("there is no cluster in {0}: start one with `conclave local up`")]
    NoCluster(PathBuf),
    /// A file or process operation failed.
    #[error("{action}: {source}")]
    System {
        /// The action that failed.
        action: String,
        source: std::io::Error,
    },
    /// A `conclave` command failed.
    #[error("`conclave {command}` failed: {output}")]
    Program {
        /// The command's arguments.
        command: String,
        /// The command's error output.
        output: String,
    },
    /// An operation of the example failed.
    #[error("failed to install the example: {0}. Delete its deployment to try again, or use --no-demo")]
    Example(String),
    /// A step made no progress for too long.
    #[error("gave up waiting for {step} after {} s without progress; see {}", timeout.as_secs(), log.display())]
    Stalled {
        /// The step, with its last known state.
        step: String,
        /// The time without progress.
        timeout: Duration,
        /// The log file to check.
        log: PathBuf,
    },
    /// A process did not exit.
    #[error(transparent)]
    NotEnded(#[from] KillTimeoutError),
    /// A REST request failed.
    #[error(transparent)]
    Rest(#[from] RestError),
}

fn system_error(action: impl Into<String>) -> impl FnOnce(std::io::Error) -> UpError {
    let action = action.into();
    move |source| UpError::System { action, source }
}

/// A cluster on this machine, which may or may not be running.
#[derive(Debug, Clone)]
pub struct LocalCluster {
    layout: Layout,
    metadata: ClusterMetadata,
}

impl LocalCluster {
    /// Creates the cluster if it does not exist, and starts every node that is not running. Returns as soon as the
    /// processes have started. Use [`Self::wait_serving`] or [`Self::wait_healthy`] to wait until they are ready.
    ///
    /// # Errors
    /// If a port is in use, the directory holds a different cluster, or a node cannot be created or started.
    pub async fn up(spec: &ClusterSpec, progress: &dyn Progress) -> Result<Self, UpError> {
        Self::up_at(spec, FIRST_ADDRESS, progress).await
    }

    /// Like [`Self::up`], with a custom address for the first node. An existing cluster keeps its addresses.
    ///
    /// # Errors
    /// See [`Self::up`].
    pub async fn up_at(spec: &ClusterSpec, first_address: Ipv4Addr, progress: &dyn Progress) -> Result<Self, UpError> {
        Self::up_in_namespaces(spec, first_address, &[], progress).await
    }

    /// Like [`Self::up_at`], with each node in its own network namespace. `namespaces` lists the namespace files,
    /// starting with `node1`'s. The namespaces must have the nodes' addresses, and the caller must be able to reach
    /// them.
    ///
    /// # Errors
    /// See [`Self::up`].
    pub async fn up_in_namespaces(
        spec: &ClusterSpec,
        first_address: Ipv4Addr,
        namespaces: &[PathBuf],
        progress: &dyn Progress,
    ) -> Result<Self, UpError> {
        let cluster = match Self::load(&spec.dir) {
            Ok(found) if found.metadata.nodes != spec.nodes => {
                let dir = spec.dir.clone();
                let found = found.metadata.nodes;
                return Err(UpError::OtherCluster {
                    dir,
                    found,
                    requested: spec.nodes,
                });
            }
            Ok(mut found) => {
                found.metadata.program = spec.program.clone();
                found
            }
            Err(UpError::NoCluster(_)) => Self::init(spec, first_address, namespaces, progress).await?,
            Err(error) => return Err(error),
        };
        for number in 1..=spec.nodes {
            if !cluster.layout.node(number).config_file().exists() {
                cluster.join(number, &spec.config, progress).await?;
            }
            configure(&cluster.layout.node(number), &spec.config)?;
            if cluster.start(number).await? {
                progress.step(&format!("node{number} started"));
            }
        }
        Ok(cluster)
    }

    /// Loads the existing cluster in `dir`.
    ///
    /// # Errors
    /// [`UpError::NoCluster`] if there is none.
    pub fn load(dir: &Path) -> Result<Self, UpError> {
        let layout = Layout::new(dir);
        let file = layout.metadata_file();
        let text = match std::fs::read(&file) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Err(UpError::NoCluster(dir.to_owned()));
            }
            Err(error) => return Err(system_error(format!("read {}", file.display()))(error)),
        };
        let metadata: ClusterMetadata = serde_json::from_slice(&text)
            .map_err(|error| system_error(format!("read {}", file.display()))(error.into()))?;
        let layout = Layout::at(dir, metadata.first_address);
        Ok(Self { layout, metadata })
    }

    /// Bootstraps the cluster on `node1` without starting a manager.
    ///
    /// # Errors
    /// When a port is in use or `conclave cluster init` fails.
    pub async fn init(
        spec: &ClusterSpec,
        first_address: Ipv4Addr,
        namespaces: &[PathBuf],
        progress: &dyn Progress,
    ) -> Result<Self, UpError> {
        let layout = Layout::at(&spec.dir, first_address);
        std::fs::create_dir_all(&spec.dir).map_err(system_error(format!("create {}", spec.dir.display())))?;
        // Ports are not checked in network namespaces: no other process uses them, and this process cannot bind there.
        let rest_port = if namespaces.is_empty() {
            let rest_port = choose_rest_port(&layout, progress)?;
            for number in 1..=spec.nodes {
                check_ports(&layout.node(number), rest_port)?;
            }
            rest_port
        } else {
            443
        };
        let node = layout.node(1);
        write_config(&node, rest_port, &spec.config)?;
        let init = command_in_namespace(namespaces, 1, &spec.program);
        let output = run_json(init, &["cluster", "init", "--json", "--config"], &node.config_file()).await?;
        let admin: Admin = serde_json::from_value(output["admin"].clone())
            .map_err(|error| system_error("read the output of `conclave cluster init`")(error.into()))?;
        let ca = output["ca_certificate"].as_str().unwrap_or_default();
        std::fs::write(layout.ca_file(), ca).map_err(system_error(format!("write {}", layout.ca_file().display())))?;
        let metadata = ClusterMetadata {
            nodes: spec.nodes,
            program: spec.program.clone(),
            rest_port,
            admin,
            first_address: layout.first_address(),
            namespaces: namespaces.to_vec(),
        };
        let text = serde_json::to_vec_pretty(&metadata)
            .map_err(|error| system_error("write the cluster description")(error.into()))?;
        write_private(&layout.metadata_file(), &text)?;
        progress.step("created the cluster and its CA on node1");
        Ok(Self { layout, metadata })
    }

    /// Adds a node to the cluster without starting its manager. `node1` must be running.
    ///
    /// # Errors
    /// When `conclave cluster join` fails.
    pub async fn join(&self, number: u8, config: &Map<String, Value>, progress: &dyn Progress) -> Result<(), UpError> {
        let first = self.layout.node(1);
        let node = self.layout.node(number);
        write_config(&node, self.metadata.rest_port, config)?;
        let outcome = async {
            self.wait_listening(1).await?;
            let output = run_json(
                self.command(1),
                &["cluster", "join-token", "create", "--json", "--config"],
                &first.config_file(),
            )
            .await?;
            let token = output["token"].as_str().unwrap_or_default().to_owned();
            let peer = format!("{}:{PEER_PORT}", first.address);
            let mut program = self.command(number);
            program.env("CONCLAVE_JOIN_TOKEN", token);
            let arguments = ["cluster", "join", "--json", "--peer", &peer, "--config"];
            run_json(program, &arguments, &node.config_file()).await
        }
        .await;
        if let Err(error) = outcome {
            // Removing the configuration makes the next `up` retry the join from the start.
            std::fs::remove_file(node.config_file()).map_err(system_error("undo a failed join"))?;
            return Err(error);
        }
        progress.step(&format!("{} joined", node.name));
        Ok(())
    }

    /// Starts a node's manager. Returns `false` if it is already running.
    ///
    /// # Errors
    /// If the process cannot be started.
    pub async fn start(&self, number: u8) -> Result<bool, UpError> {
        let node = self.layout.node(number);
        if self.manager(number).is_some() {
            return Ok(false);
        }
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(node.log_file())
            .map_err(system_error(format!("open {}", node.log_file().display())))?;
        let errors = log.try_clone().map_err(system_error("share the log file"))?;
        let program = self.command(number);
        let child = detached_command(program.get_program())
            .args(program.get_args())
            .arg("manager")
            .arg("--config")
            .arg(node.config_file())
            .current_dir(&node.dir)
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(errors)
            .spawn()
            .map_err(system_error(format!("start {}", self.metadata.program.display())))?;
        Process::from_child(&child)
            .and_then(|process| process.write_pid_file(&node.process_file()))
            .map_err(system_error(format!("write {}", node.process_file().display())))?;
        Ok(true)
    }

    /// Returns a `conclave` command, without arguments, that runs in a node's network namespace.
    pub fn command(&self, number: u8) -> std::process::Command {
        command_in_namespace(&self.metadata.namespaces, number, &self.metadata.program)
    }

    /// Returns a node's manager process, if it is running.
    pub fn manager(&self, number: u8) -> Option<Process> {
        let node = self.layout.node(number);
        Process::read_pid_file(&node.process_file()).or_else(|| {
            // Only the data directory's lock names a manager that a drill or the user has started.
            let (pid, _) = conclave_node::running_manager(&node.data_dir()).ok()??;
            Process::running(pid)
        })
    }

    /// Returns a node's postmaster process according to `postmaster.pid`, if it is running.
    pub fn postmaster(&self, number: u8) -> Option<Process> {
        let file = self.layout.node(number).data_dir().join("postgres/data/postmaster.pid");
        let pid = std::fs::read_to_string(file)
            .ok()?
            .lines()
            .next()?
            .trim()
            .parse()
            .ok()?;
        Process::running(pid)
    }

    /// Returns a node's RabbitMQ process, if it is running.
    pub fn broker(&self, number: u8) -> Option<Process> {
        Process::read_pid_file(&self.layout.node(number).broker_process_file())
    }

    /// Returns the management workers of a node. There are several if some have outlived their managers.
    pub fn workers(&self, number: u8) -> Vec<Process> {
        conclave_worker::worker_processes(&self.layout.node(number).data_dir())
    }

    /// Simulates a power failure by killing a node's manager, workers, PostgreSQL and RabbitMQ simultaneously.
    pub fn kill(&self, number: u8) {
        let victims: Vec<_> = [self.manager(number), self.postmaster(number), self.broker(number)]
            .into_iter()
            .flatten()
            .chain(self.workers(number))
            .collect();
        for victim in &victims {
            victim.signal(Signal::SIGKILL);
        }
    }

    /// Stops every node and the processes that it supervises. With `wipe`, also deletes the cluster's directory.
    ///
    /// # Errors
    /// If a process does not exit or the directory cannot be deleted.
    #[expect(clippy::disallowed_methods, reason = "this deletes a whole trial cluster on request")]
    pub async fn down(&self, wipe: bool, progress: &dyn Progress) -> Result<(), UpError> {
        let stops = (1..=self.metadata.nodes).map(|number| async move {
            if let Some(manager) = self.manager(number) {
                // Unlike SIGTERM, this signal does not hand over to the other nodes, which are stopping too.
                manager.terminate(Signal::SIGINT, STOP_GRACE_PERIOD).await?;
                progress.step(&format!("node{number} stopped"));
            }
            self.stop_orphans(number).await
        });
        let stopped = futures::future::join_all(stops).await;
        stopped.into_iter().collect::<Result<(), KillTimeoutError>>()?;
        if wipe {
            let dir = self.layout.dir();
            std::fs::remove_dir_all(dir).map_err(system_error(format!("remove {}", dir.display())))?;
            progress.step(&format!("{} removed", dir.display()));
        }
        Ok(())
    }

    /// Stops the workers that still run operations, and the servers of a manager that was killed.
    async fn stop_orphans(&self, number: u8) -> Result<(), KillTimeoutError> {
        for worker in self.workers(number) {
            worker.terminate(Signal::SIGTERM, STOP_GRACE_PERIOD).await?;
        }
        if let Some(postmaster) = self.postmaster(number) {
            postmaster.terminate(Signal::SIGINT, STOP_GRACE_PERIOD).await?;
        }
        if let Some(broker) = self.broker(number) {
            broker.terminate(Signal::SIGTERM, STOP_GRACE_PERIOD).await?;
        }
        Ok(())
    }

    /// Returns a client for a node's APIs that authenticates as the administrator.
    ///
    /// # Errors
    /// If the cluster's CA certificate cannot be read.
    pub fn client(&self, number: u8) -> Result<RestClient, UpError> {
        let node = self.node(number);
        Ok(RestClient::new(
            &node.rest,
            &node.status,
            &self.ca_file(),
            &self.metadata.admin,
        )?)
    }

    /// Returns a node's name, endpoints, data directory and PID.
    pub fn node(&self, number: u8) -> NodeInfo {
        let node = self.layout.node(number);
        NodeInfo {
            name: node.name.clone(),
            address: node.address.to_string(),
            rest: format!("https://{}:{}", node.address, self.metadata.rest_port),
            status: format!("https://{}:8500", node.address),
            data_dir: node.data_dir(),
            pid: self.manager(number).map(|process| process.pid),
        }
    }

    /// Returns the number of nodes.
    pub fn size(&self) -> u8 {
        self.metadata.nodes
    }

    /// Returns information about every node.
    pub fn nodes(&self) -> Vec<NodeInfo> {
        (1..=self.metadata.nodes).map(|number| self.node(number)).collect()
    }

    /// Returns the administrator's credentials.
    pub fn admin(&self) -> &Admin {
        &self.metadata.admin
    }

    /// Returns the path of the CA certificate with which clients verify the nodes.
    pub fn ca_file(&self) -> PathBuf {
        self.layout.ca_file()
    }

    /// Returns the cluster's directory layout.
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Returns the REST API port, which is the same on every node.
    pub fn rest_port(&self) -> u16 {
        self.metadata.rest_port
    }
}

/// Returns 443 if this process is allowed to bind it, and 8443 otherwise.
fn choose_rest_port(layout: &Layout, progress: &dyn Progress) -> Result<u16, UpError> {
    match try_bind(SocketAddr::new(layout.node(1).address, 443)) {
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            progress.step("this account may not bind port 443: the REST API is on port 8443");
            Ok(8443)
        }
        _ => Ok(443),
    }
}

fn check_ports(node: &NodeLayout, rest_port: u16) -> Result<(), UpError> {
    for port in [rest_port, 53333, 5671, 25672, 5432, 15432, 8300, 8500, 22000] {
        let address = SocketAddr::new(node.address, port);
        if let Err(error) = try_bind(address) {
            if error.kind() != std::io::ErrorKind::AddrInUse {
                return Err(system_error(format!("listen on {address}"))(error));
            }
            let holder =
                find_port_holder(address).map_or_else(|| "an unknown process".to_owned(), |holder| holder.to_string());
            return Err(UpError::PortInUse { address, holder });
        }
    }
    Ok(())
}

/// Writes a node's configuration. The node uses its own address and the default ports, except for the REST port.
fn write_config(node: &NodeLayout, rest_port: u16, config: &Map<String, Value>) -> Result<(), UpError> {
    std::fs::create_dir_all(&node.dir).map_err(system_error(format!("create {}", node.dir.display())))?;
    // PostgreSQL and RabbitMQ run as their own system users, which must be able to traverse the directory.
    std::fs::set_permissions(&node.dir, std::fs::Permissions::from_mode(0o755)).map_err(system_error(format!(
        "open {} to the servers' accounts",
        node.dir.display()
    )))?;
    let mut text = format!(
        "# Written by `conclave local up`. The keys are explained in docs/reference/configuration.md.\n\
         node:\n  name: {name}\n  address: {address}\n\
         data_dir: {data_dir}\n\
         ports:\n  rest: {rest_port}\n",
        name = node.name,
        address = node.address,
        data_dir = node.data_dir().display(),
    );
    if !node.address.is_loopback() {
        // The process that starts the nodes is on a different host, so the proxy must listen on the node's address.
        text += &format!("database:\n  proxy_address: {}\n", node.address);
    }
    if let Some(python) = operations_python() {
        text += &format!("operations:\n  python: {}\n", python.display());
    }
    std::fs::write(node.config_file(), text)
        .map_err(system_error(format!("write {}", node.config_file().display())))?;
    configure(node, config)
}

/// Merges keys into a node's configuration file. They take effect when the node next starts.
fn configure(node: &NodeLayout, config: &Map<String, Value>) -> Result<(), UpError> {
    if config.is_empty() {
        return Ok(());
    }
    let file = node.config_file();
    let text = std::fs::read_to_string(&file).map_err(system_error(format!("read {}", file.display())))?;
    let invalid = |error: conclave_yaml::YamlError| {
        system_error(format!("read {}", file.display()))(std::io::Error::other(error))
    };
    let mut merged = conclave_yaml::to_json(&text).map_err(invalid)?;
    merge(&mut merged, &Value::Object(config.clone()));
    let keys = merged.as_object().into_iter().flatten();
    let lines: String = keys.map(|(key, value)| format!("{key}: {value}\n")).collect();
    std::fs::write(&file, lines).map_err(system_error(format!("write {}", file.display())))
}

/// Merges `from` into `into`. Objects are merged recursively, and all other values are replaced.
fn merge(into: &mut Value, from: &Value) {
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => {
            for (key, value) in from {
                merge(into.entry(key.clone()).or_insert(Value::Null), value);
            }
        }
        (into, from) => *into = from.clone(),
    }
}

fn write_private(file: &Path, text: &[u8]) -> Result<(), UpError> {
    use std::io::Write;
    let write_error = || system_error(format!("write {}", file.display()));
    let mut handle = std::fs::OpenOptions::new()
        .create(true)
        .write(true)
        .truncate(true)
        .mode(0o600)
        .open(file)
        .map_err(write_error())?;
    handle.write_all(text).map_err(write_error())
}

/// Builds a command that runs `program` in a node's network namespace. `nsenter` uses `exec`, so the PID stays the
/// same.
fn command_in_namespace(namespaces: &[PathBuf], number: u8, program: &Path) -> std::process::Command {
    let Some(namespace) = namespaces.get(usize::from(number) - 1) else {
        return std::process::Command::new(program);
    };
    let mut command = std::process::Command::new("nsenter");
    command.arg(format!("--net={}", namespace.display())).arg(program);
    command
}

/// Runs `conclave` with `arguments` and a configuration file, and parses its JSON output.
async fn run_json(
    program: std::process::Command,
    arguments: &[&str],
    config: &Path,
) -> Result<serde_json::Value, UpError> {
    let command = || arguments.join(" ");
    let output = Command::from(program)
        .args(arguments)
        .arg(config)
        .stdin(Stdio::null())
        .output()
        .await
        .map_err(system_error(format!("run conclave {}", command())))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        return Err(UpError::Program {
            command: command(),
            output: stderr,
        });
    }
    serde_json::from_slice(&output.stdout).map_err(|error| UpError::Program {
        command: command(),
        output: format!("invalid output: {error}"),
    })
}
