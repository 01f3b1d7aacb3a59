//! Cuts a node off from its peers with nftables. The kernel ends the partition, even if every process has died.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_cluster_state::{ClusterState, NodeId, NodeRecord};
use conclave_runtime::Tasks;
use tokio::process::Command;

/// The rules that drop one node's cluster traffic. The ports for clients stay open.
pub(crate) struct Partition {
    table: String,
    /// The blocked connections, as `CLIENT . SERVER . PORT`.
    elements: Vec<String>,
}

impl Partition {
    pub(crate) fn of_node(state: &ClusterState, me: NodeId) -> Result<Self> {
        let own = state.nodes().get(&me).context("this node is not a member")?;
        let address = |node: &NodeRecord| {
            node.address
                .parse::<Ipv4Addr>()
                .with_context(|| format!("{} has no IPv4 address", node.name))
        };
        let mut elements = Vec::new();
        for peer in state.nodes().values().filter(|peer| peer.id != me) {
            for (client, server) in [(own, peer), (peer, own)] {
                let (from, to, ports) = (address(client)?, address(server)?, &server.ports);
                elements.extend(
                    [ports.peer, ports.gossip, ports.database, ports.files]
                        .map(|port| format!("{from} . {to} . {port}")),
                );
            }
        }
        ensure!(!elements.is_empty(), "this node has no peers");
        Ok(Self {
            table: format!("ip conclave_drill_{}", std::process::id()),
            elements,
        })
    }

    pub(crate) async fn check_support() -> Result<()> {
        nft("list tables")
            .await
            .context("cut requires root and the nftables package; freeze requires neither")
    }

    /// Drops the traffic for `duration`, and removes the expired rules afterwards.
    pub(crate) async fn start(self, duration: Duration, tasks: &Tasks) -> Result<()> {
        let (table, elements, milliseconds) = (self.table, self.elements.join(", "), duration.as_millis());
        let rules = "ip saddr . ip daddr . th dport @cut drop; ip daddr . ip saddr . th sport @cut drop;";
        nft(&format!(
            "table {table} {{
                set cut {{ type ipv4_addr . ipv4_addr . inet_service; timeout {milliseconds}ms; elements = {{ {elements} }}; }}
                chain input {{ type filter hook input priority raw; {rules} }}
                chain output {{ type filter hook output priority raw; {rules} }}
            }}"
        ))
        .await?;
        let shutdown = tasks.shutdown();
        tasks.spawn("drill partition", async move {
            shutdown.sleep(duration).await;
            if let Err(error) = nft(&format!("delete table {table}")).await {
                tracing::warn!(table, "failed to delete a drill's expired nftables rules: {error:#}");
            }
        });
        Ok(())
    }
}

async fn nft(commands: &str) -> Result<()> {
    let output = Command::new("nft")
        .arg(commands)
        .output()
        .await
        .context("failed to run nft")?;
    ensure!(
        output.status.success(),
        "nft: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}
