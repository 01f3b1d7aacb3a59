//! Failure drills: injects faults into a running cluster while a client writes, and reports what the client observed.

use std::cell::Cell;
use std::collections::HashSet;
use std::fmt;
use std::str::FromStr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use conclave_runtime::process::{Process, Signal};
use serde::Serialize;

use crate::partition::Partition;
use crate::{LocalCluster, Progress, RestClient, RestError, UpError};

/// Interval between the client's writes. If a node does not respond within `WRITE_TIMEOUT`, the client switches to the
/// next node, as a load balancer would.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// Duration of a fault. It is longer than any failover.
const FAULT_DURATION: Duration = Duration::from_secs(4);
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(120);
/// The collection that the client writes to. Sites are the cheapest resource that the API stores.
const SITES: &str = "/api/v3.1/sites";

/// A fault to inject into a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// Kills the node's manager, workers, PostgreSQL and RabbitMQ.
    Kill,
    /// Kills only the node's PostgreSQL.
    KillDatabase,
    /// Suspends the node's manager, which handles the network traffic of both the cluster and the database.
    Freeze,
    /// Drops all packets between the node and the others, while the node keeps running.
    Cut,
}

const FAULTS: [(&str, Fault); 4] = [
    ("kill", Fault::Kill),
    ("kill-database", Fault::KillDatabase),
    ("freeze", Fault::Freeze),
    ("cut", Fault::Cut),
];

/// The node that a fault targets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Target {
    Primary,
    Standby,
    Leader,
    Node(u8),
}

/// One step of a drill plan, in the form `FAULT:NODE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DrillStep {
    fault: Fault,
    target: Target,
    text: String,
}

