//! A node with a real Raft member and a real PostgreSQL server, which runs in the test process.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_cluster_state::settings::{CLUSTER_VERSION, COPYING_FILES};
use conclave_cluster_state::{NodeId, NodePorts};
use conclave_consensus::{
    AdminClient, BootstrapOptions, Consensus, JoinOptions, Profile, StartOptions, bootstrap_cluster, identity_dir,
    join, start,
};
use conclave_net::{NodeIdentity, ServerTls, bind, serve};
use conclave_postgres::coordinator::Role;
use conclave_postgres::{Database, DatabaseOptions, SegmentSize, password, warm_session_options};
use conclave_runtime::Tasks;
use conclave_runtime::account::Account;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;
use tokio_postgres::NoTls;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Node {
    runtime: Option<tokio::runtime::Runtime>,
    pub(crate) consensus: Consensus,
    pub(crate) database: Database,
    pub(crate) dir: PathBuf,
    pub(crate) ports: Ports,
    password: String,
    setup: Setup,
}

/// The options of a node's database that tests vary.
#[derive(Clone)]
pub(crate) struct Setup {
    pub(crate) bin_dir: Option<PathBuf>,
    pub(crate) segment_size: SegmentSize,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            bin_dir: None,
            segment_size: SegmentSize::SMALL,
        }
    }
}

