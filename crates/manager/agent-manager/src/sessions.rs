//! Handles heartbeats: grants each agent's session to one process, and sends that process its document.

use std::time::Duration;

use conclave_agent_protocol::{Heartbeat, HeartbeatResponse, RuntimeSettings};
use conclave_attempts::{AgentSession, HolderState, KnownEndpoints, SessionVerdict};
use conclave_net::sha256_hex;
use conclave_secrets::SecretError;
use conclave_store::{AgentHeartbeat, AgentRow, StoreError};
use serde_json::json;

use crate::registration::stored_settings;
use crate::{AgentManager, AgentManagerError};

/// A heartbeat may be stored this long after its process has ended.
const HEARTBEAT_DELAY: Duration = Duration::from_secs(5);
const VERSION_LENGTH: usize = 16;

/// Returns a fingerprint of each certificate in a PEM bundle.
pub fn authority_fingerprints(pem: &str) -> impl Iterator<Item = String> {
    let certificates = pem.split("-----END CERTIFICATE-----").map(str::trim);
    certificates
        .filter(|certificate| !certificate.is_empty())
        .map(|certificate| sha256_hex(certificate.as_bytes()))
}

impl AgentManager {
    /// Records an agent's heartbeat, and returns its document and the tasks that may continue.
    ///
    /// # Errors
    /// [`AgentManagerError::InvalidCredentials`] if the account or password is wrong, and [`StoreError::Conflict`] if
    /// another process holds the session.
    pub async fn heartbeat(&self, heartbeat: &Heartbeat) -> Result<HeartbeatResponse, AgentManagerError> {
        let store = &self.options.store;
        let agent = self.authenticate(&heartbeat.queue, heartbeat.password.expose()).await?;
        let mut session = self.acquire_session(&agent, heartbeat).await?;

        let settings = match stored_settings(&self.options.secrets, &agent).await {
            // A snapshot has brought the agent from a cluster with other keys, so it keeps the settings that it has.
            Err(AgentManagerError::Secret(SecretError::Unreadable(_))) => None,
            settings => Some(RuntimeSettings::of(&settings?)),
        };
        let mut cluster = self.cluster(heartbeat.network.as_deref());
        if cluster.rest_host.is_empty() && settings.is_some() {
            // The network has been removed, but this heartbeat shows that the agent's addresses still work.
            cluster = self.cluster_at(agent.session.known.addresses.iter().cloned().collect());
        }
        if cluster.rest_host.is_empty() {
            cluster = self.cluster(None);
        }
        // Viewers see the version. The password keeps them from testing guesses of the environment against it.
        let document = json!([cluster, settings, heartbeat.password.expose()]);
        let mut version = sha256_hex(document.to_string().as_bytes());
        version.truncate(VERSION_LENGTH);
        let content = KnownEndpoints {
            addresses: cluster.rest_host.iter().cloned().collect(),
            authorities: authority_fingerprints(&cluster.authorities).collect(),
        };
        let status = heartbeat.status.as_ref();
        let acknowledged = match status {
            Some(status) => status.document_version.clone(),
            // An agent of version 0.4 stores each response before it sends its next heartbeat.
            None => session.document_version.clone(),
        };
        session.send_document(&version, content, acknowledged.as_deref());

        let accepted = AgentHeartbeat {
            session: &session,
            version: &heartbeat.version,
            system: &heartbeat.system,
            interval: status.map(|status| status.interval.max(1).into()),
            has_broker: status.map(|status| status.has_broker),
        };
        if !store.agent_heartbeat(&agent, accepted).await? {
            return Err(AgentManagerError::Failed("the agent's session has just changed".into()));
        }
        if session.known != agent.session.known {
            self.roster_changed.notify_one();
        }
        let mut tasks = store.remote_tasks_open(&agent.queue).await?;
        tasks.retain(|task| task.should_run);
        Ok(HeartbeatResponse {
            cluster,
            settings,
            document_version: Some(version),
            wanted: tasks.iter().map(|task| task.offer.id.0).collect(),
        })
    }

    async fn acquire_session(&self, agent: &AgentRow, heartbeat: &Heartbeat) -> Result<AgentSession, StoreError> {
        let host = heartbeat.status.as_ref().map(|status| &status.host);
        let holder = self.holder_state(agent, heartbeat).await;
        let name = &agent.name;
        let store = &self.options.store;
        match agent.session.admit(&heartbeat.incarnation, host, holder) {
            SessionVerdict::Granted => {
                let mut session = agent.session.clone();
                session.grant(&heartbeat.incarnation, host);
                Ok(session)
            }
            SessionVerdict::Wait => {
                store.agent_refuse(&agent.queue, None).await?;
                Err(StoreError::Conflict(format!(
                    "agent {name} last ran with another address or machine ID; waiting for its session to expire"
                )))
            }
            SessionVerdict::Duplicate => {
                let address = host.map_or("an unknown address", |host| host.address.as_str());
                if agent.duplicate_host.is_none() {
                    tracing::warn!(agent = name, tenant = %agent.tenant, address, "refused a duplicate of an agent");
                }
                store.agent_refuse(&agent.queue, Some(address)).await?;
                Err(StoreError::Conflict(format!(
                    "agent {name} belongs to another host. If this host is a copy, run `cfy-agent daemons delete` on \
                     it; if it replaces the original, reinstall the agent"
                )))
            }
        }
    }

    /// Finds out whether the session's holder runs beside the sender of a heartbeat.
    async fn holder_state(&self, agent: &AgentRow, heartbeat: &Heartbeat) -> HolderState {
        let Some(holder) = &agent.incarnation else {
            return HolderState::Expired;
        };
        let uptime = Duration::from_secs(heartbeat.status.as_ref().map_or(0, |status| status.uptime));
        let silence = agent.since_last_seen.unwrap_or_default();
        let has_overlapped = agent.has_api && silence + HEARTBEAT_DELAY < uptime;
        if *holder == heartbeat.incarnation || has_overlapped {
            return HolderState::Running;
        }
        let has_responded = match self.ping(&agent.queue).await {
            Some(reply) if reply.incarnation.is_some() => reply.incarnation == agent.incarnation,
            // An agent of version 0.4 does not identify itself, so the reply may be the sender's own.
            Some(_) => agent.has_api,
            None => false,
        };
        // After an outage of the managers, the holder gets a whole timeout to return.
        let is_excused = self.started_at.elapsed() < agent.timeout;
        if has_responded {
            HolderState::Running
        } else if agent.has_api || is_excused {
            HolderState::Silent
        } else {
            HolderState::Expired
        }
    }
}
