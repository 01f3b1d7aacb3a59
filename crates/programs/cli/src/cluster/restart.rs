//! Restarting a cluster node by node, so that it serves all the while.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use conclave_catalog::{Command, NodeRecord};
use conclave_config::NodeConfig;
use conclave_consensus::{AdminClient, Inspection};
use conclave_node::restart::{RestartOrder, setting_of};
use serde_json::{Value, json};

use super::Node;
use super::show::fetch_status;

/// For one node to be back and all to be well: it may have to replay much.
const NODE_DEADLINE: Duration = Duration::from_secs(600);
/// For a node that has just come back to answer, and to know the leader.
const ANSWER_DEADLINE: Duration = Duration::from_secs(20);
/// How long a restarted node may take to report the parameters that its server runs with.
const REPORT_DEADLINE: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(100);

/// Restarts node after node: the standbys first, each only when all are well; then another node becomes the active one, and the last is
/// restarted. `postgres_only` leaves the managers as they are.
pub(super) async fn rolling(node: &Node, postgres_only: bool) -> Result<()> {
    let (config, admin) = node.connect()?;
    let started = Instant::now();
    let status = fetch_status(&config).await?;
    let present = Causes::of(&status);
    let forbidding = present.only(forbids);
    if !forbidding.is_empty() {
        bail!("cannot restart: the cluster cannot tolerate the loss of another node: {forbidding}");
    }
    if !present.is_empty() && !node.is_json() {
        eprintln!("continuing the restart despite {present}");
    }
    let rolling = Rolling {
        node,
        config,
        admin,
        postgres_only,
        known: present,
    };
    let seen = rolling.admin.inspect().await?;
    let primary_id = seen.database.rule.as_ref().map(|rule| rule.primary);
    if primary_id.is_none() && postgres_only {
        bail!("this cluster uses an external PostgreSQL: restart it with its own tools");
    }
    let mut done = Vec::new();
    let mut primary = seen.nodes.iter().find(|record| Some(record.id) == primary_id).cloned();
    let lowered = primary.as_ref().is_some_and(|primary| lowers(&status, &primary.name));
    if let Some(record) = primary.as_ref().filter(|_| lowered) {
        // A standby must not have less than its primary: the primary goes first, in place. Its clients see a pause.
        let begun = Instant::now();
        rolling.restart(record, true).await?;
        done.push(step(record, true, begun));
    }
    // The primary of today is the last of all, the leader the last but one.
    let mut order: Vec<NodeRecord> = seen.nodes.clone();
    order.sort_by_key(|record| (Some(record.id) == primary_id, Some(record.id) == seen.leader, record.id));
    for record in order {
        if seen.nodes.len() > 1 {
            rolling.hand_over(&record).await?;
        }
        let is_done = lowered && postgres_only && primary.take_if(|primary| primary.id == record.id).is_some();
        if !is_done {
            let begun = Instant::now();
            rolling.restart(&record, postgres_only).await?;
            // A standby keeps the higher value if it was restarted before it had replayed the primary's change.
            if lowered && !rolling.has_lowered(&record).await {
                rolling.restart(&record, true).await?;
            }
            done.push(step(&record, false, begun));
        }
    }
    let took = started.elapsed();
    let names: Vec<&str> = done.iter().filter_map(|step| step["node"].as_str()).collect();
    let text = format!(
        "restarted {}, one at a time, in {:.1} s",
        names.join(", "),
        took.as_secs_f64()
    );
    let value = json!({"restarted": done, "postgres_only": postgres_only, "milliseconds": took.as_millis() as u64});
    node.answer(&value, &text);
    Ok(())
}

/// What the answer says of one node.
fn step(record: &NodeRecord, in_place: bool, begun: Instant) -> Value {
    json!({"node": record.name, "in_place": in_place, "milliseconds": begun.elapsed().as_millis() as u64})
}

struct Rolling<'a> {
    node: &'a Node,
    config: NodeConfig,
    admin: AdminClient,
    postgres_only: bool,
    /// What was wrong before, and forbids nothing.
    known: Causes,
}

