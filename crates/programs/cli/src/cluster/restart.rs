//! Rolling restart: restarts one node at a time, so that the cluster stays available.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail};
use conclave_cluster_state::{Command, NodeRecord};
use conclave_config::NodeConfig;
use conclave_consensus::{AdminClient, Inspection};
use conclave_model::RestartStatus;
use conclave_node::restart::{RestartRequest, record_progress, setting_key};
use serde_json::{Value, json};

use super::NodeArgs;
use super::restart_drain::TemporaryDrain;
use super::status::fetch_status;
use crate::interrupt::Interrupts;

/// Timeout for one node to restart and for the cluster to become healthy. The node may have a lot to replay.
const NODE_RESTART_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for a node that has just restarted to respond and to discover the leader.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a restarted node to report the parameters that its server runs with.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Restarts the standbys one at a time, each only when the cluster is healthy. Then switches over to another node and
/// restarts the former active node. With `postgres_only`, the managers keep running.
pub(super) async fn rolling(node: &NodeArgs, postgres_only: bool, workflow_timeout: Option<u64>) -> Result<()> {
    let workflow_timeout = workflow_timeout.map(Duration::from_secs);
    let drain = TemporaryDrain::default();
    let mut interrupts = Interrupts::listen()?;
    let result = tokio::select! {
        result = restart_all(node, postgres_only, workflow_timeout, &drain) => result,
        () = interrupts.next() => Err(anyhow!("the restart was interrupted")),
    };
    let admin = node.connect()?.1;
    // A node is still drained only if the restart has failed.
    if let Err(error) = drain.end(&admin).await {
        eprintln!("{error:#}");
    }
    match &result {
        Ok(summary) => report(&admin, RestartStatus::Finished, summary).await,
        Err(error) => report(&admin, RestartStatus::Failed, &format!("{error:#}")).await,
    }
    result.map(drop)
}

/// Stores the progress for the console. The restart does not depend on it.
async fn report(admin: &AdminClient, status: RestartStatus, message: &str) {
    if let Err(error) = record_progress(admin, status, message).await {
        eprintln!("failed to record the progress of the restart: {error}");
    }
}

/// Returns a summary.
async fn restart_all(
    node: &NodeArgs,
    postgres_only: bool,
    workflow_timeout: Option<Duration>,
    drain: &TemporaryDrain,
) -> Result<String> {
    let (config, admin) = node.connect()?;
    let started = Instant::now();
    let status = fetch_status(&config).await?;
    let existing = Problems::of(&status);
    let blocking = existing.filter(blocks_restart);
    if !blocking.is_empty() {
        bail!("cannot restart: the cluster cannot tolerate the loss of another node: {blocking}");
    }
    if !existing.is_empty() && !node.is_json() {
        eprintln!("continuing the restart despite {existing}");
    }
    let rolling = RollingRestart {
        node,
        config,
        admin,
        postgres_only,
        workflow_timeout,
        drain,
        known_problems: existing,
    };
    let inspection = rolling.admin.inspect().await?;
    let primary_id = inspection.database.replication_config.as_ref().map(|rule| rule.primary);
    if primary_id.is_none() && postgres_only {
        bail!("this cluster uses an external PostgreSQL: restart it with its own tools");
    }
    let mut done = Vec::new();
    let mut primary = inspection
        .nodes
        .iter()
        .find(|record| Some(record.id) == primary_id)
        .cloned();
    let lowered = primary
        .as_ref()
        .is_some_and(|primary| has_pending_decrease(&status, &primary.name));
    if let Some(record) = primary.as_ref().filter(|_| lowered) {
        // A standby's limits must not be lower than the primary's, so the primary restarts first, without a switchover.
        // Its clients see a pause.
        let step_started = Instant::now();
        rolling.restart(record, true).await?;
        done.push(step(record, true, step_started));
    }
    // The current primary restarts last, and the leader just before it.
    let mut order: Vec<NodeRecord> = inspection.nodes.clone();
    order.sort_by_key(|record| {
        (
            Some(record.id) == primary_id,
            Some(record.id) == inspection.leader,
            record.id,
        )
    });
    for record in order {
        if !postgres_only {
            rolling.wait_for_workflows(&record).await?;
        }
        if inspection.nodes.len() > 1 {
            rolling.hand_over(&record).await?;
        }
        let is_done = lowered && postgres_only && primary.take_if(|primary| primary.id == record.id).is_some();
        if !is_done {
            let step_started = Instant::now();
            rolling.restart(&record, postgres_only).await?;
            // A standby keeps the higher value if it was restarted before it had replayed the primary's change.
            if lowered && !rolling.has_lowered(&record).await {
                rolling.restart(&record, true).await?;
            }
            rolling.undrain(&record).await?;
            done.push(step(&record, false, step_started));
        }
    }
    let elapsed = started.elapsed();
    let names: Vec<&str> = done.iter().filter_map(|step| step["node"].as_str()).collect();
    let text = format!(
        "restarted {}, one at a time, in {:.1} s",
        names.join(", "),
        elapsed.as_secs_f64()
    );
    let value = json!({"restarted": done, "postgres_only": postgres_only, "milliseconds": elapsed.as_millis() as u64});
    node.print_result(&value, &text);
    Ok(text)
}