impl Setup {
    pub(crate) fn large_segments() -> Self {
        Self {
            segment_size: SegmentSize::LARGE,
            ..Self::default()
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Ports {
    peer: u16,
    relay: u16,
    proxy: u16,
}

fn free_port() -> u16 {
    std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .port()
}

impl Ports {
    fn free() -> Self {
        Self {
            peer: free_port(),
            relay: free_port(),
            proxy: free_port(),
        }
    }

    fn to_node_ports(self) -> NodePorts {
        NodePorts {
            peer: self.peer,
            database: self.relay,
            ..NodePorts::default()
        }
    }
}

impl Node {
    pub(crate) fn start(dir: PathBuf, ports: Ports) -> Self {
        Self::start_with(dir, ports, Setup::default())
    }

    fn start_with(dir: PathBuf, ports: Ports, setup: Setup) -> Self {
        let Setup { bin_dir, segment_size } = setup.clone();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let identity = NodeIdentity::load(&identity_dir(&dir)).unwrap();
        let data_dir = dir.clone();
        let manager_password = password(&identity);
        let (consensus, database) = runtime.block_on(async move {
            let tasks = Tasks::new("node");
            let tls = ServerTls::for_peers_and_joiners(&identity).unwrap();
            let on = |port: u16| format!("127.0.0.1:{port}").parse().unwrap();
            let listener = bind(on(ports.peer)).await.unwrap();
            let proxy = bind(on(ports.proxy)).await.unwrap();
            let relay = bind(on(ports.relay)).await.unwrap();
            let options = StartOptions {
                data_dir: data_dir.clone(),
                identity: identity.clone(),
                peer_address: format!("127.0.0.1:{}", ports.peer),
                profile: Profile::Cautious,
                report: Arc::new(|| serde_json::Value::Null),
            };
            let (consensus, routes) = start(options, &tasks).await.unwrap();
            let account = Account::for_children("postgres").unwrap();
            let options = DatabaseOptions {
                data_dir,
                bin_dir,
                account,
                identity,
                archive_timeout: None.into(),
                segment_size,
                verify_interval: None,
                disk_wait: conclave_runtime::WaitTimer::default(),
                proxy,
                relay,
                primary_wait_timeout: Duration::from_secs(15),
            };
            let (database, router) = Database::start(options, &consensus, &tasks).unwrap();
            serve(&tasks, "peers", listener, tls, routes.merge(router).into_router());
            std::mem::forget(tasks);
            (consensus, database)
        });
        Self {
            runtime: Some(runtime),
            consensus,
            database,
            dir,
            ports,
            password: manager_password,
            setup,
        }
    }

    pub(crate) fn runtime(&self) -> &tokio::runtime::Runtime {
        self.runtime.as_ref().unwrap()
    }

    /// Kills the manager and PostgreSQL without a clean shutdown.
    pub(crate) fn kill(&mut self) {
        self.kill_manager();
        self.kill_postgres();
    }

    /// Kills the manager and leaves PostgreSQL running.
    pub(crate) fn kill_manager(&mut self) {
        self.runtime.take().unwrap().shutdown_timeout(Duration::from_secs(1));
    }

    /// Starts the manager again after [`Self::kill_manager`]. It adopts PostgreSQL if that is still running.
    pub(crate) fn start_manager(&mut self) {
        let mut started = Self::start_with(self.dir.clone(), self.ports, self.setup.clone());
        std::mem::swap(self, &mut started);
        // Dropping the old value would kill PostgreSQL.
        std::mem::forget(started);
    }

    pub(crate) fn postgres_data(&self) -> PathBuf {
        self.dir.join("postgres/data")
    }

    pub(crate) fn postmaster(&self) -> Option<Pid> {
        let text = std::fs::read_to_string(self.postgres_data().join("postmaster.pid")).ok()?;
        Some(Pid::from_raw(text.lines().next()?.parse().ok()?))
    }

    pub(crate) fn is_streaming(&self) -> bool {
        let observation = self.database.status().observation;
        observation.role == Role::Standby && observation.streaming
    }

    fn kill_postgres(&self) {
        if let Some(postmaster) = self.postmaster() {
            let _already_gone = kill(postmaster, Signal::SIGKILL);
        }
    }

    fn proxy_config(&self) -> tokio_postgres::Config {
        let mut config = tokio_postgres::Config::new();
        config
            .host("127.0.0.1")
            .port(self.ports.proxy)
            .user(conclave_postgres::USER)
            .dbname("conclave");
        config.password(&self.password);
        config
    }

    /// Opens a warm session on a standby through this node's proxy.
    pub(crate) async fn warm_session(&self, standby: &Node) -> tokio_postgres::Client {
        let mut config = self.proxy_config();
        config.options(warm_session_options(standby.consensus.me()));
        connect(&config).await
    }

    /// Opens a session on the primary through this node's proxy.
    pub(crate) async fn session(&self) -> tokio_postgres::Client {
        connect(&self.proxy_config()).await
    }

    /// Runs a statement through this node's proxy on a new connection. An error means that the outcome is unknown.
    pub(crate) fn execute(&self, statement: &str) -> Result<Vec<i64>, String> {
        self.execute_within(statement, Duration::from_secs(20))
    }

    pub(crate) fn execute_within(&self, statement: &str, timeout: Duration) -> Result<Vec<i64>, String> {
        self.runtime().block_on(async {
            let config = self.proxy_config();
            let (client, connection) = config.connect(NoTls).await.map_err(|error| error.to_string())?;
            let connection = tokio::task::unconstrained(connection);
            let work = async {
                let messages = client
                    .simple_query(statement)
                    .await
                    .map_err(|error| error.to_string())?;
                Ok(messages
                    .iter()
                    .filter_map(|message| match message {
                        tokio_postgres::SimpleQueryMessage::Row(row) => row.get(0)?.parse().ok(),
                        _ => None,
                    })
                    .collect())
            };
            tokio::pin!(work);
            tokio::select! {
                result = &mut work => result,
                // The response may have arrived just before the connection closed, and is then still valid. Otherwise
                // the query fails immediately.
                _ = connection => work.await,
                () = tokio::time::sleep(timeout) => Err("no answer".into()),
            }
        })
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
        self.kill_postgres();
    }
}

async fn connect(config: &tokio_postgres::Config) -> tokio_postgres::Client {
    let (client, connection) = config.connect(NoTls).await.unwrap();
    Tasks::new("test").spawn("session", async move {
        let _closed = connection.await;
    });
    client
}

pub(crate) fn wait(description: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "{description} did not happen in time");
        std::thread::sleep(Duration::from_millis(20));
    }
}

pub(crate) fn wait_until_healthy(nodes: [&Node; 3]) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let statuses = nodes.map(|node| node.database.status());
        if statuses.iter().all(|status| status.healthy) {
            return;
        }
        assert!(Instant::now() < deadline, "the nodes are not healthy: {statuses:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn name(number: usize) -> String {
    format!("node{number}")
}

fn bootstrap_node(root: &Path, setup: Setup) -> Node {
    let dir = root.join(name(1));
    let ports = Ports::free();
    let options = BootstrapOptions {
        data_dir: dir.clone(),
        node_name: name(1),
        address: "127.0.0.1".into(),
        ports: ports.to_node_ports(),
        settings: [CLUSTER_VERSION.entry(&conclave_types::CLUSTER_VERSION)].into(),
    };
    bootstrap_cluster(&options).unwrap();
    Node::start_with(dir, ports, setup)
}

fn join_node(root: &Path, member: &Node, number: usize) -> Node {
    let dir = root.join(name(number));
    let ports = Ports::free();
    let identity = NodeIdentity::load(&identity_dir(&member.dir)).unwrap();
    let joining = async {
        let admin = AdminClient::new(identity, "127.0.0.1", member.ports.peer)?;
        let token = admin.create_join_token(Duration::from_secs(60)).await?;
        let options = JoinOptions {
            replaces: None,
            data_dir: dir.clone(),
            node_name: name(number),
            address: "127.0.0.1".into(),
            ports: ports.to_node_ports(),
            token: token.into(),
            peer: format!("127.0.0.1:{}", member.ports.peer),
        };
        // These nodes have no files to copy.
        let id = join(&options).await?.node_id;
        admin.propose(COPYING_FILES.of(id).clear()).await
    };
    member.runtime().block_on(joining).unwrap();
    Node::start_with(dir, ports, member.setup.clone())
}

fn quorum_size(node: &Node) -> usize {
    node.consensus
        .state()
        .borrow()
        .database()
        .replication_config
        .as_ref()
        .map_or(0, |config| config.quorum_members.len())
}

pub(crate) fn primary_of(node: &Node) -> Option<NodeId> {
    node.consensus
        .state()
        .borrow()
        .database()
        .replication_config
        .as_ref()
        .map(|config| config.primary)
}

/// Starts three nodes and creates the table `t`. The first node is the primary.
pub(crate) fn start_cluster() -> (TempDir, [Node; 3]) {
    start_cluster_with(Setup::default())
}

/// Starts a cluster of one node and creates the table `t`.
pub(crate) fn start_single_node(setup: Setup) -> (TempDir, Node) {
    let log = std::env::var("CONCLAVE_LOG").unwrap_or_else(|_| "warn,openraft=off".into());
    let _already_set = tracing_subscriber::fmt()
        .with_env_filter(log)
        .with_writer(std::io::stderr)
        .try_init();
    let root = tempfile::Builder::new().prefix("cpg").tempdir().unwrap();
    std::fs::set_permissions(root.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    let one = bootstrap_node(root.path(), setup);
    wait("the manager's role", || {
        one.runtime().block_on(one.database.set_up_manager_role()).is_ok()
    });
    wait("the first write", || {
        one.execute("CREATE TABLE IF NOT EXISTS t (n bigint PRIMARY KEY)")
            .is_ok()
    });
    (root, one)
}

pub(crate) fn start_cluster_with(setup: Setup) -> (TempDir, [Node; 3]) {
    let (root, one) = start_single_node(setup);
    let two = join_node(root.path(), &one, 2);
    let three = join_node(root.path(), &one, 3);
    wait("three quorum members", || {
        quorum_size(&one) == 3 && quorum_size(&two) == 3
    });
    (root, [one, two, three])
}
