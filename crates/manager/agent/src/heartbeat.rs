//! Sends the heartbeats that hold the agent's session, and applies the documents in their responses.

use std::time::Duration;

use conclave_agent_protocol::{AgentStatus, ClusterEndpoints, Heartbeat, HeartbeatResponse, HostIdentity};
use conclave_messaging::BrokerAddress;
use conclave_net::{CaBundle, sha256_hex};
use conclave_runtime::Backoff;
use conclave_worker::{ManagerClient, ManagerError, ManagerRequest};
use tokio::net::UdpSocket;

use crate::AgentError;
use crate::daemon_config::DaemonConfig;
use crate::worker::{Agent, ExitReason, lock, ordered_hosts};

const MIN_DELAY: Duration = Duration::from_millis(200);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(8);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The configuration on disk, and the version of the managers' document that it contains.
pub(crate) struct StoredDocument {
    pub(crate) config: DaemonConfig,
    pub(crate) version: Option<String>,
}

/// Returns the host's operating system, such as `debian 12`.
fn os_name() -> String {
    let release = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    let field = |name| {
        release
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .map(|value: &str| value.trim_matches('"'))
    };
    format!(
        "{} {}",
        field("ID=").unwrap_or("linux"),
        field("VERSION_ID=").unwrap_or_default()
    )
    .trim()
    .to_owned()
}

/// Returns the local address of the route to a manager. Connecting a UDP socket sends no packet.
async fn local_address(host: &str, port: u16) -> Option<String> {
    let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, conclave_net::resolve(host));
    for manager in lookup.await.ok()?.ok()? {
        let any_address = if manager.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        if let Ok(socket) = UdpSocket::bind(any_address).await
            && socket.connect((manager, port)).await.is_ok()
        {
            return Some(socket.local_addr().ok()?.ip().to_string());
        }
    }
    None
}

async fn host_identity(cluster: &ClusterEndpoints) -> HostIdentity {
    let machine_id = std::fs::read("/etc/machine-id").map(|id| sha256_hex(&id));
    let mut address = None;
    for host in &cluster.rest_host {
        address = local_address(host, cluster.rest_port).await;
        if address.is_some() {
            break;
        }
    }
    HostIdentity {
        machine_id: machine_id.unwrap_or_default(),
        address: address.unwrap_or_default(),
    }
}

impl Agent {
    pub(crate) async fn heartbeat_loop(&self) {
        let period = Duration::from_secs(self.config.settings.heartbeat.into());
        let mut backoff = Backoff::new(MIN_DELAY, period.min(MAX_RETRY_DELAY));
        let mut failures = 0_u64;
        loop {
            let delay = match self.send_heartbeat(&self.managers).await {
                Ok(()) => {
                    failures = 0;
                    backoff.reset();
                    self.restart_after_update();
                    period
                }
                Err(error) => {
                    failures += 1;
                    if failures.is_power_of_two() {
                        tracing::warn!(%error, failures, "the managers are not acknowledging heartbeats");
                    }
                    if matches!(error, AgentError::Manager(ManagerError::Rejected { status: 409, .. })) {
                        self.give_up_session();
                    }
                    backoff.next_delay()
                }
            };
            let triggered = tokio::time::timeout(delay, self.heartbeat_trigger.notified());
            let _woken_or_elapsed = tokio::join!(triggered, tokio::time::sleep(MIN_DELAY));
        }
    }

    /// Stops everything that only the session's holder may do.
    fn give_up_session(&self) {
        self.brokers.send_replace(Vec::new());
        self.monitoring.buffer.clear();
        lock(&self.running).values().for_each(|task| task.cancel.fire());
    }

    /// Sends a heartbeat to `managers`, and switches to the cluster that the response describes. Cancels the running
    /// tasks that the response does not list.
    pub(crate) async fn send_heartbeat(&self, managers: &ManagerClient) -> Result<(), AgentError> {
        let mut document = self.document.lock().await;
        let host = host_identity(&document.config.cluster).await;
        let status = AgentStatus {
            host,
            uptime: self.started_at.elapsed().as_secs(),
            interval: self.config.settings.heartbeat,
            has_broker: self.link.borrow().is_some(),
            document_version: document.version.clone(),
        };
        let heartbeat = Heartbeat {
            queue: self.config.settings.queue.clone(),
            password: self.config.settings.broker_pass.clone(),
            incarnation: self.incarnation.clone(),
            version: env!("CARGO_PKG_VERSION").into(),
            system: os_name(),
            network: self.config.settings.network.clone(),
            status: Some(status),
        };
        let running_tasks = lock(&self.running).clone();
        let request = ManagerRequest::post("/agent/heartbeat", &heartbeat)?;
        let response: HeartbeatResponse = serde_json::from_slice(&managers.send(&request, Duration::ZERO).await?)?;
        for (id, task) in &running_tasks {
            if !response.wanted.contains(id) {
                task.cancel.fire();
            }
        }
        self.apply_document(&mut document, response)
    }

    fn apply_document(&self, stored: &mut StoredDocument, response: HeartbeatResponse) -> Result<(), AgentError> {
        let mut config = stored.config.clone();
        config.cluster = response.cluster;
        if let Some(settings) = response.settings {
            settings.apply_to(&mut config.settings);
        }
        let hosts = ordered_hosts(&config.settings.queue, &config.cluster);
        if config.cluster != stored.config.cluster || config.settings != stored.config.settings {
            let authorities = CaBundle::new(&config.cluster.authorities)?;
            config.save()?;
            self.managers.access.authorities.replace(&authorities);
            self.managers.access.replace_hosts(hosts.clone());
            stored.config = config;
            tracing::info!(?hosts, "the agent's addresses, certificates or settings have changed");
        }
        if stored.version != response.document_version {
            stored.version = response.document_version;
            // A command may be waiting for the acknowledgement.
            self.heartbeat_trigger.notify_one();
        }
        if stored.config.settings != self.config.settings {
            self.exit.send_modify(|exit| *exit = exit.or(Some(ExitReason::Restart)));
            return Ok(());
        }
        let broker = |host: String| BrokerAddress {
            name: host.clone(),
            host,
            port: stored.config.cluster.broker_port,
        };
        self.brokers.send_replace(hosts.into_iter().map(broker).collect());
        Ok(())
    }
}
