//! Measures the overhead of the database proxy. Runs pgbench alternately over the primary's Unix socket, through the
//! proxy on the primary's node, and through the proxy on another node.
//!
//! Prints a table to standard error and one JSON object to standard output.

use anyhow::{Context, Result, ensure};
use clap::Parser;
use conclave_chaos_tests::benchmark::{self, ClusterArguments};
use conclave_chaos_tests::ledger::DatabaseAccess;
use conclave_chaos_tests::statistics::Sample;
use conclave_localcluster::ClusterSpec;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio_postgres::config::Host;

const NODES: u8 = 3;
/// Number of rows in `pgbench_accounts`, in units of 100,000. At this scale, the data fits in the server's buffers.
const SCALE: &str = "--scale=4";

#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// How often each is measured.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// For how many seconds each time.
    #[arg(long, default_value_t = 4)]
    seconds: u32,
}

/// A pgbench workload.
struct Workload {
    name: &'static str,
    options: &'static [&'static str],
}

const WORKLOADS: [Workload; 4] = [
    Workload {
        name: "1 client, reads",
        options: &["--client=1", "--select-only"],
    },
    Workload {
        name: "1 client, reads, a connection for each",
        options: &["--client=1", "--select-only", "--connect"],
    },
    Workload {
        name: "16 clients, reads",
        options: &["--client=16", "--select-only"],
    },
    Workload {
        name: "16 clients, writes",
        options: &["--client=16", "--skip-some-updates"],
    },
];

/// A route over which clients reach the primary.
struct Route {
    name: &'static str,
    config: tokio_postgres::Config,
}

/// The measurements for one route and one workload.
#[derive(Default)]
struct Measurements {
    latency_ms: Sample,
    rate: Sample,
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
    let cluster = benchmark::start(spec, arguments.cluster.first_address).await?;
    let status = cluster.client(1)?.get_status("/v1/cluster/status").await?;
    let primary = status["database"]["primary"].as_u64();
    let primary = u8::try_from(primary.context("the status names no primary")?)?;
    let access = DatabaseAccess::new(&cluster).await;
    let routes = [
        Route {
            name: "its server's socket",
            config: access.direct_config(primary),
        },
        Route {
            name: "its node's proxy",
            config: access.proxy_config(primary),
        },
        Route {
            name: "another node's proxy",
            config: access.proxy_config(primary % NODES + 1),
        },
    ];
    pgbench(&routes[0], &["--initialize", SCALE, "--quiet"]).await?;
    eprintln!("| pgbench | way to the primary | latency (ms) | transactions/s | of the socket's |");
    eprintln!("| --- | --- | --- | --- | --- |");
    let mut results = Vec::new();
    for workload in &WORKLOADS {
        let mut measurements = routes.each_ref().map(|_| Measurements::default());
        for _ in 0..arguments.rounds.max(1) {
            for (route, measurements) in routes.iter().zip(&mut measurements) {
                let (latency, rate) = run_workload(route, workload, arguments.seconds).await?;
                measurements.latency_ms.0.push(latency);
                measurements.rate.0.push(rate);
            }
        }
        let direct = measurements[0].rate.quantile(0.5);
        for (route, measurements) in routes.iter().zip(&measurements) {
            let latency = measurements.latency_ms.quantile(0.5);
            let rate = measurements.rate.quantile(0.5);
            let percent_of_direct = 100.0 * rate / direct;
            eprintln!(
                "| {} | {} | {latency:.3} | {rate:.0} | {percent_of_direct:.0} % |",
                workload.name, route.name
            );
            results.push(json!({
                "work": workload.name,
                "way": route.name,
                "latency_ms": measurements.latency_ms.json(),
                "per_second": measurements.rate.json(),
            }));
        }
    }
    Ok(json!({ "seconds": arguments.seconds, "results": results }))
}

/// Runs a workload and returns the latency in milliseconds and the transactions per second.
async fn run_workload(route: &Route, workload: &Workload, seconds: u32) -> Result<(f64, f64)> {
    let time = format!("--time={seconds}");
    let report = pgbench(route, &[workload.options, &["--no-vacuum", &time]].concat()).await?;
    let parse_metric = |name: &str| -> Result<f64> {
        let line = report.lines().find_map(|line| line.strip_prefix(name));
        let word = line.and_then(|line| line.split_whitespace().next());
        let word = word.with_context(|| format!("the output of pgbench has no '{name}': {report}"))?;
        word.parse()
            .with_context(|| format!("failed to parse '{name}' in the output of pgbench: {word}"))
    };
    Ok((parse_metric("latency average =")?, parse_metric("tps =")?))
}

async fn pgbench(route: &Route, arguments: &[&str]) -> Result<String> {
    let config = &route.config;
    let host = match config.get_hosts().first().context("the route has no host")? {
        Host::Tcp(name) => name.clone(),
        Host::Unix(path) => path.display().to_string(),
    };
    let password = String::from_utf8_lossy(config.get_password().unwrap_or_default()).into_owned();
    let output = Command::new("pgbench")
        .args(arguments)
        .env("PGHOST", host)
        .env("PGPORT", config.get_ports().first().unwrap_or(&5432).to_string())
        .env("PGSSLMODE", "disable")
        .env("PGUSER", config.get_user().unwrap_or_default())
        .env("PGPASSWORD", password)
        .env("PGDATABASE", config.get_dbname().unwrap_or_default())
        .output()
        .await
        .context("run pgbench")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "pgbench {}: {stderr}", arguments.join(" "));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
