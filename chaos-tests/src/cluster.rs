//! The cluster that a test runs against, and its cleanup.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use conclave_localcluster::{FIRST_ADDRESS, Layout, LocalCluster, RestClient, Signal, Spec, UpError};
use conclave_runtime::process::kill_all;
use serde_json::{Map, Value, json};

use crate::cfy::Launchers;
use crate::hosts::{self, FIRST_HOST, Hosts};
use crate::in_process::InProcessNodes;
use crate::{AddressLock, ConsulClient, DatabaseClient, Quiet, clocks, program, within};

/// How much of each log a failed test shows.
const LOG_LINES_SHOWN: usize = 60;
/// How long the ports of the test before may stay taken: by a killed process that waits for the disk, or by a closed connection.
const PORTS_LIMIT: Duration = Duration::from_secs(70);

/// Returns the configuration for nodes without RabbitMQ and InfluxDB.
#[must_use]
pub fn database_only() -> Map<String, Value> {
    Map::from_iter([("testing".into(), json!({"database_only": true}))])
}

/// A running cluster and a directory for the test's files. Both are cleaned up when this value is dropped.
///
/// Use the cheapest constructor that fits: [`Self::in_process`] for API behaviour, [`Self::shared`] for real nodes that the test
/// does not harm, and the others to inject faults.
pub struct TestCluster {
    /// The nodes.
    pub cluster: LocalCluster,
    /// The tenant that [`Self::client`] and [`crate::Cfy`] use.
    pub(crate) tenant: String,
    pub(crate) launchers: Arc<Launchers>,
    // Dropped before the directory, which holds the nodes' files.
    nodes: Nodes,
    dir: tempfile::TempDir,
}

/// How the nodes run, which decides how they are stopped.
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

impl TestCluster {
    pub(crate) fn new(cluster: LocalCluster, nodes: Nodes, dir: tempfile::TempDir) -> Self {
        Self {
            cluster,
            tenant: "default_tenant".into(),
            launchers: Arc::default(),
            nodes,
            dir,
        }
    }

    /// Starts three nodes and waits until all of them are healthy.
    ///
    /// # Panics
    /// When they do not come up.
    pub async fn three() -> Self {
        Self::three_with(Map::new()).await
    }

    /// The same, with these keys in their configuration.
    ///
    /// # Panics
    /// When they do not come up.
    pub async fn three_with(config: Map<String, Value>) -> Self {
        Self::start(&program(), 3, FIRST_ADDRESS, &[], None, config).await
    }

    /// Three nodes of another program than this build's.
    ///
    /// # Panics
    /// When they do not come up.
    pub async fn three_of(program: &Path) -> Self {
        Self::start(program, 3, FIRST_ADDRESS, &[], None, Map::new()).await
    }

    /// A node by itself.
    ///
    /// # Panics
    /// When it does not come up.
    pub async fn one() -> Self {
        Self::start(&program(), 1, FIRST_ADDRESS, &[], None, Map::new()).await
    }

    /// Starts this many nodes without RabbitMQ and InfluxDB, for faults that involve neither. This saves about five seconds of
    /// CPU time for each start of a node.
    ///
    /// # Panics
    /// When they do not come up.
    pub async fn minimal(nodes: u8) -> Self {
        Self::start(&program(), nodes, FIRST_ADDRESS, &[], None, database_only()).await
    }

    /// Starts a node on each of the machines, with a disk of `disk` MiB and additional configuration keys.
    ///
    /// # Panics
    /// When they do not come up.
    pub async fn on(hosts: &Hosts, disk: u32, config: Map<String, Value>) -> Self {
        let namespaces = hosts.namespaces();
        Self::start(&program(), hosts.count(), FIRST_HOST, &namespaces, Some(disk), config).await
    }

    /// So many nodes on the first of the machines.
    ///
    /// # Panics
    /// When they do not come up.
    pub async fn among(hosts: &Hosts, nodes: u8) -> Self {
        Self::start(
            &program(),
            nodes,
            FIRST_HOST,
            &hosts.namespaces()[..nodes.into()],
            None,
            Map::new(),
        )
        .await
    }

