//! Benchmarks a three-node cluster on this machine: startup time, install time, idle memory and CPU usage, and write
//! downtime during a failover.
//!
//! Prints a table to standard error and one JSON object to standard output. Times are in seconds.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::Parser;
use conclave_chaos_tests::benchmark::{self, ClusterArguments, Silent};
use conclave_chaos_tests::statistics::Sample;
use conclave_localcluster::{ClusterSpec, LocalCluster, RestClient};
use serde_json::{Value, json};

const NODES: u8 = 3;
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for one write. A write that times out counts as failed, and the client sends another.
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(180);
/// Idle time between startup and the measurement of the managers' memory.
const IDLE_SETTLE_TIME: Duration = Duration::from_secs(15);
/// Duration over which the idle managers' CPU time is measured.
const IDLE_CPU_WINDOW: Duration = Duration::from_secs(60);
/// The unit in which Linux reports CPU times (`USER_HZ`), regardless of the kernel's internal tick rate.
const TICKS_PER_SECOND: f64 = 100.0;

/// What is measured, and how often.
#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// The folder of the example blueprint.
    #[arg(long)]
    example: PathBuf,
    /// How often a cluster is started.
    #[arg(long, default_value_t = 5)]
    starts: usize,
    /// How often the example is installed.
    #[arg(long, default_value_t = 20)]
    installs: usize,
    /// How often the leader is killed.
    #[arg(long, default_value_t = 10)]
    failovers: usize,
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Arguments = benchmark::init()?;
    arguments
        .cluster
        .run(serde_json::Map::new(), async |spec| measure(spec, &arguments).await)
        .await
}

async fn measure(spec: &ClusterSpec, arguments: &Arguments) -> Result<Value> {
    eprintln!("| | p50 | min | max | trials |\n| --- | --- | --- | --- | --- |");
    let mut writes = Sample::default();
    let mut healthy = Sample::default();
    for trial in 0..arguments.starts.max(1) {
        if trial > 0 {
            LocalCluster::load(&spec.dir)?.down(true, &Silent).await?;
        }
        let started = Instant::now();
        let cluster = LocalCluster::up_at(spec, arguments.cluster.first_address, &Silent).await?;
        first_write(&cluster.client(1)?).await?;
        writes.add(started.elapsed());
        cluster.wait_healthy(1, HEALTHY_TIMEOUT).await?;
        healthy.add(started.elapsed());
    }
    writes.print_row("start until REST reads and writes (s)");
    healthy.print_row("start until three nodes are healthy in every part (s)");
    let cluster = LocalCluster::load(&spec.dir)?;
    tokio::time::sleep(IDLE_SETTLE_TIME).await;
    let memory = (1..=NODES)
        .map(|number| resident_mib(&cluster, number))
        .collect::<Result<Vec<_>>>()?;
    eprintln!("| resident memory of an idle manager (MiB) | {memory:?} | | | |");
    let cpu = idle_cpu(&cluster).await?;
    eprintln!("| CPU of an idle manager (% of a core) | {cpu:?} | | | |");
    let installs = installs(&cluster, &arguments.example, arguments.installs).await?;
    installs.print_row("install of hello-world (s)");
    let failovers = failovers(&cluster, arguments.failovers).await?;
    failovers
        .gap
        .print_row("no write acknowledged after kill -9 of the primary's node (s)");
    failovers
        .recovery
        .print_row("started again until healthy in every part (s)");
    eprintln!(
        "| acknowledged writes, of them lost | {}, {} | | | |",
        failovers.acknowledged, failovers.lost
    );
    eprintln!(
        "| lost nodes that also led the Raft group | {} | | | |",
        failovers.raft_leader_kills
    );
    Ok(json!({
        "start_until_write_s": writes.json(),
        "start_until_healthy_s": healthy.json(),
        "idle_manager_mib": memory,
        "idle_manager_cpu_percent": cpu,
        "install_s": installs.json(),
        "write_gap_s": failovers.gap.json(),
        "back_until_healthy_s": failovers.recovery.json(),
        "lost_node_led": failovers.raft_leader_kills,
        "acknowledged": failovers.acknowledged,
        "lost": failovers.lost,
    }))
}

