//! Compares lists, new executions and failovers in two clusters, of which one has ten times the history of the other.
//!
//! The measurements alternate between the clusters, so that a change in the machine's speed affects both. Prints one
//! JSON object on standard output.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::Parser;
use conclave_chaos_tests::benchmark::{self, ClusterArguments};
use conclave_chaos_tests::statistics::Sample;
use conclave_chaos_tests::{Api, DatabaseClient, database_only};
use conclave_localcluster::{ClusterSpec, LocalCluster};
use serde_json::{Value, json};

const DEPLOYMENTS: u32 = 100;
const ROWS_PER_INSERT: u32 = 10_000;
const TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const WARM_UP_ROUNDS: u32 = 10;
const LISTS: [&str; 7] = [
    "/executions?_size=100&_sort=-created_at",
    "/executions?_size=100&_sort=created_at&_include_system_workflows=true",
    "/executions?_size=100&_sort=-created_at&deployment_id=app-1",
    "/executions?_size=100&_sort=-created_at&status=started",
    "/executions?_size=100&_sort=-created_at&status=failed",
    "/events?_size=100&execution_id=LAST",
    "/deployments?_size=100",
];

#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// The past executions of the larger cluster.
    #[arg(long, default_value_t = 1_000_000)]
    executions: u32,
    /// The number of new executions. Each list is requested once after each of them.
    #[arg(long, default_value_t = 100)]
    rounds: u32,
    #[arg(long, default_value_t = 5)]
    failovers: u32,
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Arguments = benchmark::init()?;
    // /tmp may be in memory.
    let root = benchmark::directory_in("/var/tmp".as_ref())?;
    let program = arguments.cluster.program.path()?;
    let spec = |name| benchmark::three_nodes(root.path().join(name), program.clone(), database_only());
    let specs = ["small", "large"].map(spec);
    benchmark::report(&specs, compare(&specs, &arguments)).await
}

async fn compare(specs: &[ClusterSpec; 2], arguments: &Arguments) -> Result<Value> {
    let second_address = Ipv4Addr::from_bits(arguments.cluster.first_address.to_bits() + 3);
    let mut subjects = [
        Subject::create(&specs[0], arguments.cluster.first_address, arguments.executions / 10).await?,
        Subject::create(&specs[1], second_address, arguments.executions).await?,
    ];
    for round in 0..WARM_UP_ROUNDS + arguments.rounds {
        for subject in &mut subjects {
            if round == WARM_UP_ROUNDS {
                subject.times.clear();
            }
            subject.measure_requests(round).await?;
        }
    }
    let sizes = [subjects[0].sizes().await?, subjects[1].sizes().await?];
    for trial in 0..arguments.failovers {
        for subject in &mut subjects {
            subject.measure_failover(trial).await?;
        }
    }
    let [small, large] = &subjects;
    let mut times = BTreeMap::new();
    for (name, sample) in &small.times {
        let medians = [sample, &large.times[name]].map(|sample| sample.quantile(0.5) * 1e3);
        times.insert(name, json!({"medians_ms": medians, "ratio": medians[1] / medians[0]}));
    }
    Ok(json!({"sizes": sizes, "times": times}))
}

/// Returns SQL that inserts ended executions, 30 seconds apart. One in a hundred has failed. Each has a task graph with
/// one operation, and one event.
fn insert_history(first: u32, last: u32, total: u32) -> String {
    format!(
        "WITH new AS (
            INSERT INTO executions (id, error, tenant_name, deployment_row_id, blueprint_id, workflow_id, status,
                total_operations, finished_operations, created_by, created_at, started_at, ended_at)
            SELECT gen_random_uuid(), '', d.tenant_name, d.row_id, 'app',
                (ARRAY['install', 'uninstall', 'execute_operation'])[n % 3 + 1],
                CASE WHEN n % 101 = 0 THEN 'failed' ELSE 'terminated' END, 1, 1, 0, at, at, at
            FROM generate_series({first}, {last}) n JOIN deployments d ON d.id = 'app-' || n % {DEPLOYMENTS},
                LATERAL (SELECT now() - interval '1 day' - ({total} - n) * interval '30 s' AS at) times
            ORDER BY n RETURNING id, tenant_name, created_at),
        graphs AS (INSERT INTO tasks_graphs (id, execution_id, name) SELECT id, id, 'graph' FROM new),
        steps AS (INSERT INTO operations (id, tasks_graph_id, position, name, type, state)
            SELECT id, id, 0, 'step', 'RemoteWorkflowTask', 'succeeded' FROM new)
        INSERT INTO events (message_id, execution_id, tenant_name, type, reported_timestamp)
        SELECT id, id, tenant_name, 'cloudify_log', created_at FROM new"
    )
}

