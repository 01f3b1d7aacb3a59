//! Closed-loop load generator: each client waits for a response before it sends the next request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_cluster_state::Command;
use conclave_cluster_state::consul::{ConsulCommand, KvOp, KvWrite};
use serde::{Deserialize, Serialize};

/// A system under test.
#[async_trait::async_trait]
pub(crate) trait Target: Send + Sync {
    /// Creates a client with its own connection.
    async fn client(&self) -> anyhow::Result<Arc<dyn Client>>;
}

#[async_trait::async_trait]
pub(crate) trait Client: Send + Sync {
    /// Stores a value durably on a majority of the nodes.
    async fn put(&self, key: String, value: String) -> anyhow::Result<()>;
}

/// Builds the command that a Consul client on port 8500 would cause by writing a KV key.
pub(crate) fn put(key: &str, value: String) -> Command {
    Command::Consul(ConsulCommand::Kv(KvOp::Set(KvWrite {
        key: key.into(),
        value: value.into_bytes().into(),
        flags: 0,
    })))
}

/// Parameters of a load run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Load {
    pub(crate) clients: usize,
    pub(crate) run: Duration,
    pub(crate) value_bytes: usize,
}

/// Result of a load run. Latencies are in milliseconds.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) per_second: f64,
    pub(crate) p50: f64,
    pub(crate) p99: f64,
    pub(crate) max: f64,
    pub(crate) failed: usize,
}

/// Result of one round for one system and client count.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct PutMeasurement {
    pub(crate) system: String,
    pub(crate) clients: usize,
    pub(crate) result: Outcome,
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            per_second,
            p50,
            p99,
            max,
            failed,
        } = self;
        write!(
            f,
            "{per_second:.0}/s, p50 {p50:.2} ms, p99 {p99:.2} ms, max {max:.1} ms, {failed} failed"
        )
    }
}

/// Returns the given quantile of a sorted list.
pub(crate) fn quantile(sorted: &[f64], fraction: f64) -> f64 {
    if sorted.is_empty() {
        return f64::NAN;
    }
    let last = sorted.len() - 1;
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        clippy::cast_precision_loss
    )]
    let index = (fraction * last as f64).ceil() as usize;
    sorted[index.min(last)]
}

pub(crate) fn outcome(mut times: Vec<f64>, failed: usize, run: Duration) -> Outcome {
    times.sort_by(f64::total_cmp);
    Outcome {
        #[allow(clippy::cast_precision_loss)]
        per_second: times.len() as f64 / run.as_secs_f64(),
        p50: quantile(&times, 0.5),
        p99: quantile(&times, 0.99),
        max: quantile(&times, 1.0),
        failed,
    }
}

impl Load {
    /// Connects the clients, warms up for a tenth of the run time, then measures.
    pub(crate) async fn run(&self, target: &dyn Target) -> anyhow::Result<Outcome> {
        let mut clients = Vec::new();
        for number in 0..self.clients {
            let client = target.client().await?;
            client.put(format!("warm-up-{number}"), "x".into()).await?;
            clients.push(client);
        }
        let measure_from = Instant::now() + self.run / 10;
        let end = measure_from + self.run;
        let value = "v".repeat(self.value_bytes);
        let running: Vec<_> = clients
            .into_iter()
            .enumerate()
            .map(|(number, client)| {
                let value = value.clone();
                tokio::spawn(async move {
                    let mut times = Vec::new();
                    let mut failed = 0;
                    let mut key_index = 0;
                    while Instant::now() < end {
                        key_index = (key_index + 1) % 16;
                        let sent_at = Instant::now();
                        let result = client.put(format!("key-{number}-{key_index}"), value.clone()).await;
                        if sent_at < measure_from {
                            continue;
                        }
                        match result {
                            Ok(()) => times.push(sent_at.elapsed().as_secs_f64() * 1000.0),
                            Err(_) => failed += 1,
                        }
                    }
                    (times, failed)
                })
            })
            .collect();
        let mut all = Vec::new();
        let mut failures = 0;
        for task in running {
            let (times, failed) = task.await?;
            all.extend(times);
            failures += failed;
        }
        Ok(outcome(all, failures, self.run))
    }
}
