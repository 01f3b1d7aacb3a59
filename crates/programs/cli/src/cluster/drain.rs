//! `conclave cluster drain` and `undrain`.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use conclave_status::{ClusterStatus, NodeReport};
use serde_json::json;

use super::NodeArgs;
use super::status::fetch_status;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) async fn drain(node: &NodeArgs, name: &str, timeout: Option<u64>) -> Result<()> {
    let (config, admin) = node.connect()?;
    let started = Instant::now();
    let inspection = admin.inspect().await?;
    let record = inspection.node(name)?;
    let id = record.id;
    let was_drained = inspection.drained.contains(&id);
    let print_result = |changed: bool, text: &str| {
        let milliseconds = started.elapsed().as_millis() as u64;
        node.print_result(
            &json!({"drained": name, "milliseconds": milliseconds, "changed": changed}),
            text,
        );
    };
    if was_drained && !record.alive {
        print_result(false, &format!("{name} is already drained, and is not running"));
        return Ok(());
    }
    let mut changed = !was_drained;
    let report = |text: &str| {
        if !node.is_json() {
            eprintln!("{text}");
        }
    };
    if !was_drained {
        admin.set_drained(id, true).await?;
    }
    if !inspection
        .nodes
        .iter()
        .any(|other| other.id != id && other.alive && !inspection.drained.contains(&other.id))
    {
        report("no other node can take work, so executions wait until a node is undrained");
    }
    let moving = super::virtual_ip::wait_until_moved_from(&config, name);
    let time_limit = timeout.map_or(Duration::MAX, Duration::from_secs);
    let moved = tokio::time::timeout(time_limit, moving).await;
    moved.context("timed out waiting for the virtual IP to move. The node stays drained: run this command again")??;
    if inspection.leader == Some(id) || inspection.is_primary(id) {
        match inspection.successor(id) {
            Some(successor) => {
                report(&format!("making {} the active node …", successor.name));
                admin.make_active(&successor).await?;
                changed = true;
            }
            None => report(&format!(
                "no other node can become active, so the API is unavailable while {name} is down"
            )),
        }
    }
    let mut last = String::new();
    loop {
        let remaining = match fetch_status(&config).await {
            Ok(status) => remaining_work(&status, name),
            Err(error) => Some(format!("the cluster's status: {error:#}")),
        };
        let Some(remaining) = remaining else { break };
        if timeout.is_some_and(|seconds| started.elapsed().as_secs() >= seconds) {
            bail!(
                "timed out waiting for {remaining}. The node stays drained: run this command again, \
                 or `conclave cluster undrain {name}`"
            );
        }
        if remaining != last {
            report(&format!("waiting for {remaining} …"));
            last = remaining;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let status = fetch_status(&config).await?;
    let holder = status
        .virtual_ip
        .as_ref()
        .and_then(|virtual_ip| virtual_ip.holder.as_deref());
    let verdict = if !status.can_spare(id) {
        "but the cluster cannot spare it, so writes will stop while it is down"
    } else if holder == Some(name) {
        "but no other node can take the virtual IP, so that stops working while it is down"
    } else {
        "and can be stopped"
    };
    let text = format!("{name} is drained {verdict}; afterwards, run `conclave cluster undrain {name}`");
    print_result(changed, &text);
    Ok(())
}

/// Describes the work that would be interrupted or lost if the node stopped now.
fn remaining_work(status: &ClusterStatus, name: &str) -> Option<String> {
    let report = status.report(name);
    let Some(work) = report.and_then(NodeReport::executor) else {
        return Some(format!("{name}, which is not responding"));
    };
    if !work.is_drained_and_idle() {
        let operations = work.operations + work.waiting;
        return Some(format!(
            "{operations} operations and {} executions on {name}",
            work.running
        ));
    }
    // An upgrade of the machine may replace RabbitMQ, which then starts with empty queues.
    let is_delivering = report?.parts.broker.as_ref()?.health.healthy;
    let backlog = report?.broker_backlog()?;
    (is_delivering && backlog > 0).then(|| format!("{backlog} logs and events in the broker of {name}"))
}

pub(super) async fn undrain(node: &NodeArgs, name: &str) -> Result<()> {
    let (_, admin) = node.connect()?;
    let inspection = admin.inspect().await?;
    let id = inspection.node(name)?.id;
    let was_drained = inspection.drained.contains(&id);
    if was_drained {
        admin.set_drained(id, false).await?;
    }
    let (changed, text) = if inspection.data_nodes.is_replaced(id) {
        (
            false,
            format!("{name} takes no work, because another node has replaced it"),
        )
    } else if was_drained {
        (true, format!("{name} takes work again"))
    } else {
        (false, format!("{name} was not drained"))
    };
    node.print_result(&json!({"undrained": name, "changed": changed}), &text);
    Ok(())
}