struct Subject {
    cluster: LocalCluster,
    times: BTreeMap<&'static str, Sample>,
}

impl Subject {
    async fn create(spec: &ClusterSpec, first_address: Ipv4Addr, executions: u32) -> Result<Self> {
        eprintln!("creating a cluster with {executions} executions");
        let cluster = benchmark::start(spec, first_address).await?;
        let api = Api(cluster.client(1)?);
        api.upload("app", "node_templates: {node: {type: cloudify.nodes.Root}}", &[])
            .await;
        for number in 0..DEPLOYMENTS {
            api.send(
                &format!("PUT /deployments/app-{number}"),
                json!({"blueprint_id": "app"}),
            )
            .await;
        }
        let times = BTreeMap::new();
        let subject = Self { cluster, times };
        for first in (1..=executions).step_by(ROWS_PER_INSERT as usize) {
            let last = executions.min(first + ROWS_PER_INSERT - 1);
            subject.query(&insert_history(first, last, executions)).await?;
        }
        // Autovacuum would have done this during such a history.
        for table in ["executions", "tasks_graphs", "operations", "events"] {
            subject.query(&format!("VACUUM ANALYZE {table}")).await?;
        }
        subject.query("CHECKPOINT").await?;
        subject.cluster.wait_healthy(1, TIMEOUT).await?;
        Ok(subject)
    }

    async fn query(&self, sql: &str) -> Result<Vec<String>> {
        let node = self.cluster.node(1);
        let database = DatabaseClient::for_node(&node.data_dir, &node.address);
        database.run(sql).await.map_err(anyhow::Error::msg)
    }

    fn record(&mut self, name: &'static str, started: Instant) {
        self.times.entry(name).or_default().add(started.elapsed());
    }

    /// Runs an execution and then requests each list, which that change has removed from the managers' caches.
    async fn measure_requests(&mut self, round: u32) -> Result<()> {
        let api = Api(self.cluster.client(1)?);
        let started = Instant::now();
        let execution = api
            .start(&format!("app-{}", round % DEPLOYMENTS), "install", json!({}))
            .await;
        self.record("start an execution", started);
        let id = execution["id"].as_str().context("the execution has no ID")?;
        while api.get(&format!("/executions/{id}")).await["status"] != "terminated" {
            ensure!(started.elapsed() < TIMEOUT, "execution {id} has not succeeded");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.record("run an execution", started);
        for list in LISTS {
            let path = format!("/api/v3.1{}", list.replace("LAST", id));
            let started = Instant::now();
            let response = api.0.call_raw("GET", &path, Bytes::new(), TIMEOUT).await?;
            self.record(list, started);
            ensure!(response.status == 200, "{path} failed with {}", response.status);
        }
        Ok(())
    }

    /// Kills the primary's node, and measures the time until another node has stored a write.
    async fn measure_failover(&mut self, trial: u32) -> Result<()> {
        let status = self.cluster.client(1)?.get_status("/v1/cluster/status").await?;
        let primary: u8 = serde_json::from_value(status["database"]["primary"].clone())?;
        let api = Api(self.cluster.client(primary % 3 + 1)?);
        let request = format!("PUT /secrets/trial-{trial}");
        let body = json!({"value": "written", "update_if_exists": true});
        api.send(&request, body.clone()).await;
        let started = Instant::now();
        self.cluster.kill(primary);
        while let Err(error) = api.try_send(&request, body.clone()).await {
            ensure!(started.elapsed() < TIMEOUT, "no failover: {error}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.record("failover", started);
        self.cluster.start(primary).await?;
        self.cluster.wait_healthy(primary, TIMEOUT).await?;
        self.record("return of the killed node", started);
        Ok(())
    }

    async fn sizes(&self) -> Result<Value> {
        let database = self.query("SELECT pg_database_size(current_database()) >> 20").await?;
        let executions = self.query("SELECT count(*) FROM executions").await?;
        let manager = self.cluster.manager(1).context("the manager is not running")?;
        let status = std::fs::read_to_string(format!("/proc/{}/status", manager.pid))?;
        let memory = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
        Ok(json!({"executions": executions[0], "database_mb": database[0], "manager_memory": memory.map(str::trim)}))
    }
}
