//! Drains a node during its restart, because the code of a custom workflow exits with its manager.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use conclave_cluster_state::NodeRecord;
use conclave_consensus::AdminClient;
use serde_json::Value;

use super::restart::{POLL_INTERVAL, RESPONSE_TIMEOUT, RollingRestart, node_report};

/// Interval between checks of a node's executions.
const CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// Interval between progress reports. The console regards a restart without recent progress as interrupted.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

/// The node that the restart has drained, and must undrain even if it fails or is interrupted.
#[derive(Default)]
pub(super) struct TemporaryDrain(RefCell<Option<NodeRecord>>);

impl TemporaryDrain {
    async fn begin(&self, admin: &AdminClient, record: &NodeRecord) -> Result<()> {
        // The node is recorded first, because a request without a response may still take effect.
        if self.0.replace(Some(record.clone())).is_none() {
            set_drained(admin, record, true).await?;
        }
        Ok(())
    }

    /// Undrains the node. Returns whether there was one.
    pub(super) async fn end(&self, admin: &AdminClient) -> Result<bool> {
        let Some(record) = self.0.borrow().clone() else {
            return Ok(false);
        };
        let name = &record.name;
        set_drained(admin, &record, false)
            .await
            .with_context(|| format!("failed to undrain {name}; run `conclave cluster undrain {name}`"))?;
        self.0.take();
        Ok(true)
    }
}

async fn set_drained(admin: &AdminClient, record: &NodeRecord, is_drained: bool) -> Result<()> {
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    loop {
        match admin.set_drained(record.id, is_drained).await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            result => return Ok(result?),
        }
    }
}

impl RollingRestart<'_> {
    /// Drains a node and waits until it owns no execution. Built-in workflows move to other nodes immediately.
    pub(super) async fn wait_for_workflows(&self, record: &NodeRecord) -> Result<()> {
        let name = &record.name;
        let inspection = self.inspect().await?;
        let is_drained_by_operator = inspection.drained.contains(&record.id);
        let can_take_work = |other: &NodeRecord| other.id != record.id && !inspection.drained.contains(&other.id);
        let has_other_node = inspection.nodes.iter().any(can_take_work);
        let started = Instant::now();
        let mut next_progress = started;
        let mut was_idle = false;
        loop {
            // Another node may fail during a long wait, and this one must not restart then.
            let status = self.wait_healthy("a healthy cluster", |_| true).await?;
            if inspection
                .nodes
                .iter()
                .any(|node| predates_draining(&status, &node.name))
            {
                let text = format!("skipping the drain of {name}, because a node's release does not support it");
                self.print_progress(&text).await;
                return Ok(());
            }
            let executor = executor_details(&status, name);
            // Release 3 does not count custom workflows, so each of its executions may be one.
            let custom_workflows = executor.get("custom_workflows").unwrap_or(&executor["running"]);
            let has_custom_workflows = custom_workflows.as_u64().is_some_and(|count| count > 0);
            let is_drained = executor["drained"] == true;
            let is_idle = is_drained && executor["running"] == 0;
            // The second check finds an execution that the node was claiming when it was drained.
            if is_idle && was_idle {
                return Ok(());
            }
            was_idle = is_idle;
            if self
                .workflow_timeout
                .is_some_and(|timeout| started.elapsed() >= timeout)
            {
                self.print_progress(&format!("no longer waiting for custom workflows on {name}"))
                    .await;
                return Ok(());
            }
            if has_custom_workflows && !has_other_node {
                // A workflow may wait for executions that it starts, and only this node can run them.
                self.drain.end(&self.admin).await?;
            } else if !is_drained_by_operator {
                self.drain.begin(&self.admin, record).await?;
            }
            let is_waiting = has_custom_workflows || (is_drained && !is_idle);
            if is_waiting && Instant::now() >= next_progress {
                self.print_progress(&format!("waiting for custom workflows on {name}"))
                    .await;
                next_progress = Instant::now() + PROGRESS_INTERVAL;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Lets a restarted node take work again, unless the operator had drained it.
    pub(super) async fn undrain(&self, record: &NodeRecord) -> Result<()> {
        if !self.drain.end(&self.admin).await? {
            return Ok(());
        }
        let takes_work = |status: &Value| executor_details(status, &record.name)["drained"] != true;
        self.wait_healthy(&format!("{} to take work again", record.name), takes_work)
            .await?;
        Ok(())
    }
}

fn executor_details<'a>(status: &'a Value, name: &str) -> &'a Value {
    &node_report(status, name)["parts"]["executor"]["details"]
}

/// Returns whether a node's release ignores drains. It would disagree with the others about the owners of executions.
fn predates_draining(status: &Value, name: &str) -> bool {
    !node_report(status, name).is_null() && executor_details(status, name)["drained"].is_null()
}
