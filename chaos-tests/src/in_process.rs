//! Managers that run inside the test process, on a database cloned from the template.

use std::io::Write;
use std::sync::Once;
use std::thread::JoinHandle;
use std::time::Duration;

use conclave_config::NodeConfig;
use conclave_localcluster::{ClusterSpec, LocalCluster};
use conclave_runtime::{Shutdown, ShutdownTrigger, Tasks};
use conclave_store::{Store, StoreOptions};
use conclave_testkit::TestPostgres;
use conclave_testkit_store::TestDatabase;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};

use crate::addresses::reserve_range;
use crate::cluster::{Nodes, accessible_tempdir, database_only};
use crate::{Quiet, TestCluster, program, wait_for};

const START_TIMEOUT: Duration = Duration::from_secs(120);
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Everything that the in-process managers have logged.
static LOG: Mutex<Vec<u8>> = Mutex::new(Vec::new());

/// Writes to the test's output and to [`LOG`].
struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        eprint!("{}", String::from_utf8_lossy(bytes));
        LOG.lock().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

fn capture_log() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        let subscriber = tracing_subscriber::fmt().with_env_filter("info,openraft=error,lapin=off");
        subscriber.with_ansi(false).with_writer(|| LogWriter).init();
    });
}

pub(crate) fn log() -> String {
    String::from_utf8_lossy(&LOG.lock()).into_owned()
}

#[derive(Clone, Copy)]
enum NodeKind {
    Manager,
    Standalone,
}

fn run_standalone(config: &NodeConfig, store: &StoreOptions, stop: &Shutdown) -> anyhow::Result<()> {
    let runtime = conclave_runtime::RuntimeKind::Services.build_runtime()?;
    runtime.block_on(async {
        let tasks = Tasks::new("standalone API");
        conclave_node::serve_standalone_api(config, &program(), Store::open(store)?, &tasks).await?;
        let failed_task = stop.run_until(tasks.critical_failure()).await;
        tasks.stop(STOP_TIMEOUT).await;
        anyhow::ensure!(failed_task.is_none(), "a critical task failed: {failed_task:?}");
        Ok(())
    })
}

/// The threads of the nodes. Dropping this value stops them.
pub(crate) struct InProcessNodes {
    pub(crate) database: TestDatabase,
    threads: Vec<JoinHandle<anyhow::Result<()>>>,
    stop: ShutdownTrigger,
}

impl InProcessNodes {
    async fn start(&mut self, cluster: &LocalCluster, number: u8, kind: NodeKind) {
        let file = cluster.layout().node(number).config_file();
        let config = conclave_config::load(&file).expect("the node's configuration is invalid");
        let stop = self.stop.signal();
        // An unoptimized manager needs more stack than a thread's default. This is the size of a main thread's.
        let thread = std::thread::Builder::new().stack_size(8 << 20);
        let store = self.database.store_options();
        let thread = thread.spawn(move || match kind {
            NodeKind::Manager => conclave_node::run_embedded(config, &program(), &stop, &mut drop).map(drop),
            NodeKind::Standalone => run_standalone(&config, &store, &stop),
        });
        let thread = thread.expect("failed to start the manager's thread");
        let client = cluster.client(number).expect("failed to read the cluster's CA");
        let serving_or_exited = || async {
            let serves = async {
                client
                    .get("/api/v3.1/status")
                    .await
                    .is_ok_and(|response| response.status == 200)
            };
            (thread.is_finished() || serves.await).then_some(())
        };
        wait_for("the start of a manager", START_TIMEOUT, serving_or_exited).await;
        assert!(!thread.is_finished(), "node{number} exited: {:?}", thread.join());
        self.threads.push(thread);
    }
}

impl Drop for InProcessNodes {
    fn drop(&mut self) {
        self.stop.fire();
        for thread in self.threads.drain(..) {
            let outcome = thread.join();
            if !std::thread::panicking() {
                assert!(matches!(outcome, Ok(Ok(()))), "a manager failed: {outcome:?}");
            }
        }
    }
}

impl TestCluster {
    /// Serves the REST API and the file server on a database of their own, without a cluster. There is no Raft, status
    /// API or console, and a worker starts only if an operation runs.
    pub async fn standalone() -> Self {
        Self::standalone_with(Map::new()).await
    }

    /// Returns direct access to the database of a standalone API or of in-process managers.
    ///
    /// # Panics
    /// If the nodes are processes.
    #[must_use]
    pub fn store(&self) -> Store {
        let Nodes::InProcess(nodes) = &self.nodes else {
            panic!("only in-process nodes have a test database");
        };
        Store::open(&nodes.database.store_options()).expect("failed to open the test database")
    }

    /// Like [`Self::standalone`], with additional configuration keys.
    pub async fn standalone_with(config: Map<String, Value>) -> Self {
        Self::start_threads(NodeKind::Standalone, 1, config).await
    }

    /// Starts this many managers in the test process. They have Raft, file replication, HTTPS and real operations, but
    /// no RabbitMQ, InfluxDB or PostgreSQL replication. Their logs are part of the test's output.
    pub async fn in_process(nodes: u8) -> Self {
        Self::in_process_with(nodes, Map::new()).await
    }

    /// Like [`Self::in_process`], with additional configuration keys.
    ///
    /// # Panics
    /// When a manager does not start.
    pub async fn in_process_with(count: u8, config: Map<String, Value>) -> Self {
        Self::start_threads(NodeKind::Manager, count, config).await
    }

    async fn start_threads(kind: NodeKind, count: u8, mut config: Map<String, Value>) -> Self {
        conclave_net::install_crypto_provider();
        capture_log();
        let dir = accessible_tempdir();
        let database = TestDatabase::create().await;
        let password_file = dir.path().join("database-password");
        std::fs::write(&password_file, TestPostgres::PASSWORD).expect("failed to write the database password");
        let external = json!({
            "host": "127.0.0.1", "port": database.port, "name": database.name,
            "user": TestPostgres::USER, "password_file": password_file,
        });
        config.insert("external_database".into(), external);
        config.extend(database_only());
        let spec = ClusterSpec {
            nodes: count,
            dir: dir.path().join("cluster"),
            program: program(),
            config,
        };
        let cluster = LocalCluster::init(&spec, reserve_range(), &[], &Quiet).await;
        let cluster = cluster.expect("failed to create the cluster");
        let mut nodes = InProcessNodes {
            database,
            threads: Vec::new(),
            stop: ShutdownTrigger::new(),
        };
        nodes.start(&cluster, 1, kind).await;
        for number in 2..=count {
            let joined = cluster.join(number, &spec.config, &Quiet).await;
            joined.expect("failed to add a node");
            nodes.start(&cluster, number, kind).await;
        }
        Self::new(cluster, Nodes::InProcess(Box::new(nodes)), dir)
    }
}