async fn first_write(client: &RestClient) -> Result<()> {
    let deadline = Instant::now() + HEALTHY_TIMEOUT;
    loop {
        let response = client
            .call("POST", "/api/v3.1/tenants/first", Bytes::new(), WRITE_TIMEOUT)
            .await;
        // A 409 means that an earlier attempt succeeded but its response was lost.
        if response.is_ok_and(|response| matches!(response.status, 201 | 409)) {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "the cluster does not accept writes");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

fn resident_mib(cluster: &LocalCluster, number: u8) -> Result<f64> {
    let manager = cluster.manager(number).context("the manager is not running")?;
    let status = std::fs::read_to_string(format!("/proc/{}/status", manager.pid))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib: f64 = line
        .and_then(|line| line.split_whitespace().next())
        .context("VmRSS")?
        .parse()?;
    Ok((kib / 1024.0 * 10.0).round() / 10.0)
}

/// Returns each idle manager's CPU usage, as a percentage of one core.
async fn idle_cpu(cluster: &LocalCluster) -> Result<Vec<f64>> {
    let times = || {
        (1..=NODES)
            .map(|number| cpu_time(cluster, number))
            .collect::<Result<Vec<_>>>()
    };
    let before = times()?;
    let started = Instant::now();
    tokio::time::sleep(IDLE_CPU_WINDOW).await;
    let after = times()?;
    let elapsed = started.elapsed().as_secs_f64();
    let percent = |(after, before): (f64, f64)| ((after - before) / elapsed * 10_000.0).round() / 100.0;
    Ok(after.into_iter().zip(before).map(percent).collect())
}

/// Returns the user and system CPU time since the manager started, in seconds.
fn cpu_time(cluster: &LocalCluster, number: u8) -> Result<f64> {
    let manager = cluster.manager(number).context("the manager is not running")?;
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", manager.pid))?;
    // The process name in parentheses can contain any character, so fields are counted from the last closing
    // parenthesis.
    let (_, fields) = stat.rsplit_once(')').context("the process stat has no command name")?;
    let ticks: Vec<f64> = fields
        .split_whitespace()
        .skip(11)
        .take(2)
        .map(str::parse)
        .collect::<Result<_, _>>()?;
    Ok(ticks.iter().sum::<f64>() / TICKS_PER_SECOND)
}

async fn installs(cluster: &LocalCluster, example: &Path, count: usize) -> Result<Sample> {
    let client = cluster.client(1)?;
    let archive = conclave_archive::pack_tar_gz(example, "hello")?;
    client
        .expect("PUT", "/api/v3.1/blueprints/hello", archive.into())
        .await?;
    let mut sample = Sample::default();
    for trial in 0..count {
        let deployment = format!("hello{trial}");
        let work_dir = format!("/tmp/conclave-bench-{deployment}");
        let create = json!({"blueprint_id": "hello", "inputs": {"work_dir": work_dir}});
        let path = format!("/api/v3.1/deployments/{deployment}");
        client.expect("PUT", &path, create.to_string().into()).await?;
        let start = json!({"deployment_id": deployment, "workflow_id": "install"});
        let started = Instant::now();
        let execution = client
            .expect("POST", "/api/v3.1/executions", start.to_string().into())
            .await?;
        let path = format!("/api/v3.1/executions/{}", execution["id"].as_str().unwrap_or_default());
        loop {
            let current = client.expect("GET", &path, Bytes::new()).await?;
            match current["status"].as_str() {
                Some("terminated") => break,
                Some("failed" | "cancelled") => {
                    anyhow::bail!("the install ended {}: {}", current["status"], current["error"])
                }
                _ if started.elapsed() > Duration::from_secs(60) => anyhow::bail!("the install has not ended"),
                _ => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
        sample.add(started.elapsed());
    }
    Ok(sample)
}

/// The results of the failover trials, as observed by a client.
#[derive(Default)]
struct FailoverResults {
    gap: Sample,
    recovery: Sample,
    acknowledged: usize,
    lost: usize,
    /// Number of trials in which the killed node was also the Raft leader.
    raft_leader_kills: usize,
}

async fn failovers(cluster: &LocalCluster, count: usize) -> Result<FailoverResults> {
    let mut results = FailoverResults::default();
    for trial in 0..count {
        let status = cluster.client(1)?.get_status("/v1/cluster/status").await?;
        // The trial kills the node of the PostgreSQL primary, because losing another node barely affects clients.
        let primary = &status["database"]["primary"];
        let nodes = status["nodes"].as_array().context("the status has no nodes")?;
        let node = nodes
            .iter()
            .find(|node| node["id"] == *primary)
            .context("the status has no primary")?;
        let name = node["name"].as_str().context("the primary has no name")?;
        results.raft_leader_kills += usize::from(status["leader"]["id"] == *primary);
        let leader: u8 = name.trim_start_matches("node").parse()?;
        let survivor = if leader == 1 { 2 } else { 1 };
        let client = cluster.client(survivor)?;
        let mut writer = Writer::new(client.clone(), trial);
        writer.write_until(Instant::now() + Duration::from_millis(500)).await;
        ensure!(
            !writer.acknowledged.is_empty(),
            "nothing could be written before the kill"
        );
        cluster.kill(leader);
        let killed = Instant::now();
        writer.gap = Duration::ZERO;
        writer.last = killed;
        writer.write_until(killed + Duration::from_secs(4)).await;
        ensure!(
            writer.last > killed,
            "no write was acknowledged after the kill of {name}"
        );
        results.gap.add(writer.gap);
        let (acknowledged, lost) = writer.check().await?;
        results.acknowledged += acknowledged;
        results.lost += lost;
        let started = Instant::now();
        cluster.start(leader).await?;
        cluster.wait_healthy(survivor, HEALTHY_TIMEOUT).await?;
        results.recovery.add(started.elapsed());
    }
    Ok(results)
}

/// Writes rows sequentially and records which ones were acknowledged.
struct Writer {
    client: RestClient,
    trial: usize,
    next: usize,
    acknowledged: Vec<String>,
    last: Instant,
    gap: Duration,
}

impl Writer {
    fn new(client: RestClient, trial: usize) -> Self {
        Self {
            client,
            trial,
            next: 0,
            acknowledged: Vec::new(),
            last: Instant::now(),
            gap: Duration::ZERO,
        }
    }

    /// Writes every 20 ms until `deadline`. If no write has been acknowledged by then, continues until one is, for up
    /// to 30 seconds.
    async fn write_until(&mut self, deadline: Instant) {
        let started = Instant::now();
        let give_up = deadline + Duration::from_secs(30);
        while Instant::now() < deadline || (self.last < started && Instant::now() < give_up) {
            let name = format!("w{}-{}", self.trial, self.next);
            self.next += 1;
            let path = format!("/api/v3.1/tenants/{name}");
            let response = self.client.call("POST", &path, Bytes::new(), WRITE_TIMEOUT).await;
            if response.is_ok_and(|response| response.status == 201) {
                self.gap = self.gap.max(self.last.elapsed());
                self.last = Instant::now();
                self.acknowledged.push(name);
            }
            tokio::time::sleep(WRITE_INTERVAL).await;
        }
    }

    /// Returns the number of acknowledged writes and how many of them are missing.
    async fn check(&self) -> Result<(usize, usize)> {
        let all = self
            .client
            .expect("GET", "/api/v3.1/tenants?_get_all_results=true", Bytes::new())
            .await?;
        let stored: std::collections::HashSet<&str> = all["items"]
            .as_array()
            .context("the response has no list of tenants")?
            .iter()
            .filter_map(|tenant| tenant["name"].as_str())
            .collect();
        let lost = self
            .acknowledged
            .iter()
            .filter(|name| !stored.contains(name.as_str()))
            .count();
        Ok((self.acknowledged.len(), lost))
    }
}
