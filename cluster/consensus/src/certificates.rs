//! Renews this node's certificates: before they expire, when the cluster requests a rotation, and for each new
//! generation of member keys, which the leader starts. The leader also renews the CA.
//!
//! The CA keys are stored encrypted in the replicated state, and every member can decrypt them. A node therefore signs
//! its own certificates without contacting another node.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::{ClusterState, Command, NodeId, report_generation};
use conclave_net::{
    CA_RENEWAL_NOTICE, CaBundle, ClusterKey, Credentials, MemberKeys, NodeIdentity, new_key_and_request,
};
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, clock, run_blocking};
use tokio::time::Instant;

use crate::handle::PROPOSE_TIMEOUT;
use crate::key_generations::{self, NodeCertificates};
use crate::subscriptions::StateReceiver;
use crate::{Consensus, ConsensusError, Role};

/// Maximum time between checks, because the wall clock may be changed during a sleep.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// Delay before retrying after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The certificates are checked every 20 s, and again 30 s after a failure.
const MAX_RENEWAL_AGE: Duration = Duration::from_secs(180);
/// Minimum time between checks. Under load the state changes a thousand times a second.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Check interval while a key rotation waits for a leader, or for replication to a removed node to stop.
const ROTATION_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the previous member keys are still accepted after every member has the new ones. Some members learn of that
/// later than others.
const OLD_KEYS_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// How long this node still trusts a CA that no longer signs client-facing certificates. A broker presents its previous
/// certificate for two minutes.
const OLD_CA_GRACE_PERIOD: Duration = Duration::from_secs(300);

pub(crate) struct CertificateRenewer {
    identity: NodeIdentity,
    /// Directory in which the identity is stored.
    dir: PathBuf,
    consensus: Consensus,
    /// When this node first noticed that it trusts a CA that is no longer in use.
    retired_ca_since: Option<Instant>,
    /// The additional subject alternative names in the certificate that this process last signed.
    extra_names: Option<Vec<String>>,
    state: StateReceiver,
    /// The delay until the next check, unless the state changes first.
    delay: Duration,
}

impl Work for CertificateRenewer {
    async fn round(&mut self) -> RoundResult {
        if self.state.has_changed().is_err() {
            return Ok(Round::Stopped);
        }
        let state = Arc::clone(&self.state.borrow_and_update());
        self.delay = RETRY_INTERVAL;
        self.delay = self.step(state).await.map_err(|error| {
            let expiry = self.identity.credentials.validity().until;
            format!("failed to renew the certificates, which expire at {expiry}: {error}")
        })?;
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        let _changed_or_stopped = self.state.changed().await;
    }

    fn next_delay(&self) -> Option<Duration> {
        Some(self.delay)
    }
}

impl CertificateRenewer {
    pub(crate) fn start(identity: NodeIdentity, dir: PathBuf, consensus: Consensus, tasks: &Tasks) {
        let job = Job::new("certificate renewal")
            .min_delay(MIN_CHECK_INTERVAL)
            .max_age(MAX_RENEWAL_AGE);
        let renewer = Self {
            identity,
            dir,
            state: consensus.state(),
            consensus,
            retired_ca_since: None,
            extra_names: None,
            delay: MAX_CHECK_INTERVAL,
        };
        tasks.spawn_job(job, renewer);
    }

    /// Performs any renewal or rotation step that is due. Returns the delay until the next check if the state does not
    /// change first.
    async fn step(&mut self, state: Arc<ClusterState>) -> Result<Duration, ConsensusError> {
        let me = self.consensus.me();
        if state.facts().is_none() || !state.nodes().contains_key(&me) {
            return Ok(MAX_CHECK_INTERVAL);
        }
        let client_facing = self.identity.credentials.validity();
        let member = self.identity.member_keys.validity();
        let due = time_until(client_facing.renewal_time().min(member.renewal_time()));
        let latest = state.generation()?;
        let is_current = latest.is_none_or(|latest| latest.id == self.identity.member_keys.generations().current.id);
        let is_behind = !is_current || !state.has_generation(me)?;
        let authorities = key_generations::trusted_cas(&self.identity.cluster_key, &state)?;
        let (is_trusted, has_retired_ca) = self.identity.ca_bundle.starts_with(&authorities);
        let is_requested = state.certificate_generation() > self.identity.generation;
        let extra_names = state.certificate_names(me)?;
        // A certificate that was signed while the clock was ahead is not valid yet.
        let is_premature = client_facing.from.max(member.from) > clock::now();
        let is_due = due.is_zero() || is_premature;
        if is_due || is_requested || is_behind || !is_trusted || extra_names != self.extra_names {
            self.renew(Arc::clone(&state)).await?;
            self.extra_names = extra_names;
        }
        if is_behind {
            self.report_generation(me).await?;
        } else if self.identity.member_keys.has_previous() && state.is_generation_complete()? {
            tokio::time::sleep(OLD_KEYS_GRACE_PERIOD).await;
            self.install_identity(NodeIdentity {
                member_keys: self.identity.member_keys.without_previous()?,
                ..self.identity.clone()
            })
            .await?;
            tracing::info!("the previous member keys are no longer accepted");
            // A rotation that was waiting for this step is already in the state, so the next check runs immediately.
            return Ok(Duration::ZERO);
        } else if state.is_client_facing_ca_due()? {
            self.propose_as_leader(
                state,
                key_generations::switch_client_ca_command,
                "client-facing certificates are now signed by the new CA",
            )
            .await?;
            return Ok(ROTATION_POLL_INTERVAL);
        } else if state.is_generation_due()? {
            self.propose_as_leader(
                state,
                key_generations::next_generation_command,
                "rotating the member keys",
            )
            .await?;
            return Ok(ROTATION_POLL_INTERVAL);
        } else if time_until(self.identity.ca_bundle.signing_validity()?.until - CA_RENEWAL_NOTICE).is_zero() {
            self.propose_as_leader(
                state,
                key_generations::renew_client_ca_command,
                "renewed the CA; clients need the new ca.pem before the previous one expires",
            )
            .await?;
            return Ok(ROTATION_POLL_INTERVAL);
        }
        let distrust_in = self
            .distrust_retired_cas(is_trusted && has_retired_ca, &authorities)
            .await?;
        Ok(MAX_CHECK_INTERVAL.min(due).min(distrust_in))
    }

