//! Keeps this node's certificates valid: new ones before they expire, when the cluster orders it, and with each generation of the
//! members' keys, which the leader begins.
//!
//! Every member can open the authorities' keys, which lie sealed in the replicated state; so a node signs for itself and needs nobody.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use conclave_catalog::{ClusterState, Command, NodeId, say_generation};
use conclave_net::{Authorities, ClusterKey, Credentials, MemberKeys, NodeIdentity, new_key_and_request};
use conclave_runtime::{Shutdown, clock};
use tokio::time::Instant;

use crate::generations::{self, Signed};
use crate::handle::PROPOSE_DEADLINE;
use crate::{Consensus, ConsensusError, Role};

/// The longest sleep: clocks may be set meanwhile.
const LOOK_PERIOD: Duration = Duration::from_secs(3600);
/// After a failure.
const RETRY_PERIOD: Duration = Duration::from_secs(30);
/// At least so long between two looks: under load the state changes a thousand times a second.
const REST: Duration = Duration::from_millis(100);
/// While a new generation has to wait for a leader, or until a removed node is sent nothing any more.
const BEGIN_PERIOD: Duration = Duration::from_millis(500);
/// Believed for so long after every member has the next one: some hear of that later than others.
const FORMER_LASTS: Duration = Duration::from_secs(5);
/// So long this node trusts an authority that signs for users no more: a broker shows its former certificate for two minutes.
const FORMER_AUTHORITY_LASTS: Duration = Duration::from_secs(300);

pub(crate) struct Renewal {
    pub(crate) identity: NodeIdentity,
    /// Where the identity lies.
    pub(crate) dir: PathBuf,
    pub(crate) consensus: Consensus,
    /// Since when this node has trusted more authorities than it has to.
    pub(crate) surplus_since: Option<Instant>,
    /// The further names that this process has signed for.
    pub(crate) names: Option<serde_json::Value>,
}

