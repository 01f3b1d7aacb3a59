//! The cluster that a test runs against, and its cleanup.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};
use std::time::Duration;

use conclave_localcluster::{ClusterSpec, FIRST_ADDRESS, Layout, LocalCluster, RestClient, Signal, UpError};
use conclave_runtime::process::kill_all;
use serde_json::{Map, Value, json};

use crate::cfy::Launchers;
use crate::hosts::{self, FIRST_HOST, Hosts};
use crate::in_process::InProcessNodes;
use crate::{AddressLock, ConsulClient, DatabaseClient, Quiet, clocks, disks, poll_until, program};

/// Number of lines that a failed test prints from the end of each log.
const LOG_TAIL_LINES: usize = 60;
/// Timeout for the previous test's ports to become free. A killed process that is waiting for the disk, or a closed
/// connection, can still hold one.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(70);

/// Returns the configuration for nodes without RabbitMQ and InfluxDB.
#[must_use]
pub fn database_only() -> Map<String, Value> {
    Map::from_iter([("testing".into(), json!({"database_only": true}))])
}

/// A running cluster and a directory for the test's files. Both are cleaned up when this value is dropped.
///
/// Use the cheapest constructor that fits: [`Self::standalone`] for validation and permissions, [`Self::shared`] for
/// workflows within a tenant, and the others for several nodes and for faults.
pub struct TestCluster {
    pub cluster: LocalCluster,
    /// The tenant that [`Self::client`] and [`crate::Cfy`] use.
    pub(crate) tenant: String,
    pub(crate) launchers: Arc<Launchers>,
    logs_printed: Once,
    // Dropped before the directory, which holds the nodes' files.
    pub(crate) nodes: Nodes,
    dir: tempfile::TempDir,
}

/// The way in which the nodes run, which determines how they are stopped.
pub(crate) enum Nodes {
    /// Processes that only this test uses, with the small disks that were mounted for them.
    Own {
        disks: Vec<PathBuf>,
        addresses: AddressLock,
    },
    /// Threads of the test process.
    InProcess(Box<InProcessNodes>),
    /// Processes that stay running for the next test.
    Shared,
}

/// A file system of its own for each node's data directory.
#[derive(Clone, Copy)]
enum Disk {
    /// A tmpfs of this many MiB.
    Small(u32),
    /// An ext4 file system, which can be frozen.
    Real,
}