/// An error that aborts a drill.
#[derive(Debug, thiserror::Error)]
pub enum DrillError {
    /// A step cannot be parsed.
    #[error(
        "{0:?} is not a valid step: write kill, kill-database, freeze or cut, then a colon, then primary, standby, \
         leader or a node name such as node2"
    )]
    InvalidStep(String),
    /// A step does not match any node.
    #[error("{0}: this cluster has no such node")]
    NoSuchNode(String),
    /// Network partitions cannot be created on this machine.
    #[error("cut requires root and the nftables package (nft: {0}); freeze requires neither")]
    PartitionUnavailable(String),
    /// The cluster is not healthy before or after a step.
    #[error(transparent)]
    Cluster(#[from] UpError),
    /// A request failed although the cluster is healthy.
    #[error(transparent)]
    Rest(#[from] RestError),
}

impl FromStr for DrillStep {
    type Err = DrillError;

    fn from_str(text: &str) -> Result<Self, DrillError> {
        let parse = || {
            let (fault, target) = text.split_once(':')?;
            let target = match target {
                "primary" => Target::Primary,
                "standby" => Target::Standby,
                "leader" => Target::Leader,
                name => Target::Node(parse_node_number(name)?),
            };
            let fault = FAULTS.iter().find(|(name, _)| *name == fault)?.1;
            Some(Self {
                fault,
                target,
                text: text.to_owned(),
            })
        };
        parse().ok_or_else(|| DrillError::InvalidStep(text.to_owned()))
    }
}

impl DrillStep {
    /// Returns the default plan, which covers every fault that the current user can inject.
    #[must_use]
    pub fn default_plan() -> Vec<Self> {
        let cut = Partition::check_supported().is_ok().then_some("cut:primary");
        let steps = ["kill:primary", "kill-database:primary", "freeze:primary"].into_iter();
        let steps = steps.chain(cut).chain(["kill:standby"]);
        steps.filter_map(|step| step.parse().ok()).collect()
    }
}

impl fmt::Display for DrillStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

fn parse_node_number(name: &str) -> Option<u8> {
    name.strip_prefix("node")?.parse().ok()
}

/// The result of one drill step.
#[derive(Debug, Clone, Serialize)]
pub struct DrillResult {
    /// The step as written in the plan.
    pub step: String,
    /// The name of the affected node.
    pub node: String,
    /// The longest interval between two acknowledged writes.
    pub pause_seconds: f64,
    /// The time from the end of the fault until all nodes were healthy.
    pub healing_seconds: f64,
    /// Number of acknowledged writes.
    pub acknowledged: usize,
    /// Number of writes that were rejected or timed out.
    pub failed: usize,
    /// Number of acknowledged writes that are missing.
    pub lost: usize,
}

/// The client's observations during one step.
#[derive(Default)]
struct WriteStats {
    acknowledged: Vec<String>,
    failed: usize,
    pause: Duration,
}

/// A suspended process. Dropping this value resumes it, even if the drill is interrupted.
struct SuspendedProcess(Process);

impl Drop for SuspendedProcess {
    fn drop(&mut self) {
        self.0.signal(Signal::SIGCONT);
    }
}

impl LocalCluster {
    /// Runs a drill plan. After each step, the node is restored and the drill's data is deleted.
    ///
    /// # Errors
    /// If a step names an unknown node or needs privileges that the user lacks; both are checked before any fault is
    /// injected. Also if the cluster does not become healthy.
    pub async fn drill(&self, plan: &[DrillStep], progress: &dyn Progress) -> Result<Vec<DrillResult>, DrillError> {
        self.wait_healthy(1, HEALTHY_TIMEOUT).await?;
        let clients = (1..).take(self.nodes().len()).map(|number| self.client(number));
        let clients = clients.collect::<Result<Vec<_>, _>>()?;
        for step in plan {
            self.resolve_target(step).await?;
            if step.fault == Fault::Cut {
                Partition::check_supported()?;
            }
        }
        // The first login on a node is slow, and that time must not be attributed to a fault.
        for client in &clients {
            client.expect("GET", SITES, Bytes::new()).await?;
        }
        let mut results = Vec::new();
        for step in plan {
            let target = self.resolve_target(step).await?;
            progress.step(&format!("{step} (node{target})"));
            let prefix = format!("conclave-drill-{}-", std::process::id());
            let is_over = Cell::new(false);
            let injection = async {
                let healing = self.inject_fault(step.fault, target).await;
                is_over.set(true);
                healing
            };
            let (stats, healing) = tokio::join!(write_until_over(&clients, target, &prefix, &is_over), injection);
            let healing_seconds = healing?.as_secs_f64();
            let stored = delete_test_sites(&self.client(1)?, &prefix).await?;
            results.push(DrillResult {
                step: step.to_string(),
                node: format!("node{target}"),
                pause_seconds: stats.pause.as_secs_f64(),
                healing_seconds,
                acknowledged: stats.acknowledged.len(),
                failed: stats.failed,
                lost: stats.acknowledged.iter().filter(|name| !stored.contains(*name)).count(),
            });
        }
        Ok(results)
    }

    async fn resolve_target(&self, step: &DrillStep) -> Result<u8, DrillError> {
        let status = self.client(1)?.get_status("/v1/cluster/status").await?;
        let found = status["nodes"].as_array().into_iter().flatten().find_map(|node| {
            let node_number = parse_node_number(node["name"].as_str()?)?;
            let role = &node["report"]["parts"]["postgres"]["details"]["wanted"];
            let is_match = match step.target {
                Target::Primary => role == "primary",
                Target::Standby => role == "standby",
                Target::Leader => node["name"] == status["leader"]["name"],
                Target::Node(named) => named == node_number,
            };
            is_match.then_some(node_number)
        });
        found.ok_or_else(|| DrillError::NoSuchNode(step.to_string()))
    }

    /// Injects a fault and then removes it. Returns the time that the cluster took to recover.
    async fn inject_fault(&self, fault: Fault, target: u8) -> Result<Duration, DrillError> {
        // The delay lets some writes be acknowledged just before the fault.
        tokio::time::sleep(WRITE_INTERVAL * 10).await;
        let (mut suspended, mut cut) = (None, None);
        match fault {
            Fault::Kill => self.kill(target),
            Fault::KillDatabase => self
                .postmaster(target)
                .iter()
                .for_each(|server| server.signal(Signal::SIGKILL)),
            Fault::Cut => {
                let node = self.node(target).address;
                let others = self.nodes().into_iter().map(|other| other.address);
                let others: Vec<String> = others.filter(|other| *other != node).collect();
                if !others.is_empty() {
                    cut = Some(Partition::new(&node, &others, FAULT_DURATION * 2)?);
                }
            }
            Fault::Freeze => {
                suspended = self
                    .manager(target)
                    .inspect(|manager| manager.signal(Signal::SIGSTOP))
                    .map(SuspendedProcess)
            }
        }
        tokio::time::sleep(FAULT_DURATION).await;
        let restored = Instant::now();
        drop((suspended, cut));
        self.start(target).await?;
        for number in (1..).take(self.nodes().len()) {
            self.wait_healthy(number, HEALTHY_TIMEOUT).await?;
        }
        Ok(restored.elapsed())
    }
}

/// Writes until `is_over` is set, starting with the node that the fault targets.
async fn write_until_over(clients: &[RestClient], target: u8, prefix: &str, is_over: &Cell<bool>) -> WriteStats {
    let (mut stats, mut last) = (WriteStats::default(), Instant::now());
    while !is_over.get() {
        let name = format!("{prefix}{}", stats.acknowledged.len() + stats.failed);
        let client = &clients[(usize::from(target) - 1 + stats.failed) % clients.len()];
        let response = client
            .call("PUT", &format!("{SITES}/{name}"), "{}".into(), WRITE_TIMEOUT)
            .await;
        stats.pause = stats.pause.max(last.elapsed());
        if response.is_ok_and(|response| response.status < 300) {
            stats.acknowledged.push(name);
            last = Instant::now();
        } else {
            stats.failed += 1;
        }
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
    stats
}

/// Deletes the sites that the client created, and returns their names.
async fn delete_test_sites(client: &RestClient, prefix: &str) -> Result<HashSet<String>, RestError> {
    let path = format!("{SITES}?_search={prefix}&_include=name&_get_all_results=true");
    let listed = client.expect("GET", &path, Bytes::new()).await?;
    let names = listed["items"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|site| site["name"].as_str());
    let names: HashSet<String> = names
        .filter(|name| name.starts_with(prefix))
        .map(str::to_owned)
        .collect();
    for name in &names {
        client
            .expect("DELETE", &format!("{SITES}/{name}"), Bytes::new())
            .await?;
    }
    Ok(names)
}
