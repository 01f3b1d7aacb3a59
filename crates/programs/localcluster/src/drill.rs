//! A drill: faults are brought over a running cluster while a user writes, and what he has seen is reported.

use std::cell::Cell;
use std::collections::HashSet;
use std::fmt;
use std::str::FromStr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use conclave_runtime::process::{Process, Signal};
use serde::Serialize;

use crate::cut::Cut;
use crate::{LocalCluster, Progress, RestClient, RestError, UpError};

/// The user writes so often, and asks the next node when one does not answer within his patience, as a load balancer would.
const PACE: Duration = Duration::from_millis(50);
const PATIENCE: Duration = Duration::from_secs(1);
/// How long a fault lasts: beyond any failover.
const LASTS: Duration = Duration::from_secs(4);
const DEADLINE: Duration = Duration::from_secs(120);
/// What the user makes: the lightest thing that the API stores.
const SITES: &str = "/api/v3.1/sites";

/// What happens to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// Its manager, PostgreSQL and RabbitMQ are killed.
    Kill,
    /// Its PostgreSQL alone is.
    KillDatabase,
    /// Its manager, which has the network of cluster and database, stands still.
    Freeze,
    /// It runs on, and no packet passes between it and the others.
    Cut,
}

const FAULTS: [(&str, Fault); 4] = [
    ("kill", Fault::Kill),
    ("kill-database", Fault::KillDatabase),
    ("freeze", Fault::Freeze),
    ("cut", Fault::Cut),
];

/// To which one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    Primary,
    Standby,
    Leader,
    Node(u8),
}

/// A step of a plan, written `FAULT:NODE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    fault: Fault,
    victim: Victim,
    written: String,
}

/// Why a drill has not come to its end.
#[derive(Debug, thiserror::Error)]
pub enum DrillError {
    /// A step can't be read.
    #[error(
        "{0:?} is not a valid step: write kill, kill-database, freeze or cut, then a colon, then primary, standby, \
         leader or a node name such as node2"
    )]
    Step(String),
    /// A step names nobody.
    #[error("{0}: this cluster has no such node")]
    Nobody(String),
    /// The network can't be cut here.
    #[error("cut requires root and the nftables package (nft: {0}); freeze requires neither")]
    NoCut(String),
    /// The cluster is not healthy before or after a step.
    #[error(transparent)]
    Cluster(#[from] UpError),
    /// It does not answer, although it is healthy.
    #[error(transparent)]
    Rest(#[from] RestError),
}

impl FromStr for Step {
    type Err = DrillError;

    fn from_str(text: &str) -> Result<Self, DrillError> {
        let read = || {
            let (fault, victim) = text.split_once(':')?;
            let victim = match victim {
                "primary" => Victim::Primary,
                "standby" => Victim::Standby,
                "leader" => Victim::Leader,
                name => Victim::Node(number(name)?),
            };
            let fault = FAULTS.iter().find(|(name, _)| *name == fault)?.1;
            Some(Self {
                fault,
                victim,
                written: text.to_owned(),
            })
        };
        read().ok_or_else(|| DrillError::Step(text.to_owned()))
    }
}

impl Step {
    /// Each fault that this account can bring about, once.
    #[must_use]
    pub fn usual() -> Vec<Self> {
        let cut = Cut::check().is_ok().then_some("cut:primary");
        let steps = ["kill:primary", "kill-database:primary", "freeze:primary"].into_iter();
        let steps = steps.chain(cut).chain(["kill:standby"]);
        steps.filter_map(|step| step.parse().ok()).collect()
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.written)
    }
}

fn number(name: &str) -> Option<u8> {
    name.strip_prefix("node")?.parse().ok()
}

/// What came of a step.
#[derive(Debug, Clone, Serialize)]
pub struct Finding {
    /// As the plan has it.
    pub step: String,
    /// Whom it has hit.
    pub node: String,
    /// The longest time between two acknowledged writes.
    pub pause_seconds: f64,
    /// From the end of the fault until all nodes were healthy.
    pub healing_seconds: f64,
    /// Writes that were acknowledged.
    pub acknowledged: usize,
    /// Writes that were refused, or not answered in time.
    pub failed: usize,
    /// Writes that were acknowledged and are not there.
    pub lost: usize,
}

/// What the user has seen.
#[derive(Default)]
struct Seen {
    acknowledged: Vec<String>,
    failed: usize,
    pause: Duration,
}

/// A stopped process goes on when this is dropped, also when the drill is interrupted.
struct Stopped(Process);

impl Drop for Stopped {
    fn drop(&mut self) {
        self.0.signal(Signal::SIGCONT);
    }
}

