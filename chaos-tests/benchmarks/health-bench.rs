//! Measures a node's throughput at ten times its sustainable request rate, and the status API's response time while one
//! node is frozen and many dashboards poll.
//!
//! Prints one JSON object on standard output.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use clap::Parser;
use conclave_chaos_tests::benchmark::{self, ClusterArguments};
use conclave_chaos_tests::statistics::Sample;
use conclave_chaos_tests::suspended_processes::FrozenProcesses;
use conclave_chaos_tests::{Api, database_only};
use conclave_localcluster::{ClusterSpec, LocalCluster, RestClient};
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use serde_json::{Value, json};

const OVERLOAD_FACTOR: f64 = 10.0;
/// The numbers of clients at which the peak is searched.
const CONCURRENCIES: [usize; 3] = [2, 8, 32];
/// The limit on the load generator's open requests. A request that would exceed it is counted as not sent.
const MAX_IN_FLIGHT: usize = 1200;
const DASHBOARDS: u32 = 100;
const DASHBOARD_INTERVAL: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(60);
const STATUS: &str = "/v1/cluster/status";

#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// The duration of each measurement.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Arguments = benchmark::init()?;
    arguments
        .cluster
        .run(database_only(), async |spec| measure(spec, &arguments).await)
        .await
}

async fn measure(spec: &ClusterSpec, arguments: &Arguments) -> Result<Value> {
    let cluster = benchmark::start(spec, arguments.cluster.first_address).await?;
    let duration = Duration::from_secs(arguments.seconds);
    let polling = measure_polling(&cluster, duration).await?;
    cluster.wait_healthy(1, TIMEOUT).await?;
    let overload = measure_overload(&cluster.client(1)?, duration).await?;
    Ok(json!({"polling": polling, "overload": overload}))
}

#[derive(PartialEq)]
enum Outcome {
    Created,
    /// The node has responded with 503.
    Shed,
    /// Any other response, or the reason why there was none.
    Failed(String),
}

async fn create_deployment(client: &RestClient) -> Outcome {
    let path = format!("/api/v3.1/deployments/d{:x}", rand::random::<u64>());
    let response = client
        .call_raw("PUT", &path, Bytes::from(r#"{"blueprint_id": "app"}"#), TIMEOUT)
        .await;
    match response.map(|response| (response.status, response.body)) {
        Ok((201, _)) => Outcome::Created,
        Ok((503, _)) => Outcome::Shed,
        Ok((status, body)) => Outcome::Failed(format!("{status}: {}", String::from_utf8_lossy(&body))),
        Err(error) => Outcome::Failed(error.to_string()),
    }
}

/// Returns the successful requests per second of clients that each wait for their response.
async fn closed_loop(client: &RestClient, clients: usize, duration: Duration) -> f64 {
    let started = Instant::now();
    let run = || async {
        let mut served = 0_u32;
        while started.elapsed() < duration {
            served += u32::from(create_deployment(client).await == Outcome::Created);
        }
        served
    };
    let served: u32 = join_all((0..clients).map(|_| run())).await.into_iter().sum();
    f64::from(served) / started.elapsed().as_secs_f64()
}

async fn measure_overload(client: &RestClient, duration: Duration) -> Result<Value> {
    let nodes: String = (0..10)
        .map(|number| format!("  n{number}: {{type: cloudify.nodes.Root}}\n"))
        .collect();
    Api(client.clone())
        .upload("app", &format!("node_templates:\n{nodes}"), &[])
        .await;
    let mut peak = 0.0_f64;
    for clients in CONCURRENCIES {
        peak = peak.max(closed_loop(client, clients, duration / 2).await);
    }
    let roles = |status: Value| (status["term"].clone(), status["database"]["epoch"].clone());
    let roles_before = roles(client.get_status(STATUS).await?);

    let started = Instant::now();
    let mut in_flight = FuturesUnordered::new();
    let mut outcomes = Vec::new();
    let mut due = 0_u32;
    let mut not_sent = 0_u32;
    let mut ticks = tokio::time::interval(Duration::from_millis(5));
    while started.elapsed() < duration {
        tokio::select! {
            Some(outcome) = in_flight.next() => outcomes.push(outcome),
            _ = ticks.tick() => {}
        }
        while f64::from(due) < started.elapsed().as_secs_f64() * peak * OVERLOAD_FACTOR {
            due += 1;
            match in_flight.len() < MAX_IN_FLIGHT {
                true => in_flight.push(create_deployment(client)),
                false => not_sent += 1,
            }
        }
    }
    let count = |wanted: Outcome| outcomes.iter().filter(|outcome| **outcome == wanted).count();
    let rate = |count: usize| count as f64 / duration.as_secs_f64();
    let mut failures: BTreeMap<&str, usize> = BTreeMap::new();
    for outcome in &outcomes {
        if let Outcome::Failed(reason) = outcome {
            *failures.entry(reason).or_default() += 1;
        }
    }
    let status = client.get_status(STATUS).await?;
    let causes: Vec<Value> = status["causes"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|cause| cause["code"].clone())
        .collect();
    let served = rate(count(Outcome::Created));
    Ok(json!({
        "peak_per_second": peak,
        "sent_per_second": f64::from(due - not_sent) / duration.as_secs_f64(),
        "served_per_second": served,
        "shed_per_second": rate(count(Outcome::Shed)),
        "failed_per_second": rate(failures.values().sum()),
        "failures": failures,
        "share_of_peak": served / peak,
        "has_failed_over": roles(status) != roles_before,
        "causes": causes,
    }))
}

/// Polls the status at an interval, and returns the response times.
async fn poll(client: RestClient, delay: Duration, interval: Duration, duration: Duration) -> Result<Vec<f64>> {
    tokio::time::sleep(delay).await;
    // The first request opens the connection.
    client.get_status(STATUS).await?;
    let started = Instant::now();
    let mut times = Sample::default();
    while started.elapsed() < duration {
        tokio::time::sleep(interval).await;
        let sent_at = Instant::now();
        client.get_status(STATUS).await?;
        times.add(sent_at.elapsed());
    }
    Ok(times.0)
}

async fn measure_polling(cluster: &LocalCluster, duration: Duration) -> Result<Value> {
    let idle = Sample(poll(cluster.client(1)?, Duration::ZERO, DASHBOARD_INTERVAL / 10, duration).await?);
    let status = cluster.client(1)?.get_status(STATUS).await?;
    let is_passive = |number: &u8| status["leader"]["id"] != *number && status["database"]["primary"] != *number;
    let passive = [3, 2].into_iter().find(is_passive).context("no node is passive")?;
    let mut frozen = FrozenProcesses::default();
    frozen.freeze(cluster.manager(passive).context("the manager is not running")?);
    let mut dashboards = Vec::new();
    for number in 0..DASHBOARDS {
        dashboards.push(poll(
            cluster.client(1)?,
            DASHBOARD_INTERVAL * number / DASHBOARDS,
            DASHBOARD_INTERVAL,
            duration,
        ));
    }
    let times: Vec<Vec<f64>> = join_all(dashboards).await.into_iter().collect::<Result<_>>()?;
    let loaded = Sample(times.concat());
    let summary =
        |sample: &Sample| json!({"median_ms": sample.quantile(0.5) * 1e3, "p99_ms": sample.quantile(0.99) * 1e3});
    Ok(json!({
        "idle": summary(&idle),
        "frozen_node": summary(&loaded),
        "ratio_of_medians": loaded.quantile(0.5) / idle.quantile(0.5),
    }))
}
