//! Measures what the size of an unchanged working directory adds to a script's execution on three nodes.
//!
//! Prints a table on standard error and one JSON object on standard output.

use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::Parser;
use conclave_chaos_tests::statistics::Sample;
use conclave_chaos_tests::{Scripted, database_only};
use conclave_localcluster::{ClusterSpec, LocalCluster, Progress};
use serde_json::{Value, json};

/// The numbers of files in the working directories.
const SIZES: [usize; 3] = [0, 2_000, 20_000];

#[derive(Parser)]
struct Arguments {
    /// The `conclave` program. The default is the one beside this program.
    #[arg(long)]
    program: Option<PathBuf>,
    /// The loopback address of node1. The other nodes' addresses follow it.
    #[arg(long, default_value_t = Ipv4Addr::new(127, 0, 0, 41))]
    first_address: Ipv4Addr,
    /// The number of executions for each size.
    #[arg(long, default_value_t = 60)]
    rounds: usize,
}

struct Silent;

impl Progress for Silent {
    fn step(&self, _: &str) {}
}

#[tokio::main]
async fn main() -> Result<()> {
    conclave_net::install_crypto_provider();
    let arguments = Arguments::parse();
    let root = tempfile::Builder::new().prefix("conclave-bench").tempdir()?;
    // PostgreSQL's system user must be able to traverse the directory.
    std::fs::set_permissions(root.path(), std::fs::Permissions::from_mode(0o755))?;
    let spec = ClusterSpec {
        nodes: 3,
        dir: root.path().join("cluster"),
        program: conclave_chaos_tests::benchmark_program(arguments.program.as_deref())?,
        config: database_only(),
    };
    // The cluster is stopped even if a script fails, which panics.
    let measuring = std::panic::AssertUnwindSafe(measure(&spec, &arguments));
    let outcome = futures::FutureExt::catch_unwind(measuring).await;
    if let Ok(cluster) = LocalCluster::load(&spec.dir) {
        cluster.down(true, &Silent).await?;
    }
    println!("{}", outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
    Ok(())
}

async fn measure(spec: &ClusterSpec, arguments: &Arguments) -> Result<Value> {
    let cluster = LocalCluster::up_at(spec, arguments.first_address, &Silent).await?;
    cluster.wait_healthy(1, Duration::from_secs(180)).await?;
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
        let (filled, median) = (filled.as_secs_f64(), sample.quantile(0.5));
        eprintln!(
            "{files:5}  {filled:21.2}  {:14.1}  {:14.2}",
            median * 1000.0,
            median / empty
        );
        json!({"files": files, "create_seconds": filled, "unchanged": sample.json()})
    };
    Ok(json!({"sizes": deployments.iter().map(row).collect::<Vec<_>>()}))
}
