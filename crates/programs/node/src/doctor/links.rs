//! The checks for partial network faults between members: name resolution, packet size and packet loss.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use conclave_config::NodeConfig;
use conclave_gossip::carries_full_size_packets;
use conclave_net::{HttpsClient, NodeIdentity, PeerConnector, host_port};
use conclave_status::{CauseCode, ClusterStatus};
use futures::future::join_all;

use super::{Check, Verdict};

const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn examine(config: &NodeConfig, identity: &NodeIdentity, is_running: bool) -> Vec<Check> {
    let connector = match PeerConnector::new(identity) {
        Ok(connector) => connector,
        Err(error) => return vec![Check::new("node identity", Verdict::Failed, error.to_string())],
    };
    let check_member = async |(id, host): (u64, String)| {
        let mut checks = Vec::new();
        if host.parse::<IpAddr>().is_err() {
            let resolved = resolve(host.clone()).await;
            checks.push(Check::from_result(&format!("name {host}"), Verdict::Warning, resolved));
        }
        // The check of the ports reports a member that does not respond at all.
        if id != identity.node_id
            && let Some(has_arrived) = carries_full_size_packets(&connector, id, &host, config.ports.gossip).await
        {
            checks.push(packet_size_check(&host, has_arrived));
        }
        checks
    };
    let members = conclave_consensus::known_members(&config.data_dir, identity);
    let mut checks = join_all(members.into_iter().map(check_member)).await.concat();
    if is_running {
        let loss = packet_loss(config, identity).await;
        checks.push(Check::from_result("packet loss", Verdict::Warning, loss));
    }
    checks
}

pub(super) fn packet_size_check(host: &str, has_arrived: bool) -> Check {
    let name = format!("MTU to {host}");
    if has_arrived {
        return Check::new(name, Verdict::Ok, "full-size packets arrive");
    }
    let detail = "full-size packets are lost, although small ones arrive: correct the MTU, and allow ICMP";
    Check::new(name, Verdict::Failed, detail)
}

async fn resolve(name: String) -> Result<String> {
    let resolved = tokio::task::spawn_blocking(move || conclave_net::resolve_uncached(&name)).await?;
    let addresses = resolved.context("the node depends on the last known address until you repair DNS")?;
    let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    Ok(format!("resolves to {}", addresses.join(", ")))
}

/// Reads the packet loss from the running manager, because a useful measurement takes a minute.
async fn packet_loss(config: &NodeConfig, identity: &NodeIdentity) -> Result<String> {
    let address = host_port(&config.node.address, config.ports.status);
    let url = format!("https://{address}/v1/cluster/status");
    let request = axum::http::Request::get(url).body(bytes::Bytes::new().into())?;
    let response = HttpsClient::trusting(&identity.ca_bundle)?
        .send(request, STATUS_TIMEOUT)
        .await;
    let response = response.context("failed to fetch the status")?;
    let status: ClusterStatus = serde_json::from_slice(&response.body).context("failed to read the status")?;
    let causes = status.causes.iter().filter(|cause| cause.code == CauseCode::PacketLoss);
    let losses: Vec<String> = causes.map(|cause| format!("{}: {}", cause.what, cause.why)).collect();
    if !losses.is_empty() {
        bail!("{}", losses.join("; "));
    }
    Ok("no node reports any".to_owned())
}
