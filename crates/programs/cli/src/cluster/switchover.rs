//! Commands that control where the Raft leader and the PostgreSQL primary run.

use std::time::Instant;

use anyhow::{Result, bail};
use serde_json::json;

use super::NodeArgs;

pub(super) async fn set_active(node: &NodeArgs, name: &str) -> Result<()> {
    let (config, admin) = node.connect()?;
    let inspection = admin.inspect().await?;
    let target = inspection.node(name)?;
    let has_primary = inspection.is_primary(target.id) || inspection.database.replication_config.is_none();
    let changed = !has_primary || inspection.leader != Some(target.id);
    let started = Instant::now();
    if changed {
        admin.make_active(target).await?;
    }
    let elapsed = started.elapsed();
    super::virtual_ip::forget_failures(&config, &admin).await?;
    let milliseconds = elapsed.as_millis() as u64;
    let text = match changed {
        true => format!("{name} is the active node ({milliseconds} ms)"),
        false => format!("{name} is already the active node"),
    };
    node.print_result(
        &json!({"active": name, "id": target.id, "milliseconds": milliseconds, "changed": changed}),
        &text,
    );
    Ok(())
}

pub(super) async fn set_failover_paused(node: &NodeArgs, is_paused: bool) -> Result<()> {
    let (config, admin) = node.connect()?;
    if is_paused && config.external_database.is_some() {
        bail!("cannot pause failover: Conclave does not fail over an external database");
    }
    let changed = admin.inspect().await?.is_failover_paused != Some(is_paused);
    if changed {
        admin.set_failover_paused(is_paused).await?;
    }
    let text = match is_paused {
        true => "automatic failover is paused; run `conclave cluster failover resume` to end this",
        false => "automatic failover is enabled",
    };
    node.print_result(&json!({"failover_paused": is_paused, "changed": changed}), text);
    Ok(())
}