    /// A second cluster, of one node, on one of the machines.
    ///
    /// # Panics
    /// When it does not come up.
    pub async fn another(&self, hosts: &Hosts, number: u8) -> Self {
        let dir = open_folder();
        let spec = Spec {
            nodes: 1,
            dir: dir.path().join("cluster"),
            program: program(),
            config: Map::new(),
        };
        let started = LocalCluster::up_in(&spec, hosts::address(number), &[hosts.namespace(number)], &Quiet).await;
        let Nodes::Own { addresses, .. } = &self.nodes else {
            panic!("only a test with its own cluster can start a second one");
        };
        Self::healthy(started, dir, Vec::new(), addresses.clone()).await
    }

    async fn start(
        program: &Path,
        nodes: u8,
        first_address: Ipv4Addr,
        namespaces: &[PathBuf],
        disk: Option<u32>,
        config: Map<String, Value>,
    ) -> Self {
        let addresses = AddressLock::wait().await;
        conclave_net::install_crypto_provider();
        let dir = open_folder();
        // Nodes on machines of their own have clocks of their own.
        let own_clocks = (!namespaces.is_empty()).then(|| clocks::starter(program, dir.path()));
        let spec = Spec {
            nodes,
            dir: dir.path().join("cluster"),
            program: own_clocks.flatten().unwrap_or_else(|| program.to_owned()),
            config,
        };
        let layout = Layout::at(&spec.dir, first_address);
        let data_dirs = (1..=spec.nodes).map(|number| layout.node(number).data_dir());
        let disks: Vec<PathBuf> = data_dirs.filter(|_| disk.is_some()).collect();
        for number in (1..=spec.nodes).filter(|_| !namespaces.is_empty()) {
            let node = layout.node(number).dir;
            std::fs::create_dir_all(&node).expect("the node's folder");
            clocks::set(&node, 0).expect("the node's clock");
        }
        for folder in &disks {
            hosts::mount_small_disk(folder, disk.unwrap_or_default());
        }
        let up = || LocalCluster::up_in(&spec, first_address, namespaces, &Quiet);
        let once_free = || async { Some(up().await).filter(|up| !matches!(up, Err(UpError::PortInUse { .. }))) };
        let started = match within(PORTS_LIMIT, once_free).await {
            Some(started) => started,
            None => up().await,
        };
        Self::healthy(started, dir, disks, addresses).await
    }

    /// Guards what was started below `dir`, and waits until it is healthy.
    pub(crate) async fn healthy(
        started: Result<LocalCluster, UpError>,
        dir: tempfile::TempDir,
        disks: Vec<PathBuf>,
        addresses: AddressLock,
    ) -> Self {
        let cluster = match started {
            Ok(cluster) => cluster,
            Err(error) => {
                if let Ok(half) = LocalCluster::load(&dir.path().join("cluster")) {
                    half.down(false, &Quiet).await.expect("what was started can be stopped");
                }
                panic!("the cluster does not start: {error}");
            }
        };
        let test = Self::new(cluster, Nodes::Own { disks, addresses }, dir);
        test.cluster
            .wait_ready(&Quiet)
            .await
            .unwrap_or_else(|error| test.fail(&error));
        test
    }

    /// A folder for the test's own files.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Ends the test with what the nodes said last. All that they said is copied to the folder that `CONCLAVE_TEST_LOGS` names.
    ///
    /// # Panics
    /// Always.
    pub fn fail(&self, why: &dyn std::fmt::Display) -> ! {
        // Also before the logs: long output is often cut.
        eprintln!("failed: {why}");
        for number in (1..).take(self.cluster.nodes().len()) {
            let node = self.cluster.layout().node(number);
            for file in [node.log_file(), node.data_dir().join("postgres/postgres.log")] {
                let log = std::fs::read_to_string(&file).unwrap_or_default();
                if let (Some(folder), Some(name)) = (std::env::var_os("CONCLAVE_TEST_LOGS"), file.file_name()) {
                    let copy = Path::new(&folder).join(format!("node{number}-{}", name.display()));
                    std::fs::write(&copy, &log).unwrap_or_else(|error| eprintln!("{}: {error}", copy.display()));
                }
                let lines: Vec<&str> = log.lines().collect();
                let last = &lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..];
                eprintln!("--- node{number}: {}\n{}", file.display(), last.join("\n"));
            }
        }
        panic!("{why}");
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

    /// A node's client.
    ///
    /// # Panics
    /// When the cluster's CA cannot be read.
    #[must_use]
    pub fn client(&self, number: u8) -> RestClient {
        let client = self.cluster.client(number).expect("failed to read the cluster's CA");
        client.in_tenant(&self.tenant)
    }

