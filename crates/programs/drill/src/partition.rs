//! Cuts a node off from its peers with nftables. The kernel ends the partition, even if every process has died.

use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_cluster_state::{ClusterState, NodeId, NodeRecord};
use conclave_runtime::Tasks;
use tokio::process::Command;

/// The rules that drop one node's cluster traffic. The ports for clients stay open.
pub(crate) struct Partition {
    table: String,
    /// The blocked connections: client, server and port.
    connections: BTreeSet<(IpAddr, IpAddr, u16)>,
}

impl Partition {
    pub(crate) async fn of_node(state: &ClusterState, me: NodeId) -> Result<Self> {
        let own = state.nodes().get(&me).context("this node is not a member")?;
        let ports = |node: &NodeRecord| {
            [
                node.ports.peer,
                node.ports.gossip,
                node.ports.database,
                node.ports.files,
            ]
        };
        let advertised = addresses(own).await?;
        let mut connections = BTreeSet::new();
        for peer in state.nodes().values().filter(|peer| peer.id != me) {
            for remote in addresses(peer).await? {
                let locals = advertised.iter().copied().chain(source_address(remote));
                for local in locals.filter(|local| local.is_ipv4() == remote.is_ipv4()) {
                    connections.extend(ports(peer).map(|port| (local, remote, port)));
                    connections.extend(ports(own).map(|port| (remote, local, port)));
                }
            }
        }
        ensure!(!connections.is_empty(), "this node has no peers");
        Ok(Self {
            table: format!("inet conclave_drill_{}", std::process::id()),
            connections,
        })
    }

    pub(crate) async fn check_support() -> Result<()> {
        nft("list tables")
            .await
            .context("cut requires root and the nftables package; freeze requires neither")
    }

    /// Drops the traffic for `duration`, and removes the expired rules afterwards.
    pub(crate) async fn start(self, duration: Duration, tasks: &Tasks) -> Result<()> {
        let table = self.table;
        let milliseconds = duration.as_millis();
        let mut sets = String::new();
        let mut rules = String::new();
        for (is_ipv4, ip, kind) in [(true, "ip", "ipv4_addr"), (false, "ip6", "ipv6_addr")] {
            let connections = self
                .connections
                .iter()
                .filter(|(client, ..)| client.is_ipv4() == is_ipv4);
            let elements: Vec<_> = connections
                .map(|(client, server, port)| format!("{client} . {server} . {port}"))
                .collect();
            if !elements.is_empty() {
                sets += &format!(
                    "set cut_{ip} {{ type {kind} . {kind} . inet_service; timeout {milliseconds}ms; \
                     elements = {{ {} }}; }}\n",
                    elements.join(", ")
                );
                rules += &format!(
                    "{ip} saddr . {ip} daddr . th dport @cut_{ip} drop; \
                     {ip} daddr . {ip} saddr . th sport @cut_{ip} drop; "
                );
            }
        }
        nft(&format!(
            "table {table} {{
                {sets}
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

async fn addresses(node: &NodeRecord) -> Result<Vec<IpAddr>> {
    conclave_net::resolve(&node.address)
        .await
        .with_context(|| format!("failed to resolve {}", node.address))
}

/// Returns the address from which this machine reaches another one. Behind NAT, it is not the advertised address.
fn source_address(remote: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(if remote.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    // Connecting a UDP socket sends no packets.
    socket.connect((remote, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(|source| !source.is_loopback())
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
