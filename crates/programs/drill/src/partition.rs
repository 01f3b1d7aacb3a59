//! Drops all or some of a node's cluster traffic with nftables. The rules expire within seconds unless the manager
//! renews them, so the kernel ends the fault even if every process has died.

use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_cluster_state::{ClusterState, NodeId, NodeRecord};
use tokio::process::Command;

use crate::lease::LEASE_TTL;

/// A renewal also restores the rules after a reload of the firewall.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);

/// The rules that drop one node's cluster traffic. The ports for clients stay open.
pub(crate) struct Partition {
    /// The blocked connections: client, server and port.
    connections: BTreeSet<(IpAddr, IpAddr, u16)>,
    /// The share of the incoming packets that is dropped. Without it, all traffic is dropped.
    loss_percent: Option<u8>,
    table: String,
}

impl Partition {
    pub(crate) async fn of_node(state: &ClusterState, me: NodeId, loss_percent: Option<u8>) -> Result<Self> {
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
            connections,
            loss_percent,
            table: format!("inet conclave_drill_{}", uuid::Uuid::now_v7().simple()),
        })
    }

    pub(crate) async fn check_support() -> Result<()> {
        nft("list tables")
            .await
            .context("cut and loss require root and the nftables package; freeze requires neither")
            .map(drop)
    }

    /// Renews the rules until `end` returns, and removes them. It keeps the count of the dropped packets current.
    pub(crate) async fn keep_until(&self, end: impl Future<Output = ()>, dropped_packets: &AtomicU64) -> Result<()> {
        let mut end = std::pin::pin!(end);
        // A renewal is never cancelled, so that none can follow the removal.
        while tokio::time::timeout(RENEWAL_INTERVAL, &mut end).await.is_err() {
            match self.renew_and_count().await {
                Ok(count) => dropped_packets.store(count, Ordering::Relaxed),
                Err(error) => tracing::warn!("failed to renew a drill's nftables rules; retrying: {error:#}"),
            }
        }
        // Adding the table first makes the deletion idempotent.
        let table = &self.table;
        nft(&format!("add table {table}; delete table {table}")).await.map(drop)
    }

    async fn renew_and_count(&self) -> Result<u64> {
        self.renew().await?;
        let listing = nft(&format!("list counter {} dropped", self.table)).await?;
        let mut words = listing.split_whitespace().skip_while(|word| *word != "packets");
        words
            .nth(1)
            .context("nft did not list the counter")?
            .parse()
            .map_err(Into::into)
    }

    /// Adds the rules, or extends their lifetime, in one transaction.
    pub(crate) async fn renew(&self) -> Result<()> {
        let table = &self.table;
        let mut commands = vec![format!("add table {table}"), format!("add counter {table} dropped")];
        for chain in ["input", "output"] {
            commands.push(format!(
                "add chain {table} {chain} {{ type filter hook {chain} priority raw; }}"
            ));
            commands.push(format!("flush chain {table} {chain}"));
        }
        commands.extend(self.family_commands(true, "ip", "ipv4_addr"));
        commands.extend(self.family_commands(false, "ip6", "ipv6_addr"));
        nft(&commands.join("\n")).await.map(drop)
    }

    fn family_commands(&self, is_ipv4: bool, ip: &str, kind: &str) -> Vec<String> {
        let table = &self.table;
        let connections = self
            .connections
            .iter()
            .filter(|(client, ..)| client.is_ipv4() == is_ipv4);
        let elements: Vec<String> = connections
            .map(|(client, server, port)| format!("{client} . {server} . {port}"))
            .collect();
        if elements.is_empty() {
            return Vec::new();
        }
        let timeout = LEASE_TTL.get().as_millis();
        let mut commands = vec![
            format!("add set {table} cut_{ip} {{ type {kind} . {kind} . inet_service; timeout {timeout}ms; }}"),
            format!("flush set {table} cut_{ip}"),
            format!("add element {table} cut_{ip} {{ {} }}", elements.join(", ")),
        ];
        // TCP immediately learns of a packet that its own machine drops, which does not resemble a lossy network.
        let (chains, selection) = match self.loss_percent {
            Some(percent) => (&["input"][..], format!("numgen random mod 100 < {percent}")),
            None => (&["input", "output"][..], String::new()),
        };
        for chain in chains {
            for (client, server, port) in [("saddr", "daddr", "dport"), ("daddr", "saddr", "sport")] {
                commands.push(format!(
                    "add rule {table} {chain} {ip} {client} . {ip} {server} . th {port} @cut_{ip} {selection} \
                     counter name dropped drop"
                ));
            }
        }
        commands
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

async fn nft(commands: &str) -> Result<String> {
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
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