impl Renewal {
    pub(crate) async fn run(mut self, shutdown: Shutdown) {
        let mut changes = self.consensus.state();
        while !shutdown.is_requested() {
            let state = Arc::clone(&changes.borrow_and_update());
            let Some(step) = shutdown.run_until(self.step(state)).await else {
                return;
            };
            if !shutdown.sleep(REST).await {
                return;
            }
            let pause = step.unwrap_or_else(|error| {
                tracing::error!(%error, expires = %self.identity.credentials.validity().until,
                    "failed to renew the certificates; retrying");
                RETRY_PERIOD
            });
            tokio::select! {
                () = shutdown.requested() => return,
                changed = changes.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Does what there is to do, and tells when to look again if nothing happens before.
    async fn step(&mut self, state: Arc<ClusterState>) -> Result<Duration, ConsensusError> {
        let me = self.consensus.me();
        if state.facts().is_none() || !state.nodes().contains_key(&me) {
            return Ok(LOOK_PERIOD);
        }
        let (served, member) = (
            self.identity.credentials.validity(),
            self.identity.member_keys.validity(),
        );
        let due = until(served.renewal().min(member.renewal()));
        let latest = state.generation();
        let is_current = latest.is_none_or(|latest| latest.id == self.identity.member_keys.generations().current.id);
        let is_behind = !is_current || !state.has_generation(me);
        let authorities = generations::authorities(&self.identity.cluster_key, &state)?;
        let (is_trusted, has_surplus) = self.identity.authorities.begin_with(&authorities);
        let is_ordered = state.certificate_generation() > self.identity.generation;
        let names = state.settings().get(generations::FURTHER_NAMES_SETTING);
        if due.is_zero() || is_ordered || is_behind || !is_trusted || names != self.names.as_ref() {
            self.renew(Arc::clone(&state)).await?;
            self.names = names.cloned();
        }
        if is_behind {
            self.say_generation(me).await?;
        } else if self.identity.member_keys.has_former() && state.is_generation_complete() {
            tokio::time::sleep(FORMER_LASTS).await;
            self.use_from_now(NodeIdentity {
                member_keys: self.identity.member_keys.without_former()?,
                ..self.identity.clone()
            })
            .await?;
            tracing::info!("the previous member keys are no longer accepted");
            // Whatever has waited for that is in the state already.
            return Ok(Duration::ZERO);
        } else if state.is_users_authority_due() {
            self.propose_as_leader(
                state,
                generations::sign_for_users,
                "client-facing certificates are now signed by the new CA",
            )
            .await?;
            return Ok(BEGIN_PERIOD);
        } else if state.is_generation_due() {
            self.propose_as_leader(state, generations::next, "rotating the member keys")
                .await?;
            return Ok(BEGIN_PERIOD);
        }
        let forget = self.forget_surplus(is_trusted && has_surplus, &authorities).await?;
        Ok(LOOK_PERIOD.min(due).min(forget))
    }

    /// Ends the trust in authorities that are none any more, after a while; how much of that is left.
    async fn forget_surplus(&mut self, has_surplus: bool, authorities: &str) -> Result<Duration, ConsensusError> {
        if !has_surplus {
            self.surplus_since = None;
            return Ok(LOOK_PERIOD);
        }
        let since = *self.surplus_since.get_or_insert_with(Instant::now);
        let left = FORMER_AUTHORITY_LASTS.saturating_sub(since.elapsed());
        if left.is_zero() {
            self.use_from_now(NodeIdentity {
                authorities: Authorities::new(authorities)?,
                ..self.identity.clone()
            })
            .await?;
            tracing::info!("the previous CA is no longer trusted");
            return Ok(LOOK_PERIOD);
        }
        Ok(left)
    }

    /// Makes a key and signs for it.
    async fn renew(&mut self, state: Arc<ClusterState>) -> Result<(), ConsensusError> {
        let identity = self.identity.clone();
        let renewed = blocking(move || {
            let (key, request) = new_key_and_request(&identity.name)?;
            let signed = Signed::new(&identity.cluster_key, &state, NodeId(identity.node_id), &request)?;
            Ok(NodeIdentity {
                credentials: Credentials::new(signed.served, key.clone(), &signed.authorities)?,
                authorities: identity.authorities.behind(&signed.authorities)?,
                member_keys: MemberKeys::new(signed.generations, signed.member, key)?,
                generation: state.certificate_generation(),
                ..identity
            })
        });
        self.use_from_now(renewed.await?).await?;
        let (generation, until) = (self.identity.generation, self.identity.credentials.validity().until);
        tracing::info!(generation, %until, "certificates renewed");
        Ok(())
    }

    /// Puts it on disk, and then in the place of what every listener and connector of this process uses.
    async fn use_from_now(&mut self, next: NodeIdentity) -> Result<(), ConsensusError> {
        let (stored, dir) = (next.clone(), self.dir.clone());
        blocking(move || Ok(stored.store_credentials(&dir)?)).await?;
        let used = &mut self.identity;
        // Whoever sees the new certificate on this machine is to know its authority.
        used.authorities.replace(&next.authorities);
        used.credentials.replace(&next.credentials);
        used.member_keys.replace(&next.member_keys);
        used.generation = next.generation;
        Ok(())
    }

    /// Tells the others, and waits until it has come back to this node.
    async fn say_generation(&self, me: NodeId) -> Result<(), ConsensusError> {
        let id = self.identity.member_keys.generations().current.id;
        self.consensus.propose(say_generation(me, &id)).await?;
        let mut state = self.consensus.state();
        // Without it, the same is done once more.
        let _heard = tokio::time::timeout(PROPOSE_DEADLINE, state.wait_for(|state| state.has_generation(me))).await;
        Ok(())
    }

    /// If this node leads, and the log goes to present members alone: a removed node could open the new keys.
    async fn propose_as_leader(
        &self,
        state: Arc<ClusterState>,
        make: fn(&ClusterKey, &ClusterState) -> Result<Command, ConsensusError>,
        what: &'static str,
    ) -> Result<(), ConsensusError> {
        let raft = self.consensus.facts();
        let is_settled = raft
            .committed
            .is_some_and(|committed| committed >= raft.membership_index);
        if raft.role != Role::Leader || !is_settled || raft.members.keys().any(|id| !state.nodes().contains_key(id)) {
            return Ok(());
        }
        let cluster_key = self.identity.cluster_key.clone();
        let command = blocking(move || make(&cluster_key, &state)).await?;
        let beginning = self.consensus.propose_in_term(raft.term, command, PROPOSE_DEADLINE);
        match beginning.await {
            Ok(_) => tracing::info!("{what}"),
            // Whoever leads next looks by itself.
            Err(error) => tracing::warn!(%error, "not available yet: {what}"),
        }
        Ok(())
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ConsensusError> + Send + 'static,
) -> Result<T, ConsensusError> {
    let working = tokio::task::spawn_blocking(work).await;
    working.map_err(|error| ConsensusError::Setup(format!("renew the certificates: {error}")))?
}

/// Zero when it is past.
fn until(time: jiff::Timestamp) -> Duration {
    Duration::try_from(time.duration_since(clock::now())).unwrap_or(Duration::ZERO)
}