impl Rolling<'_> {
    /// Takes the primary, and for a restart of the manager the leadership, away from a node.
    async fn hand_over(&self, record: &NodeRecord) -> Result<()> {
        let seen = self.inspect().await?;
        let is_primary = seen
            .database
            .rule
            .as_ref()
            .is_some_and(|rule| rule.primary == record.id);
        let leads = seen.leader == Some(record.id) && !self.postgres_only;
        if !is_primary && !leads {
            return Ok(());
        }
        let Some(successor) = seen.successor(record.id) else {
            bail!(
                "{} is the active node and no other node can take over: a two-node cluster has only one voter. \
                 Join a third node first",
                record.name
            );
        };
        self.say(&format!("making {} the active node", successor.name));
        self.admin.make_active(&successor).await?;
        self.wait_well(&format!("{} to become the active node", successor.name), |_| true)
            .await
    }

    /// Restarts one node, and waits until all are well again.
    async fn restart(&self, record: &NodeRecord, postgres_only: bool) -> Result<()> {
        self.say(&format!("restarting {}", record.name));
        let status = fetch_status(&self.config).await?;
        let before = incarnation(&status, &record.name, postgres_only);
        let order = RestartOrder::new(postgres_only);
        self.give(record, &order).await?;
        let is_new = |status: &Value| {
            let now = incarnation(status, &record.name, postgres_only);
            now.is_some() && now != before
        };
        self.wait_well(&format!("{} to restart", record.name), is_new).await
    }

    /// Returns whether a node soon reports that its server runs with the lowered parameters.
    async fn has_lowered(&self, record: &NodeRecord) -> bool {
        let end = Instant::now() + REPORT_DEADLINE;
        while Instant::now() < end {
            if fetch_status(&self.config)
                .await
                .is_ok_and(|status| !lowers(&status, &record.name))
            {
                return true;
            }
            tokio::time::sleep(POLL).await;
        }
        false
    }

    /// The node that is asked may restart before it answers. Then the same order is given again: nobody obeys one twice.
    async fn give(&self, record: &NodeRecord, order: &RestartOrder) -> Result<()> {
        let value = serde_json::to_value(order)?;
        let end = Instant::now() + ANSWER_DEADLINE;
        loop {
            let key = setting_of(record.id);
            let value = value.clone();
            match self.admin.propose(Command::PutSetting { key, value }).await {
                Ok(_) => return Ok(()),
                Err(error) if Instant::now() >= end => return Err(error.into()),
                Err(_) => tokio::time::sleep(POLL).await,
            }
        }
    }

    /// Waits until all are well and `also` is true. The node that is asked may be the one that restarts.
    async fn wait_well(&self, what: &str, also: impl Fn(&Value) -> bool) -> Result<()> {
        let end = Instant::now() + NODE_DEADLINE;
        loop {
            let last = match fetch_status(&self.config).await {
                Ok(status) => {
                    let new = Causes::of(&status).only(|what| !self.known.has(what));
                    if new.is_empty() && also(&status) {
                        return Ok(());
                    }
                    new.to_string()
                }
                Err(error) => format!("{error:#}"),
            };
            if Instant::now() >= end {
                bail!(
                    "timed out after {} s waiting for {what}: {last}. No more nodes were restarted; run the \
                     command again when the cluster is healthy",
                    NODE_DEADLINE.as_secs()
                );
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// A node that has just come back may not know the leader for a moment.
    async fn inspect(&self) -> Result<Inspection> {
        let end = Instant::now() + ANSWER_DEADLINE;
        loop {
            match self.admin.inspect().await {
                Ok(seen) => return Ok(seen),
                Err(error) if Instant::now() >= end => return Err(error.into()),
                Err(_) => tokio::time::sleep(POLL).await,
            }
        }
    }

    fn say(&self, text: &str) {
        if !self.node.is_json() {
            eprintln!("{text} …");
        }
    }
}

fn report<'a>(status: &'a Value, name: &str) -> &'a Value {
    let nodes = status["nodes"].as_array().map(Vec::as_slice).unwrap_or_default();
    let found = nodes.iter().find(|node| node["name"] == name);
    found.map_or(&Value::Null, |node| &node["report"])
}

/// What is another after a restart: the process of PostgreSQL, or the start of the manager.
fn incarnation(status: &Value, name: &str, postgres_only: bool) -> Option<String> {
    let report = report(status, name);
    let value = if postgres_only {
        &report["parts"]["postgres"]["details"]["process"]
    } else {
        &report["started_at"]
    };
    (!value.is_null()).then(|| value.to_string())
}

/// Whether a parameter that binds standbys is to have less than the primary runs with.
fn lowers(status: &Value, primary: &str) -> bool {
    let pending = &report(status, primary)["parts"]["postgres"]["details"]["parameters"]["pending"];
    let lower = |item: &Value| item["wanted"].as_u64() < item["running"].as_u64();
    pending.as_array().is_some_and(|items| items.iter().any(lower))
}

/// What is wrong, by what it is about.
struct Causes(BTreeMap<String, String>);

impl Causes {
    fn of(status: &Value) -> Self {
        let list = status["causes"].as_array().map(Vec::as_slice).unwrap_or_default();
        let text = |cause: &Value, key: &str| cause[key].as_str().unwrap_or("?").to_owned();
        Self(
            list.iter()
                .map(|cause| (text(cause, "what"), text(cause, "why")))
                .collect(),
        )
    }

    fn only(&self, which: impl Fn(&str) -> bool) -> Self {
        let chosen = self.0.iter().filter(|(what, _)| which(what));
        Self(chosen.map(|(what, why)| (what.clone(), why.clone())).collect())
    }

    fn has(&self, what: &str) -> bool {
        self.0.contains_key(what)
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl std::fmt::Display for Causes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.is_empty() {
            return f.write_str("the node has not restarted yet");
        }
        let texts: Vec<String> = self.0.iter().map(|(what, why)| format!("{what}: {why}")).collect();
        f.write_str(&texts.join("; "))
    }
}

/// Whether a restart would make it worse: a node that is away, the whole cluster, and what a node needs to take over from another. The
/// rest is cured by a restart, or is as it was after it.
fn forbids(what: &str) -> bool {
    match what.split_once('/') {
        Some((_, part)) => matches!(part, "raft" | "postgres" | "store"),
        None => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_restart_makes_worse_forbids_it() {
        let cause = |what: &str| json!({"what": what, "why": "it is so"});
        let status =
            json!({"causes": [cause("node1/archive"), cause("node2/clock"), cause("node3/postgres"), cause("node4")]});
        let causes = Causes::of(&status);
        assert_eq!(
            causes.only(forbids).to_string(),
            "node3/postgres: it is so; node4: it is so"
        );
        assert!(causes.has("node2/clock") && !causes.has("node2"));
    }
}