impl LocalCluster {
    /// Goes through a plan. After each step the node is restored, and what the drill has written is removed.
    ///
    /// # Errors
    /// When a step names a node that there is not or needs rights that we lack, before anything is done; when the cluster does not become healthy.
    pub async fn drill(&self, plan: &[Step], progress: &dyn Progress) -> Result<Vec<Finding>, DrillError> {
        self.wait_healthy(1, DEADLINE).await?;
        let clients = (1..).take(self.nodes().len()).map(|number| self.client(number));
        let clients = clients.collect::<Result<Vec<_>, _>>()?;
        for step in plan {
            self.victim(step).await?;
            if step.fault == Fault::Cut {
                Cut::check()?;
            }
        }
        // The first login on a node takes its time, which is none of the fault's.
        for client in &clients {
            client.expect("GET", SITES, Bytes::new()).await?;
        }
        let mut findings = Vec::new();
        for step in plan {
            let victim = self.victim(step).await?;
            progress.step(&format!("{step} (node{victim})"));
            let prefix = format!("conclave-drill-{}-", std::process::id());
            let is_over = Cell::new(false);
            let suffering = async {
                let healing = self.suffer(step.fault, victim).await;
                is_over.set(true);
                healing
            };
            let (seen, healing) = tokio::join!(write(&clients, victim, &prefix, &is_over), suffering);
            let healing_seconds = healing?.as_secs_f64();
            let there = clear_away(&self.client(1)?, &prefix).await?;
            findings.push(Finding {
                step: step.to_string(),
                node: format!("node{victim}"),
                pause_seconds: seen.pause.as_secs_f64(),
                healing_seconds,
                acknowledged: seen.acknowledged.len(),
                failed: seen.failed,
                lost: seen.acknowledged.iter().filter(|name| !there.contains(*name)).count(),
            });
        }
        Ok(findings)
    }

    async fn victim(&self, step: &Step) -> Result<u8, DrillError> {
        let status = self.client(1)?.get_status("/v1/cluster/status").await?;
        let found = status["nodes"].as_array().into_iter().flatten().find_map(|node| {
            let own = number(node["name"].as_str()?)?;
            let role = &node["report"]["parts"]["postgres"]["details"]["wanted"];
            let fits = match step.victim {
                Victim::Primary => role == "primary",
                Victim::Standby => role == "standby",
                Victim::Leader => node["name"] == status["leader"]["name"],
                Victim::Node(named) => named == own,
            };
            fits.then_some(own)
        });
        found.ok_or_else(|| DrillError::Nobody(step.to_string()))
    }

    /// Brings the fault and ends it; how long the cluster took to heal.
    async fn suffer(&self, fault: Fault, victim: u8) -> Result<Duration, DrillError> {
        // Some writes are acknowledged just before it.
        tokio::time::sleep(PACE * 10).await;
        let (mut stopped, mut cut) = (None, None);
        match fault {
            Fault::Kill => self.kill(victim),
            Fault::KillDatabase => self
                .postmaster(victim)
                .iter()
                .for_each(|server| server.signal(Signal::SIGKILL)),
            Fault::Cut => {
                let node = self.node(victim).address;
                let others = self.nodes().into_iter().map(|other| other.address);
                let others: Vec<String> = others.filter(|other| *other != node).collect();
                if !others.is_empty() {
                    cut = Some(Cut::new(&node, &others, LASTS * 2)?);
                }
            }
            Fault::Freeze => {
                stopped = self
                    .manager(victim)
                    .inspect(|manager| manager.signal(Signal::SIGSTOP))
                    .map(Stopped)
            }
        }
        tokio::time::sleep(LASTS).await;
        let restored = Instant::now();
        drop((stopped, cut));
        self.start(victim).await?;
        for number in (1..).take(self.nodes().len()) {
            self.wait_healthy(number, DEADLINE).await?;
        }
        Ok(restored.elapsed())
    }
}

/// Writes until it is over, at first through the node that will be hit.
async fn write(clients: &[RestClient], victim: u8, prefix: &str, is_over: &Cell<bool>) -> Seen {
    let (mut seen, mut last) = (Seen::default(), Instant::now());
    while !is_over.get() {
        let name = format!("{prefix}{}", seen.acknowledged.len() + seen.failed);
        let client = &clients[(usize::from(victim) - 1 + seen.failed) % clients.len()];
        let answer = client
            .call("PUT", &format!("{SITES}/{name}"), "{}".into(), PATIENCE)
            .await;
        seen.pause = seen.pause.max(last.elapsed());
        if answer.is_ok_and(|answer| answer.status < 300) {
            seen.acknowledged.push(name);
            last = Instant::now();
        } else {
            seen.failed += 1;
        }
        tokio::time::sleep(PACE).await;
    }
    seen
}

/// Removes what the user has written; what that was.
async fn clear_away(client: &RestClient, prefix: &str) -> Result<HashSet<String>, RestError> {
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
