//! Measures what the size of an unchanged working directory adds to a script's execution on three nodes, and what
//! idle deployments with the same files cost.
//!
//! Prints a table on standard error and one JSON object on standard output.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Parser;
use conclave_chaos_tests::benchmark::{self, ClusterArguments};
use conclave_chaos_tests::statistics::Sample;
use conclave_chaos_tests::{Scripted, call, database_only, wait_for};
use conclave_localcluster::{ClusterSpec, LocalCluster};
use serde_json::{Value, json};

/// The numbers of files in the working directories.
const SIZES: [usize; 3] = [0, 5_000, 50_000];
const TIMEOUT: Duration = Duration::from_secs(600);
const MIB: f64 = (1 << 20) as f64;

#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// The number of executions for each size.
    #[arg(long, default_value_t = 60)]
    rounds: usize,
    /// The numbers of idle deployments at which the cluster is measured. Costs are relative to the first number.
    #[arg(long, value_delimiter = ',', default_value = "30,100,1000")]
    deployments: Vec<usize>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Arguments = benchmark::init()?;
    let mut config = database_only();
    config.insert("operations".into(), json!({"workdir_cache": 256}));
    arguments
        .cluster
        .run(config, async |spec| measure(spec, &arguments).await)
        .await
}

async fn measure(spec: &ClusterSpec, arguments: &Arguments) -> Result<Value> {
    let cluster = benchmark::start(spec, arguments.cluster.first_address).await?;
    let idle = measure_idle(&cluster, &spec.dir.with_file_name("source"), &arguments.deployments).await?;
    let client = cluster.client(1)?;
    let mut deployments = Vec::new();
    for files in SIZES {
        let deployment = Scripted::create(&client, &format!("files{files}")).await;
        let fill = format!(
            "for package in $(seq {}); do
                mkdir $package
                for module in {{1..100}}; do echo {files} $package $module > $package/$module.py; done
            done",
            files / 100
        );
        let filled = deployment.run(&client, &fill).await.duration;
        // The first run on a node copies the files, and the second has nothing left to check.
        for _ in 0..2 {
            deployment.run_on_each(&client, &[1, 2, 3], "true").await;
        }
        deployments.push((files, deployment, filled, Sample::default()));
    }
    cluster.wait_healthy(1, Duration::from_secs(600)).await?;
    for _ in 0..arguments.rounds {
        for (_, deployment, _, sample) in &mut deployments {
            sample.add(deployment.run(&client, "true").await.duration);
        }
    }
    let empty = deployments[0].3.quantile(0.5);
    eprintln!("files  create and commit (s)  unchanged (ms)  ratio to empty");
    let row = |(files, _, filled, sample): &(usize, Scripted, Duration, Sample)| {
        let filled = filled.as_secs_f64();
        let median = sample.quantile(0.5);
        eprintln!(
            "{files:5}  {filled:21.2}  {:14.1}  {:14.2}",
            median * 1000.0,
            median / empty
        );
        json!({"files": files, "create_seconds": filled, "unchanged": sample.json()})
    };
    let sizes: Vec<Value> = deployments.iter().map(row).collect();
    Ok(json!({"sizes": sizes, "idle": idle}))
}

/// Gives more and more deployments the same 5,000 files of 12 KiB, with their own modification times.
async fn measure_idle(cluster: &LocalCluster, source: &Path, counts: &[usize]) -> Result<Vec<Value>> {
    let source = source.display();
    let create = format!(
        "for package in $(seq 50); do
            mkdir -p {source}/$package; head -c 1200K /dev/urandom | split -b 12K - {source}/$package/
        done"
    );
    anyhow::ensure!(
        std::process::Command::new("sh")
            .args(["-ec", &create])
            .status()?
            .success()
    );
    let mut rows = Vec::new();
    let mut first = None;
    let mut created = 0;
    eprintln!("deployments  memory (MiB)  each  disk (MiB)  each  restart (s)  failover (s)");
    for &count in counts {
        let client = cluster.client(1)?;
        for number in created..count {
            let deployment = Scripted::create(&client, &format!("idle{number}")).await;
            deployment.run(&client, &format!("cp -r {source} .")).await;
        }
        created = count;
        // The caches shrink shortly after the last operation.
        tokio::time::sleep(Duration::from_secs(10)).await;
        let memory = mean_memory(cluster)?;
        let disk = disk_outside_cache(cluster).await?;
        let (failover, restart) = kill_and_restart_primary(cluster, count).await?;
        let (first_count, first_memory, first_disk) = *first.get_or_insert((count, memory, disk));
        let added = count.saturating_sub(first_count).max(1) as f64;
        let memory_each = (memory - first_memory) / added;
        let disk_each = (disk - first_disk) / added;
        eprintln!(
            "{count:11}  {memory:12.1}  {memory_each:4.2}  {disk:10.1}  {disk_each:4.2}  {restart:11.2}  \
             {failover:12.2}"
        );
        rows.push(json!({
            "deployments": count, "memory_mib_each": memory_each, "disk_mib_each": disk_each,
            "restart_seconds": restart, "failover_seconds": failover,
        }));
    }
    Ok(rows)
}

/// Returns the mean of the managers' resident memory without mapped files, in MiB.
fn mean_memory(cluster: &LocalCluster) -> Result<f64> {
    let mut kibibytes = 0.0;
    for node in 1..=3 {
        let manager = cluster.manager(node).context("a manager has exited")?;
        let status = std::fs::read_to_string(format!("/proc/{}/status", manager.pid))?;
        let value = status.split_whitespace().skip_while(|word| *word != "RssAnon:").nth(1);
        kibibytes += value.context("the process has no RssAnon")?.parse::<f64>()?;
    }
    Ok(kibibytes / 3.0 / 1024.0)
}

/// Returns the size of node1's data directory without the local copies and the WAL, which have limits, in MiB.
async fn disk_outside_cache(cluster: &LocalCluster) -> Result<f64> {
    let mut du = tokio::process::Command::new("du");
    du.args(["--summarize", "--block-size=1", "--exclude=pg_wal"]);
    du.args(["--exclude=operations/deployments", "--exclude=operations/scripts"]);
    let output = du.arg(cluster.node(1).data_dir).output().await?;
    let text = String::from_utf8(output.stdout)?;
    Ok(text.split('\t').next().unwrap_or_default().parse::<f64>()? / MIB)
}

/// Returns the seconds until another node accepts a write, and those until the restarted node serves requests.
async fn kill_and_restart_primary(cluster: &LocalCluster, round: usize) -> Result<(f64, f64)> {
    cluster.wait_healthy(1, TIMEOUT).await?;
    let status = cluster.client(1)?.get_status("/v1/cluster/status").await?;
    let primary: u8 = serde_json::from_value(status["database"]["primary"].clone())?;
    let survivor = cluster.client(primary % 3 + 1)?;
    let killed = Instant::now();
    cluster.kill(primary);
    let secret = json!({"value": round.to_string(), "update_if_exists": true});
    let write = || async {
        call(&survivor, "PUT", "/api/v3.1/secrets/probe", secret.clone())
            .await
            .ok()
    };
    wait_for("a write", TIMEOUT, write).await;
    let failover = killed.elapsed();
    let restarted = Instant::now();
    cluster.start(primary).await?;
    cluster.wait_serving(primary, TIMEOUT).await?;
    let restart = restarted.elapsed();
    cluster.wait_healthy(primary, TIMEOUT).await?;
    Ok((failover.as_secs_f64(), restart.as_secs_f64()))
}
