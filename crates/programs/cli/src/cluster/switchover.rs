//! Planned switchover of the Raft leader and the PostgreSQL primary.

use std::time::Instant;

use anyhow::Result;
use serde_json::json;

use super::NodeArgs;

pub(super) async fn set_active(node: &NodeArgs, name: &str) -> Result<()> {
    let (_, admin) = node.connect()?;
    let target = admin.inspect().await?.node(name)?.clone();
    let started = Instant::now();
    admin.make_active(&target).await?;
    let elapsed = started.elapsed();
    node.print_result(
        &json!({"active": name, "id": target.id, "milliseconds": elapsed.as_millis() as u64}),
        &format!("{name} is the active node ({} ms)", elapsed.as_millis()),
    );
    Ok(())
}
