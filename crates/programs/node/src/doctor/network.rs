//! The checks of this node's ports, and of the connections to its peers.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use conclave_config::{NodeConfig, OPTIONAL_PORTS};
use conclave_net::{BufferedResponse, FULL_SIZE_PROBE_BYTES, HttpsClient, dial, host_port};
use tokio::net::TcpListener;

use super::{Check, Verdict, links};
use crate::listeners::bind_advice;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The round trip time that each step of `timeout_scale` allows.
const ROUND_TRIP_PER_SCALE: Duration = Duration::from_millis(50);
/// The `Date` header has a resolution of one second.
const MAX_CLOCK_DIFFERENCE_SECONDS: i64 = 2;

/// Checks that a stopped node's ports are free, or that a running node reaches itself at its advertised address.
pub(super) async fn ports(config: &NodeConfig, is_running: bool) -> Vec<Check> {
    if is_running {
        let address = host_port(&config.node.address, config.ports.peer);
        let reached = connect(&config.node.address, config.ports.peer)
            .await
            .map(|_| format!("the manager is listening at {address}"));
        let reached =
            reached.with_context(|| format!("node.address: this node must be able to reach itself at {address}"));
        return vec![Check::from_result("ports", Verdict::Failed, reached)];
    }
    let mut checks = Vec::new();
    for (key, address) in config.listeners() {
        if let Err(error) = TcpListener::bind(address).await {
            let verdict = if OPTIONAL_PORTS.contains(&key) {
                Verdict::Warning
            } else {
                Verdict::Failed
            };
            checks.push(Check::new(
                "ports",
                verdict,
                format!("{} ({address})", bind_advice(key, error.kind())),
            ));
        }
    }
    if checks.is_empty() {
        checks.push(Check::new("ports", Verdict::Ok, "all are free"));
    }
    checks
}

/// Returns the time that connecting took.
async fn connect(host: &str, port: u16) -> std::io::Result<Duration> {
    let start = Instant::now();
    tokio::time::timeout(CONNECT_TIMEOUT, dial(host, port)).await??;
    Ok(start.elapsed())
}

/// Checks the connections to another node, which is assumed to use the same ports. A machine that is not a member yet
/// may refuse them, which still shows that no firewall drops them.
pub(super) async fn peer(config: &NodeConfig, host: &str, is_member: bool) -> Vec<Check> {
    let ports = &config.ports;
    let attempts = [
        ports.peer,
        ports.gossip,
        ports.database,
        ports.files,
        ports.status,
        ports.internal,
        ports.broker,
    ]
    .map(async |port| {
        let start = Instant::now();
        match connect(host, port).await {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused && !is_member => Ok(start.elapsed()),
            connected => connected.map_err(|error| (port, error)),
        }
    });
    let attempts = futures::future::join_all(attempts).await;
    let failures = attempts.iter().filter_map(|attempt| attempt.as_ref().err());
    let problems: Vec<String> = failures.map(|(port, error)| format!("port {port}: {error}")).collect();
    let mut checks = vec![match problems.as_slice() {
        [] => Check::new(format!("ports of {host}"), Verdict::Ok, "reachable over TCP"),
        _ => Check::new(
            format!("ports of {host}"),
            Verdict::Failed,
            format!(
                "{}: check that the node is running, and open the ports in the firewall",
                problems.join(", ")
            ),
        ),
    }];
    if let Some(round_trip) = attempts.into_iter().flatten().min() {
        let needed_scale = round_trip.as_millis() / ROUND_TRIP_PER_SCALE.as_millis() + 1;
        let (verdict, advice) = if needed_scale > config.timeout_scale.into() {
            (
                Verdict::Warning,
                format!(": set timeout_scale to {needed_scale} or more on all nodes"),
            )
        } else {
            (Verdict::Ok, String::new())
        };
        checks.push(Check::new(
            format!("latency to {host}"),
            verdict,
            format!("{round_trip:.1?} round trip{advice}"),
        ));
    }
    // A peer that is stopped, or has no redirect port, does not tell its time.
    if let Some(port) = ports.redirect
        && let Ok(seconds) = clock_difference(host, port).await
    {
        let (verdict, detail) = match seconds.abs() {
            0..=MAX_CLOCK_DIFFERENCE_SECONDS => (
                Verdict::Ok,
                format!("within {MAX_CLOCK_DIFFERENCE_SECONDS} s of this clock"),
            ),
            _ => (
                Verdict::Failed,
                format!("differs by {seconds} s from this clock: synchronize both"),
            ),
        };
        checks.push(Check::new(format!("clock of {host}"), verdict, detail));
        if !is_member {
            // The redirect repeats the path, so both directions carry full-size packets without a node identity.
            let has_arrived = get(host, port, &"x".repeat(FULL_SIZE_PROBE_BYTES)).await.is_ok();
            checks.push(links::packet_size_check(host, has_arrived));
        }
    }
    checks
}

async fn get(host: &str, port: u16, path: &str) -> Result<BufferedResponse> {
    let url = format!("http://{}/{path}", host_port(host, port));
    let request = axum::http::Request::get(url).body(bytes::Bytes::new().into())?;
    Ok(HttpsClient::without_proxy()?.send(request, CONNECT_TIMEOUT).await?)
}

async fn clock_difference(host: &str, port: u16) -> Result<i64> {
    let response = get(host, port, "").await?;
    let date = response
        .headers
        .get("date")
        .context("the response has no date")?
        .to_str()?;
    let theirs = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(date)?;
    Ok(theirs.as_second() - conclave_runtime::clock::now().as_second())
}