/// Builds the JSON output for one restarted node.
fn step(record: &NodeRecord, in_place: bool, started: Instant) -> Value {
    json!({"node": record.name, "in_place": in_place, "milliseconds": started.elapsed().as_millis() as u64})
}

pub(super) struct RollingRestart<'a> {
    node: &'a NodeArgs,
    pub(super) config: NodeConfig,
    pub(super) admin: AdminClient,
    postgres_only: bool,
    /// The longest wait for the custom workflows of one node.
    pub(super) workflow_timeout: Option<Duration>,
    pub(super) drain: &'a TemporaryDrain,
    /// Problems that existed before the restart and do not block it.
    known_problems: Problems,
}

impl RollingRestart<'_> {
    /// Moves the primary away from a node. If the manager is to be restarted, also moves the leadership.
    async fn hand_over(&self, record: &NodeRecord) -> Result<()> {
        let inspection = self.inspect().await?;
        let is_primary = inspection
            .database
            .replication_config
            .as_ref()
            .is_some_and(|rule| rule.primary == record.id);
        let is_leader = inspection.leader == Some(record.id) && !self.postgres_only;
        if !is_primary && !is_leader {
            return Ok(());
        }
        let Some(successor) = inspection.successor(record.id) else {
            bail!(
                "{} is the active node and no other node can take over: a two-node cluster has only one voter. \
                 Join a third node first",
                record.name
            );
        };
        self.print_progress(&format!("making {} the active node", successor.name))
            .await;
        self.admin.make_active(&successor).await?;
        self.wait_healthy(&format!("{} to become the active node", successor.name), |_| true)
            .await?;
        Ok(())
    }

    /// Restarts one node and waits until the cluster is healthy again.
    async fn restart(&self, record: &NodeRecord, postgres_only: bool) -> Result<()> {
        self.print_progress(&format!("restarting {}", record.name)).await;
        let status = fetch_status(&self.config).await?;
        let before = incarnation(&status, &record.name, postgres_only);
        let request = RestartRequest::new(postgres_only);
        self.submit_request(record, &request).await?;
        let is_new = |status: &Value| {
            let now = incarnation(status, &record.name, postgres_only);
            now.is_some() && now != before
        };
        self.wait_healthy(&format!("{} to restart", record.name), is_new)
            .await?;
        Ok(())
    }

    /// Returns whether a node reports, within [`REPORT_TIMEOUT`], that its server runs with the lowered parameters.
    async fn has_lowered(&self, record: &NodeRecord) -> bool {
        let deadline = Instant::now() + REPORT_TIMEOUT;
        while Instant::now() < deadline {
            if fetch_status(&self.config).await.is_ok_and(|status| {
                has_reported_parameters(&status, &record.name) && !has_pending_decrease(&status, &record.name)
            }) {
                return true;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        false
    }

    /// Submits a restart request, retrying on errors because the local node may restart before it responds. A retry is
    /// safe, because a node executes each request only once.
    async fn submit_request(&self, record: &NodeRecord, request: &RestartRequest) -> Result<()> {
        let value = serde_json::to_value(request)?;
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        loop {
            let key = setting_key(record.id);
            let value = value.clone();
            match self.admin.propose(Command::PutSetting { key, value }).await {
                Ok(_) => return Ok(()),
                Err(error) if Instant::now() >= deadline => return Err(error.into()),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Waits until the cluster has no new problems and `condition` holds. Errors are retried, because the local node
    /// may be the one that is restarting.
    pub(super) async fn wait_healthy(&self, description: &str, condition: impl Fn(&Value) -> bool) -> Result<Value> {
        let deadline = Instant::now() + NODE_RESTART_TIMEOUT;
        loop {
            let last = match fetch_status(&self.config).await {
                Ok(status) => {
                    let new = Problems::of(&status).filter(|description| !self.known_problems.contains(description));
                    if new.is_empty() && condition(&status) {
                        return Ok(status);
                    }
                    new.to_string()
                }
                Err(error) => format!("{error:#}"),
            };
            if Instant::now() >= deadline {
                bail!(
                    "timed out after {} s waiting for {description}: {last}. No more nodes were restarted; run the \
                     command again when the cluster is healthy",
                    NODE_RESTART_TIMEOUT.as_secs()
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Inspects the cluster with retries, because a node that has just restarted may not know the leader yet.
    pub(super) async fn inspect(&self) -> Result<Inspection> {
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        loop {
            match self.admin.inspect().await {
                Ok(inspection) => return Ok(inspection),
                Err(error) if Instant::now() >= deadline => return Err(error.into()),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    pub(super) async fn print_progress(&self, text: &str) {
        report(&self.admin, RestartStatus::Running, text).await;
        if !self.node.is_json() {
            eprintln!("{text} …");
        }
    }
}

pub(super) fn node_report<'a>(status: &'a Value, name: &str) -> &'a Value {
    let nodes = status["nodes"].as_array().map(Vec::as_slice).unwrap_or_default();
    let found = nodes.iter().find(|node| node["name"] == name);
    found.map_or(&Value::Null, |node| &node["report"])
}

/// Returns a value that changes with each restart: PostgreSQL's process, or the manager's start time.
fn incarnation(status: &Value, name: &str, postgres_only: bool) -> Option<String> {
    let node_report = node_report(status, name);
    let value = if postgres_only {
        &node_report["parts"]["postgres"]["details"]["process"]
    } else {
        &node_report["started_at"]
    };
    (!value.is_null()).then(|| value.to_string())
}

/// Returns whether the status includes a node's running parameters. A busy node's report may be missing.
fn has_reported_parameters(status: &Value, name: &str) -> bool {
    let running = &node_report(status, name)["parts"]["postgres"]["details"]["parameters"]["running"];
    running.as_object().is_some_and(|running| !running.is_empty())
}

/// Returns whether a node has a pending decrease of a parameter that standbys must not set lower than the primary.
fn has_pending_decrease(status: &Value, primary: &str) -> bool {
    let pending = &node_report(status, primary)["parts"]["postgres"]["details"]["parameters"]["pending"];
    let lower = |item: &Value| item["wanted"].as_u64() < item["running"].as_u64();
    pending.as_array().is_some_and(|items| items.iter().any(lower))
}

/// The problems in a cluster status, keyed by the affected node or component. Warnings do not count.
struct Problems(BTreeMap<String, String>);

impl Problems {
    fn of(status: &Value) -> Self {
        let list = status["causes"].as_array().map(Vec::as_slice).unwrap_or_default();
        let text = |cause: &Value, key: &str| cause[key].as_str().unwrap_or("?").to_owned();
        Self(
            list.iter()
                .filter(|cause| cause["severity"] != "warning")
                .map(|cause| (text(cause, "what"), text(cause, "why")))
                .collect(),
        )
    }

    fn filter(&self, predicate: impl Fn(&str) -> bool) -> Self {
        let chosen = self.0.iter().filter(|(subject, _)| predicate(subject));
        Self(
            chosen
                .map(|(subject, reason)| (subject.clone(), reason.clone()))
                .collect(),
        )
    }

    fn contains(&self, subject: &str) -> bool {
        self.0.contains_key(subject)
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl std::fmt::Display for Problems {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.is_empty() {
            return f.write_str("the node has not restarted yet");
        }
        let texts: Vec<String> = self
            .0
            .iter()
            .map(|(subject, reason)| format!("{subject}: {reason}"))
            .collect();
        f.write_str(&texts.join("; "))
    }
}

/// Returns whether a restart would make a problem worse. That applies to a node that is down, to the cluster as a
/// whole, and to the components that a failover needs. Other problems are fixed by a restart or unaffected by it.
fn blocks_restart(subject: &str) -> bool {
    match subject.split_once('/') {
        Some((_, component)) => matches!(component, "raft" | "postgres" | "store"),
        None => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_problems_that_a_restart_worsens_block_it() {
        let cause = |subject: &str| json!({"what": subject, "why": "it is so"});
        let status =
            json!({"causes": [cause("node1/archive"), cause("node2/clock"), cause("node3/postgres"), cause("node4")]});
        let causes = Problems::of(&status);
        assert_eq!(
            causes.filter(blocks_restart).to_string(),
            "node3/postgres: it is so; node4: it is so"
        );
        assert!(causes.contains("node2/clock") && !causes.contains("node2"));
    }
}
