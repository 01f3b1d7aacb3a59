//! Commands that control where the Raft leader and the PostgreSQL primary run.

use std::time::Instant;

use anyhow::{Result, bail};
use serde_json::json;

use super::NodeArgs;

pub(super) async fn set_active(node: &NodeArgs, name: &str) -> Result<()> {
    let (config, admin) = node.connect()?;
    let target = admin.inspect().await?.node(name)?.clone();
    let started = Instant::now();
    admin.make_active(&target).await?;
    let elapsed = started.elapsed();
    super::virtual_ip::forget_failures(&config, &admin).await?;
    node.print_result(
        &json!({"active": name, "id": target.id, "milliseconds": elapsed.as_millis() as u64}),
        &format!("{name} is the active node ({} ms)", elapsed.as_millis()),
    );
    Ok(())
}

pub(super) async fn set_failover_paused(node: &NodeArgs, is_paused: bool) -> Result<()> {
    let (config, admin) = node.connect()?;
    if is_paused && config.external_database.is_some() {
        bail!("cannot pause failover: Conclave does not fail over an external database");
    }
    admin.set_failover_paused(is_paused).await?;
    let text = match is_paused {
        true => "automatic failover is paused; run `conclave cluster failover resume` to end this",
        false => "automatic failover is enabled",
    };
    node.print_result(&json!({"failover_paused": is_paused}), text);
    Ok(())
}