    /// `conclave ARGUMENTS --json` on a node: what it printed, or what it complained of.
    ///
    /// # Errors
    /// What it wrote to standard error, when it failed.
    ///
    /// # Panics
    /// When the program cannot be started, or prints no JSON.
    pub fn conclave(&self, number: u8, arguments: &[&str]) -> Result<Value, String> {
        let output = self
            .cluster
            .command(number)
            .args(arguments)
            .arg("--json")
            .arg("--config")
            .arg(self.cluster.layout().node(number).config_file())
            .output()
            .expect("the program starts");
        if output.status.success() {
            return Ok(serde_json::from_slice(&output.stdout).expect("JSON is printed"));
        }
        Err(String::from_utf8_lossy(&output.stderr).into_owned())
    }

    /// Adds to the configuration of a node, which takes it at its next start.
    ///
    /// # Panics
    /// When the file cannot be written.
    pub fn configure(&self, number: u8, more: &str) {
        use std::io::Write;
        let file = self.cluster.layout().node(number).config_file();
        let mut file = std::fs::OpenOptions::new()
            .append(true)
            .open(file)
            .expect("the configuration is there");
        file.write_all(more.as_bytes())
            .expect("the configuration can be written");
    }

    /// Stops the manager of a node, and with it all that it supervises.
    ///
    /// # Panics
    /// When it does not run.
    pub async fn stop(&self, number: u8) {
        let manager = self.cluster.manager(number).expect("the manager runs");
        let ended = manager.end(Signal::SIGTERM, Duration::from_secs(40)).await;
        ended.expect("a killed manager ends");
    }

    /// A client of the database, through a node's proxy.
    ///
    /// # Panics
    /// When the node has no identity.
    #[must_use]
    pub fn database(&self, number: u8) -> DatabaseClient {
        if let Nodes::InProcess(nodes) = &self.nodes {
            return DatabaseClient::direct(&nodes.database);
        }
        let facts = self.cluster.node(number);
        DatabaseClient::of(&facts.data_dir, &facts.address)
    }

    /// The token that opens the Consul API.
    ///
    /// # Panics
    /// When it cannot be had.
    #[must_use]
    pub fn consul_token(&self) -> String {
        let shown = self
            .conclave(1, &["consul", "token"])
            .unwrap_or_else(|error| self.fail(&error));
        shown["token"].as_str().expect("a token").to_owned()
    }

    /// A client of a node's Consul API.
    ///
    /// # Panics
    /// When the cluster's CA cannot be read.
    #[must_use]
    pub fn consul(&self, number: u8) -> ConsulClient {
        let address = self.cluster.node(number).status;
        ConsulClient::new(&address, &self.cluster.ca_file(), &self.consul_token())
    }

    /// The number of the node that a status field names, as node `asked` sees it: `leader`, or the database's primary.
    pub async fn leader(&self, asked: u8) -> Option<u8> {
        let status = self.client(asked).get_status("/v1/cluster/status").await.ok()?;
        status["leader"]["name"].as_str()?.strip_prefix("node")?.parse().ok()
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        let Nodes::Own { disks, .. } = &self.nodes else { return };
        let cluster = self.cluster.clone();
        // A broker takes seconds to put in order what is about to be wiped.
        for number in (1..).take(cluster.nodes().len()) {
            for process in [cluster.manager(number), cluster.broker(number)].into_iter().flatten() {
                process.signal(Signal::SIGKILL);
            }
            cluster
                .postmaster(number)
                .iter()
                .for_each(|server| server.signal(Signal::SIGQUIT));
        }
        // The test's runtime may be going down: the clean-up has one of its own.
        let cleanup = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.map(|runtime| runtime.block_on(end_all(&cluster)))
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

/// Also a server that its manager had just started when it was killed, which no file names yet.
async fn end_all(cluster: &LocalCluster) -> Result<(), UpError> {
    cluster.down(false, &Quiet).await?;
    let folder = cluster.layout().dir();
    Ok(kill_all(|process| process.working_dir().is_some_and(|dir| dir.starts_with(folder))).await?)
}

/// A new folder that the servers' accounts may pass through.
pub(crate) fn open_folder() -> tempfile::TempDir {
    use std::os::unix::fs::PermissionsExt;
    let made = tempfile::Builder::new().prefix("conclave").tempdir();
    let dir = made.expect("a temporary folder");
    let open = std::fs::Permissions::from_mode(0o1777);
    std::fs::set_permissions(dir.path(), open).expect("the servers pass through, and operations write into it");
    dir
}
