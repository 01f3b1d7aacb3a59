//! Contacts the listed machines until one admits this node, or this node must create the cluster.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use conclave_config::NodeConfig;
use conclave_consensus::{
    ConsensusError, JoinAddresses, JoinOptions, JoinStep, JoinedCluster, ReplacementPolicy, WaitingListener, discover,
    join_with_policy,
};
use conclave_net::{JoinSecret, ReusableToken};
use conclave_node::doctor::{Verdict, examine_peer};

use super::options::{JoinPlan, Token, listen_address};
use crate::doctor::format_checks;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Whether the connections to a member are examined before the request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PeerChecks {
    Run,
    Skip,
}

pub(super) struct Attempts<'a> {
    config: &'a NodeConfig,
    plan: &'a JoinPlan,
    peer_checks: PeerChecks,
    started: Instant,
    last_reason: String,
}

impl<'a> Attempts<'a> {
    pub(super) fn new(config: &'a NodeConfig, plan: &'a JoinPlan, peer_checks: PeerChecks) -> Self {
        Self {
            config,
            plan,
            peer_checks,
            started: Instant::now(),
            last_reason: String::new(),
        }
    }

    /// Returns `None` if this machine must create the cluster.
    pub(super) async fn run(mut self) -> Result<Option<JoinedCluster>> {
        let plan = self.plan;
        loop {
            let mut policy = plan.policy.clone();
            let mut candidates = Vec::new();
            match &plan.token {
                Token::OneTime(secret) => {
                    let others = plan.addresses(self.config)?.others;
                    candidates.extend(others.into_iter().map(|peer| (peer, secret.clone())));
                }
                Token::Reusable(token) => {
                    let JoinStep::Join { members, responding } = self.find_cluster(token).await? else {
                        return Ok(None);
                    };
                    policy.responding = responding;
                    for (peer, ca_fingerprint) in members {
                        candidates.push((peer, token.join_secret(&ca_fingerprint)));
                    }
                }
            }
            let mut reasons = Vec::new();
            for (peer, secret) in candidates {
                match self.request_admission(peer, &secret, &policy).await {
                    Ok(joined) => return Ok(Some(joined)),
                    Err(ConsensusError::JoinPostponed(reason)) => reasons.push(reason),
                    Err(error) => return Err(error.into()),
                }
            }
            self.pause(reasons.join("\n")).await?;
        }
    }

    /// Returns [`JoinStep::Join`] or [`JoinStep::Bootstrap`].
    async fn find_cluster(&mut self, token: &ReusableToken) -> Result<JoinStep> {
        loop {
            let addresses = self.plan.addresses(self.config)?;
            let listener = WaitingListener::start(listen_address(self.config), token, &addresses).await;
            let listener = listener.context("failed to listen for the other machines")?;
            let step = self.poll(token, &addresses).await;
            if let Some(listener) = listener {
                listener.stop().await;
            }
            if let Some(step) = step? {
                return Ok(step);
            }
        }
    }

    /// Returns `None` if a name has begun or ceased to resolve to this machine.
    async fn poll(&mut self, token: &ReusableToken, addresses: &JoinAddresses) -> Result<Option<JoinStep>> {
        while self.plan.addresses(self.config)? == *addresses {
            match discover(token, addresses).await? {
                JoinStep::Wait(reason) => self.pause(reason).await?,
                JoinStep::GiveUp(reason) => bail!(
                    "no listed machine accepts the join token ({reason}). Check the addresses and the token, or add it \
                     on a member with `conclave cluster join-token create --token-file FILE`"
                ),
                step => return Ok(Some(step)),
            }
        }
        Ok(None)
    }

    async fn request_admission(
        &self,
        peer: String,
        secret: &JoinSecret,
        policy: &ReplacementPolicy,
    ) -> Result<JoinedCluster, ConsensusError> {
        if self.peer_checks == PeerChecks::Run {
            self.check_peer(&peer).await?;
        }
        let options = JoinOptions {
            data_dir: self.config.data_dir.clone(),
            node_name: self.config.node.name.clone(),
            address: self.config.node.address.to_string(),
            ports: conclave_node::advertised_ports(self.config),
            token: secret.text().into(),
            peer,
            replaces: self.plan.replaces.clone(),
        };
        join_with_policy(&options, policy).await
    }

    /// A failed check may pass later, for example when the clock has been synchronized after the boot.
    async fn check_peer(&self, peer: &str) -> Result<(), ConsensusError> {
        let host = conclave_net::split_host_port(peer).map_or(peer, |(host, _)| host);
        let mut checks = examine_peer(self.config, host).await;
        checks.retain(|check| check.verdict != Verdict::Ok);
        let findings = format_checks(&checks);
        if checks.iter().any(|check| check.verdict == Verdict::Failed) {
            let reason = format!("the connection to {host} has failed a check:\n{findings}");
            return Err(ConsensusError::JoinPostponed(reason));
        }
        if !checks.is_empty() {
            eprintln!("{findings}");
        }
        Ok(())
    }

    /// Waits for the next attempt, or fails with `reason` if the time is up.
    async fn pause(&mut self, reason: String) -> Result<()> {
        match self.plan.timeout {
            Some(Duration::ZERO) => bail!(reason),
            Some(timeout) if self.started.elapsed() >= timeout => {
                bail!("failed to join within {} s: {reason}", timeout.as_secs())
            }
            _ => {}
        }
        if reason != self.last_reason {
            eprintln!("waiting to join: {reason}");
            self.last_reason = reason;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        Ok(())
    }
}