/// The network and the clocks that the nodes use.
#[derive(Clone, Copy)]
enum Placement<'a> {
    /// Loopback addresses in the test's network namespace.
    Loopback,
    /// A network namespace for each node.
    Hosts(&'a Hosts),
    /// A network namespace and one of the [`clocks`] for each node.
    HostsWithClocks(&'a Hosts),
}

impl TestCluster {
    pub(crate) fn new(cluster: LocalCluster, nodes: Nodes, dir: tempfile::TempDir) -> Self {
        Self {
            cluster,
            tenant: "default_tenant".into(),
            launchers: Arc::default(),
            logs_printed: Once::new(),
            nodes,
            dir,
        }
    }

    /// Starts three nodes and waits until all of them are healthy.
    ///
    /// # Panics
    /// If the cluster does not start.
    pub async fn three() -> Self {
        Self::three_with(Map::new()).await
    }

    /// Like [`Self::three`], with additional configuration keys.
    ///
    /// # Panics
    /// If the cluster does not start.
    pub async fn three_with(config: Map<String, Value>) -> Self {
        Self::start(&program(), 3, Placement::Loopback, None, config).await
    }

    /// Starts three nodes that run the given executable instead of this build's.
    ///
    /// # Panics
    /// If the cluster does not start.
    pub async fn three_with_program(program: &Path, config: Map<String, Value>) -> Self {
        Self::start(program, 3, Placement::Loopback, None, config).await
    }

    /// Starts a single node.
    ///
    /// # Panics
    /// If the node does not start.
    pub async fn one() -> Self {
        Self::one_with(Map::new()).await
    }

    /// Like [`Self::one`], with extra configuration.
    pub async fn one_with(config: Map<String, Value>) -> Self {
        Self::start(&program(), 1, Placement::Loopback, None, config).await
    }

    /// Like [`Self::one_with`], with the given executable instead of this build's.
    pub async fn one_with_program(program: &Path, config: Map<String, Value>) -> Self {
        Self::start(program, 1, Placement::Loopback, None, config).await
    }

    /// Starts this many nodes without RabbitMQ and InfluxDB, for faults that involve neither. This saves about five
    /// seconds of CPU time for each start of a node.
    ///
    /// # Panics
    /// If the cluster does not start.
    pub async fn minimal(nodes: u8) -> Self {
        Self::start(&program(), nodes, Placement::Loopback, None, database_only()).await
    }

    /// Starts three nodes whose data directories are [`disks`].
    ///
    /// # Panics
    /// If the cluster does not start.
    pub async fn on_real_disks(config: Map<String, Value>) -> Self {
        Self::start(&program(), 3, Placement::Loopback, Some(Disk::Real), config).await
    }

    /// Starts a node on each host, with a disk of `disk` MiB and additional configuration keys.
    ///
    /// # Panics
    /// If the cluster does not start.
    pub async fn on_hosts(hosts: &Hosts, disk: u32, config: Map<String, Value>) -> Self {
        let disk = Some(Disk::Small(disk));
        Self::start(&program(), hosts.count(), Placement::Hosts(hosts), disk, config).await
    }

    /// Like [`Self::on_hosts`], with [`clocks`] that the test can set. Reading such a clock takes much more CPU time.
    pub async fn on_hosts_with_clocks(hosts: &Hosts, disk: u32, config: Map<String, Value>) -> Self {
        let disk = Some(Disk::Small(disk));
        let placement = Placement::HostsWithClocks(hosts);
        Self::start(&program(), hosts.count(), placement, disk, config).await
    }

    /// Starts a node on each of the first `nodes` hosts.
    ///
    /// # Panics
    /// If the cluster does not start.
    pub async fn on_first_hosts(hosts: &Hosts, nodes: u8) -> Self {
        Self::start(&program(), nodes, Placement::Hosts(hosts), None, Map::new()).await
    }

    /// Like [`Self::on_first_hosts`], without RabbitMQ and InfluxDB.
    pub async fn minimal_on_first_hosts(hosts: &Hosts, nodes: u8) -> Self {
        Self::start(&program(), nodes, Placement::Hosts(hosts), None, database_only()).await
    }

    /// Starts a second, single-node cluster on the given host.
    ///
    /// # Panics
    /// If the node does not start.
    pub async fn start_second_cluster(&self, hosts: &Hosts, number: u8) -> Self {
        let dir = accessible_tempdir();
        let spec = ClusterSpec {
            nodes: 1,
            dir: dir.path().join("cluster"),
            program: program(),
            config: Map::new(),
        };
        let started =
            LocalCluster::up_in_namespaces(&spec, hosts::address(number), &[hosts.namespace(number)], &Quiet).await;
        let Nodes::Own { addresses, .. } = &self.nodes else {
            panic!("only a test with its own cluster can start a second one");
        };
        Self::adopt_and_wait(started, dir, Vec::new(), addresses.clone()).await
    }

    async fn start(
        program: &Path,
        nodes: u8,
        placement: Placement<'_>,
        disk: Option<Disk>,
        mut config: Map<String, Value>,
    ) -> Self {
        let (first_address, mut namespaces) = match placement {
            Placement::Loopback => (FIRST_ADDRESS, Vec::new()),
            Placement::Hosts(hosts) | Placement::HostsWithClocks(hosts) => (FIRST_HOST, hosts.namespaces()),
        };
        namespaces.truncate(nodes.into());
        let is_single_local_node = nodes == 1 && namespaces.is_empty();
        if !is_single_local_node && program == crate::program() {
            // RabbitMQ's management plugin is expensive to start, and only tests of a single local node use it.
            config
                .entry("ports")
                .or_insert_with(|| json!({"broker_management": null}));
        }
        let addresses = AddressLock::wait().await;
        conclave_net::install_crypto_provider();
        let dir = accessible_tempdir();
        let has_clocks = matches!(placement, Placement::HostsWithClocks(_));
        let own_clocks = has_clocks.then(|| clocks::write_wrapper(program, dir.path()));
        let spec = ClusterSpec {
            nodes,
            dir: dir.path().join("cluster"),
            program: own_clocks.unwrap_or_else(|| program.to_owned()),
            config,
        };
        let layout = Layout::at(&spec.dir, first_address);
        let data_dirs = (1..=spec.nodes).map(|number| layout.node(number).data_dir());
        let disks: Vec<PathBuf> = data_dirs.filter(|_| disk.is_some()).collect();
        for number in (1..=spec.nodes).filter(|_| has_clocks) {
            let node = layout.node(number).dir;
            std::fs::create_dir_all(&node).expect("failed to create the node's directory");
            clocks::set_offset(&node, 0).expect("failed to set the node's clock");
        }
        for cluster_dir in &disks {
            match disk {
                Some(Disk::Small(mebibytes)) => hosts::mount_small_disk(cluster_dir, mebibytes),
                _ => disks::mount_new(cluster_dir),
            }
        }
        let up = || LocalCluster::up_in_namespaces(&spec, first_address, &namespaces, &Quiet);
        let start_if_ports_free =
            || async { Some(up().await).filter(|up| !matches!(up, Err(UpError::PortInUse { .. }))) };
        let started = match poll_until(PORT_RELEASE_TIMEOUT, start_if_ports_free).await {
            Some(started) => started,
            None => up().await,
        };
        Self::adopt_and_wait(started, dir, disks, addresses).await
    }

    /// Takes ownership of the cluster that was started in `dir`, so that it is cleaned up, and waits until it is
    /// healthy.
    pub(crate) async fn adopt_and_wait(
        started: Result<LocalCluster, impl std::fmt::Display>,
        dir: tempfile::TempDir,
        disks: Vec<PathBuf>,
        addresses: AddressLock,
    ) -> Self {
        let cluster = match started {
            Ok(cluster) => cluster,
            Err(error) => {
                if let Ok(partial) = LocalCluster::load(&dir.path().join("cluster")) {
                    partial
                        .down(false, &Quiet)
                        .await
                        .expect("failed to stop the partly started cluster");
                }
                panic!("failed to start the cluster: {error}");
            }
        };
        let test = Self::new(cluster, Nodes::Own { disks, addresses }, dir);
        test.cluster
            .wait_ready(&Quiet)
            .await
            .unwrap_or_else(|error| test.fail(&error));
        test
    }

    /// Returns whether the nodes are configured to run RabbitMQ and InfluxDB.
    ///
    /// # Panics
    /// If the first node's configuration is invalid.
    #[must_use]
    pub fn has_complete_nodes(&self) -> bool {
        let config = conclave_config::load(&self.cluster.layout().node(1).config_file());
        !config
            .expect("the node's configuration is invalid")
            .testing
            .database_only
    }

    /// Returns a directory for the test's own files.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Fails the test and prints the end of each node's logs.
    ///
    /// # Panics
    /// Always.
    pub fn fail(&self, reason: &dyn std::fmt::Display) -> ! {
        // The reason is also printed before the logs, because long output is often truncated.
        eprintln!("failed: {reason}");
        self.logs_printed.call_once(|| self.print_logs());
        panic!("{reason}");
    }

    /// Prints the end of each node's logs. If `CONCLAVE_TEST_LOGS` names a directory, the complete logs are copied
    /// there.
    fn print_logs(&self) {
        for number in (1..).take(self.cluster.nodes().len()) {
            let node = self.cluster.layout().node(number);
            for file in [node.log_file(), node.data_dir().join("postgres/postgres.log")] {
                let log = std::fs::read_to_string(&file).unwrap_or_default();
                if let (Some(cluster_dir), Some(name)) = (std::env::var_os("CONCLAVE_TEST_LOGS"), file.file_name()) {
                    let copy = Path::new(&cluster_dir).join(format!("node{number}-{}", name.display()));
                    std::fs::write(&copy, &log).unwrap_or_else(|error| eprintln!("{}: {error}", copy.display()));
                }
                let lines: Vec<&str> = log.lines().collect();
                let last = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
                eprintln!("--- node{number}: {}\n{}", file.display(), last.join("\n"));
            }
        }
    }

    /// Returns a manager's log. In-process managers share one log.
    ///
    /// # Panics
    /// When the log file cannot be read.
    #[must_use]
    pub fn log(&self, number: u8) -> String {
        if let Nodes::InProcess(_) = self.nodes {
            return crate::in_process::log();
        }
        std::fs::read_to_string(self.cluster.layout().node(number).log_file()).expect("failed to read the manager log")
    }

    /// Returns a REST client for a node.
    ///
    /// # Panics
    /// If the cluster's CA cannot be read.
    #[must_use]
    pub fn client(&self, number: u8) -> RestClient {
        let client = self.cluster.client(number).expect("failed to read the cluster's CA");
        client.in_tenant(&self.tenant)
    }

    /// Runs `conclave ARGUMENTS --json` on a node and returns the parsed output.
    ///
    /// # Errors
    /// The command's standard error if it fails.
    ///
    /// # Panics
    /// If the command cannot be started or does not print JSON.
    pub fn conclave(&self, number: u8, arguments: &[&str]) -> Result<Value, String> {
        let output = self
            .cluster
            .command(number)
            .args(arguments)
            .arg("--json")
            .arg("--config")
            .arg(self.cluster.layout().node(number).config_file())
            .output()
            .expect("failed to run conclave");
        if output.status.success() {
            return Ok(serde_json::from_slice(&output.stdout).expect("the output is not JSON"));
        }
        Err(String::from_utf8_lossy(&output.stderr).into_owned())
    }

    /// Appends text to a node's configuration file. The change takes effect when the node next starts.
    ///
    /// # Panics
    /// If the file cannot be written.
    pub fn configure(&self, number: u8, extra_config: &str) {
        use std::io::Write;
        let file = self.cluster.layout().node(number).config_file();
        let mut file = std::fs::OpenOptions::new()
            .append(true)
            .open(file)
            .expect("failed to open the configuration file");
        file.write_all(extra_config.as_bytes())
            .expect("failed to write the configuration file");
    }

    /// Stops a node's manager, which also stops the processes that it supervises.
    ///
    /// # Panics
    /// If the manager is not running.
    pub async fn stop(&self, number: u8) {
        let manager = self.cluster.manager(number).expect("the manager is not running");
        let stopped = manager.terminate(Signal::SIGTERM, Duration::from_secs(40)).await;
        stopped.expect("failed to stop the manager");
    }

    /// Returns a database client that connects through a node's proxy, or directly for in-process nodes.
    ///
    /// # Panics
    /// If the node has no identity.
    #[must_use]
    pub fn database(&self, number: u8) -> DatabaseClient {
        if let Nodes::InProcess(nodes) = &self.nodes {
            return DatabaseClient::direct(&nodes.database);
        }
        let node = self.cluster.node(number);
        DatabaseClient::for_node(&node.data_dir, &node.address)
    }

    /// Returns the access token for the Consul API.
    ///
    /// # Panics
    /// If `conclave consul token` fails.
    #[must_use]
    pub fn consul_token(&self) -> String {
        let output = self
            .conclave(1, &["consul", "token"])
            .unwrap_or_else(|error| self.fail(&error));
        output["token"].as_str().expect("the output has no token").to_owned()
    }

    /// Returns a client for a node's Consul API.
    ///
    /// # Panics
    /// If the cluster's CA cannot be read.
    #[must_use]
    pub fn consul(&self, number: u8) -> ConsulClient {
        let address = self.cluster.node(number).status;
        ConsulClient::new(&address, &self.cluster.ca_file(), &self.consul_token())
    }

    /// Returns the number of the Raft leader, as reported by node `via_node`.
    pub async fn leader(&self, via_node: u8) -> Option<u8> {
        let status = self.client(via_node).get_status("/v1/cluster/status").await.ok()?;
        status["leader"]["name"].as_str()?.strip_prefix("node")?.parse().ok()
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        // The logs are about to be deleted, and a failed assertion rarely shows its cause without them.
        if std::thread::panicking() {
            self.logs_printed.call_once(|| self.print_logs());
        }
        let Nodes::Own { disks, .. } = &self.nodes else { return };
        let cluster = self.cluster.clone();
        // The processes are killed because RabbitMQ takes seconds to shut down cleanly, and its data is about to be
        // deleted.
        for number in (1..).take(cluster.nodes().len()) {
            for process in [cluster.manager(number), cluster.broker(number)]
                .into_iter()
                .flatten()
                .chain(cluster.workers(number))
            {
                process.signal(Signal::SIGKILL);
            }
            cluster
                .postmaster(number)
                .iter()
                .for_each(|server| server.signal(Signal::SIGQUIT));
        }
        // The cleanup uses a separate runtime because the test's runtime may be shutting down.
        let cleanup = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.map(|runtime| runtime.block_on(stop_all_processes(&cluster)))
        });
        match cleanup.join() {
            Ok(Ok(Ok(()))) => {}
            other => eprintln!("the cluster was not cleaned up: {other:?}"),
        }
        disks.iter().for_each(|disk| hosts::unmount(disk));
        if let Err(error) = std::fs::remove_dir_all(self.dir.path()) {
            eprintln!("{} was not removed: {error}", self.dir.path().display());
        }
    }
}

/// Stops the cluster and kills any other process that runs in its directory. This catches a server that was started
/// just before its manager was killed and is not yet recorded in a PID file.
async fn stop_all_processes(cluster: &LocalCluster) -> Result<(), UpError> {
    cluster.down(false, &Quiet).await?;
    let cluster_dir = cluster.layout().dir();
    Ok(kill_all(|process| process.working_dir().is_some_and(|dir| dir.starts_with(cluster_dir))).await?)
}

/// Creates a temporary directory that the servers' system users can access.
pub(crate) fn accessible_tempdir() -> tempfile::TempDir {
    accessible_tempdir_in(&std::env::temp_dir())
}

pub(crate) fn accessible_tempdir_in(parent: &Path) -> tempfile::TempDir {
    use std::os::unix::fs::PermissionsExt;
    let created = tempfile::Builder::new().prefix("conclave").tempdir_in(parent);
    let dir = created.expect("failed to create a temporary directory");
    let permissions = std::fs::Permissions::from_mode(0o1777);
    std::fs::set_permissions(dir.path(), permissions)
        .expect("failed to make the directory accessible to servers and operations");
    dir
}
