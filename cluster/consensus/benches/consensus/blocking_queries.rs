//! Measures the wake-up latency of blocking queries in the HTTP API. All queries wait on one follower, and one write
//! wakes them.

use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use conclave_consul_api::token;
use conclave_net::{BufferedResponse, HttpsClient};
use http_body_util::Full;
use serde_json::{Value, json};

use crate::cluster::{ADDRESS, Cluster};
use crate::failover::summary;

const KEY: &str = "/v1/kv/watched";
/// Number of connections opened per batch. A larger batch would fill the listener's backlog.
const CONNECT_BATCH_SIZE: usize = 100;
/// Timeout for requests and waits. It is longer than a trial.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone)]
struct Client {
    https: HttpsClient,
    base: String,
    token: String,
}

impl Client {
    async fn send(&self, method: &str, path: &str, body: String) -> anyhow::Result<BufferedResponse> {
        let request = http::Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.base))
            .header("x-consul-token", &self.token)
            .body(Full::new(Bytes::from(body)))?;
        let response = self.https.send(request, TIMEOUT).await?;
        anyhow::ensure!(response.status == 200, "{method} {path}: {}", response.status);
        Ok(response)
    }

    async fn index(&self) -> anyhow::Result<u64> {
        let response = self.send("GET", KEY, String::new()).await?;
        let index = response.headers.get("x-consul-index").context("an index")?;
        Ok(index.to_str()?.parse()?)
    }

    /// Waits until the server reports `count` blocked queries.
    async fn wait_for_watchers(&self, count: usize) -> anyhow::Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let page = self.send("GET", "/metrics", String::new()).await?;
            let page = String::from_utf8_lossy(&page.body).into_owned();
            let waiting = page.lines().find_map(|line| line.strip_prefix("conclave_watchers "));
            if waiting.is_some_and(|waiting| waiting.parse() == Ok(count)) {
                return Ok(());
            }
            anyhow::ensure!(Instant::now() < deadline, "{waiting:?} queries wait, not {count}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

/// Runs `count` blocking queries per trial. Latencies are measured from when the write is sent, so they include the
/// write's own latency.
pub(crate) async fn bench_queries(cluster: &Cluster, count: usize, trials: usize) -> anyhow::Result<Value> {
    let leader = cluster.leader().await?;
    let follower = *cluster
        .nodes
        .keys()
        .find(|node| **node != leader)
        .context("a follower")?;
    let api_info = cluster.nodes[&follower].send_command("api")?;
    let identity = cluster.identity_of(follower)?;
    let client = Client {
        https: HttpsClient::trusting(&identity.ca_bundle)?,
        base: format!("https://{ADDRESS}:{}", api_info["port"]),
        token: token(&identity),
    };
    client.send("PUT", KEY, "first".into()).await?;
    let mut writes = Vec::new();
    let mut wakes = Vec::new();
    let mut last = Vec::new();
    for trial in 0..trials {
        let path = format!("{KEY}?index={}&wait=100s", client.index().await?);
        let mut waiting = tokio::task::JoinSet::new();
        while waiting.len() < count {
            for _ in 0..CONNECT_BATCH_SIZE.min(count - waiting.len()) {
                let client = client.clone();
                let path = path.clone();
                waiting.spawn(async move {
                    let response = client.send("GET", &path, String::new()).await;
                    response.map(|_| Instant::now())
                });
            }
            client.wait_for_watchers(waiting.len()).await?;
        }
        let sent = Instant::now();
        client.send("PUT", KEY, format!("trial {trial}")).await?;
        let milliseconds = |until: Instant| until.saturating_duration_since(sent).as_secs_f64() * 1000.0;
        writes.push(milliseconds(Instant::now()));
        let mut trial_latencies = Vec::new();
        while let Some(woken) = waiting.join_next().await {
            trial_latencies.push(milliseconds(woken??));
        }
        last.push(trial_latencies.iter().copied().fold(0.0, f64::max));
        wakes.extend(trial_latencies);
    }
    Ok(json!({
        "queries": count, "write": summary(writes), "woken": summary(wakes), "last of a trial": summary(last),
    }))
}