    /// Stops trusting retired CAs after a grace period. Returns the delay until the next check.
    async fn distrust_retired_cas(
        &mut self,
        has_retired_ca: bool,
        authorities: &str,
    ) -> Result<Duration, ConsensusError> {
        if !has_retired_ca {
            self.retired_ca_since = None;
            return Ok(MAX_CHECK_INTERVAL);
        }
        let since = *self.retired_ca_since.get_or_insert_with(Instant::now);
        let remaining = OLD_CA_GRACE_PERIOD.saturating_sub(since.elapsed());
        if remaining.is_zero() {
            self.install_identity(NodeIdentity {
                ca_bundle: CaBundle::new(authorities)?,
                ..self.identity.clone()
            })
            .await?;
            tracing::info!("the previous CA is no longer trusted");
            return Ok(MAX_CHECK_INTERVAL);
        }
        Ok(remaining)
    }

    /// Generates a new key and signs certificates for it.
    async fn renew(&mut self, state: Arc<ClusterState>) -> Result<(), ConsensusError> {
        let identity = self.identity.clone();
        let renewed = run_blocking(move || renewed_identity(identity, &state));
        self.install_identity(renewed.await?).await?;
        let generation = self.identity.generation;
        let until = self.identity.credentials.validity().until;
        tracing::info!(generation, %until, "certificates renewed");
        Ok(())
    }

    /// Stores the new identity on disk, then swaps it into every listener and connector of this process.
    async fn install_identity(&mut self, next: NodeIdentity) -> Result<(), ConsensusError> {
        let stored = next.clone();
        let dir = self.dir.clone();
        run_blocking(move || stored.store_credentials(&dir).map_err(ConsensusError::from)).await?;
        let current = &mut self.identity;
        // The CAs are replaced first, so that any local client that sees the new certificate already trusts its CA.
        current.ca_bundle.replace(&next.ca_bundle);
        current.credentials.replace(&next.credentials);
        current.member_keys.replace(&next.member_keys);
        current.generation = next.generation;
        Ok(())
    }

    /// Commits this node's current key generation and waits until the local state shows it.
    async fn report_generation(&self, me: NodeId) -> Result<(), ConsensusError> {
        let id = self.identity.member_keys.generations().current.id;
        self.consensus.propose(report_generation(me, &id)).await?;
        let mut state = self.consensus.state();
        let has_generation = |state: &Arc<ClusterState>| state.has_generation(me) == Ok(true);
        // If the wait times out, the next check reports the generation again.
        let _received = tokio::time::timeout(PROPOSE_TIMEOUT, state.wait_for(has_generation)).await;
        Ok(())
    }

    /// Proposes the command from `build_command`, but only if this node is the leader and the Raft log is replicated to
    /// current members only. Otherwise a removed node could receive and decrypt the new keys.
    async fn propose_as_leader(
        &mut self,
        state: Arc<ClusterState>,
        build_command: fn(&ClusterKey, &ClusterState) -> Result<Command, ConsensusError>,
        description: &'static str,
    ) -> Result<(), ConsensusError> {
        let raft = self.consensus.raft_status();
        let is_settled = raft
            .committed
            .is_some_and(|committed| committed >= raft.membership_index);
        if raft.role != Role::Leader || !is_settled || raft.members.keys().any(|id| !state.nodes().contains_key(id)) {
            return Ok(());
        }
        let cluster_key = self.identity.cluster_key.clone();
        let command = run_blocking(move || build_command(&cluster_key, &state)).await?;
        // A proposal fails during each failover, which must not delay the rotation by the whole retry interval.
        self.delay = ROTATION_POLL_INTERVAL;
        self.consensus
            .propose_in_term(raft.term, command, PROPOSE_TIMEOUT)
            .await?;
        tracing::info!("{description}");
        Ok(())
    }
}

/// Returns the identity with a new key, and with certificates for the node's current address.
pub(crate) fn renewed_identity(identity: NodeIdentity, state: &ClusterState) -> Result<NodeIdentity, ConsensusError> {
    let state = crate::addresses::with_pending_moves(&identity.addresses, state, 0);
    let (key, request) = new_key_and_request(&identity.name)?;
    let signed = NodeCertificates::new(&identity.cluster_key, &state, NodeId(identity.node_id), &request)?;
    Ok(NodeIdentity {
        credentials: Credentials::new(signed.client_facing, key.clone(), &signed.trusted_cas)?,
        ca_bundle: identity.ca_bundle.with_prepended(&signed.trusted_cas)?,
        member_keys: MemberKeys::new(signed.generations, signed.member, key)?,
        generation: state.certificate_generation(),
        ..identity
    })
}

/// Returns the duration until `time`, or zero if it is in the past.
fn time_until(time: jiff::Timestamp) -> Duration {
    Duration::try_from(time.duration_since(clock::now())).unwrap_or(Duration::ZERO)
}
