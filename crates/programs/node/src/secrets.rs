//! Connects the secrets service to Raft, which stores the encryption keys and decides which node rotates
//! them and renews the providers' tokens.

use std::time::Duration;

use conclave_cluster_state::Command;
use conclave_consensus::{Consensus, ConsensusError, SharedStateLog};
use conclave_runtime::job::{self, Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, progress};
use conclave_secrets::{RenewalSchedule, SecretError, Secrets, SettingsStore};
use imbl::OrdMap;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::Instant;

/// The name of the periodic task that rotates keys.
pub(crate) const ROTATION_TASK: &str = "secrets";
/// The maximum time between two successes of this module's tasks.
const MAX_AGE: Duration = Duration::from_secs(900);
/// Interval for checking again whether secrets need re-encryption or are unreadable. A node that has not seen the new
/// key yet may encrypt a value with the old one after a rotation has finished, and a snapshot may bring foreign values.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The same interval while the status reports unreadable values.
const UNREADABLE_RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Interval for checking whether a Vault token is due for renewal.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// Interval for probing a provider that is unavailable.
const OUTAGE_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which the leader probes every Vault that secrets use.
const VAULT_PROBE_INTERVAL: Duration = Duration::from_secs(30);

/// The cluster settings in the Raft state.
pub(crate) struct RaftSettings(pub(crate) SharedStateLog);

fn unavailable(error: ConsensusError) -> SecretError {
    SecretError::Unavailable(error.to_string())
}

#[async_trait::async_trait]
impl SettingsStore for RaftSettings {
    fn local(&self) -> OrdMap<String, Value> {
        self.0.state().borrow().settings().clone()
    }

    async fn latest(&self) -> Result<OrdMap<String, Value>, SecretError> {
        let state = self.0.linearizable().await.map_err(unavailable)?;
        Ok(state.settings().clone())
    }

    async fn put(&self, name: String, value: Value) -> Result<(), SecretError> {
        let setting = Command::PutSetting { key: name, value };
        self.0.propose(setting).await.map(drop).map_err(unavailable)
    }
}

/// Starts the jobs that rotate keys, renew the tokens of Vault providers, and probe providers.
pub(crate) fn start_jobs(
    secrets: &Secrets,
    consensus: &Consensus,
    is_claim_checked: &watch::Receiver<bool>,
    tasks: &Tasks,
) {
    let rotation_job = Job::new(ROTATION_TASK)
        .every(RECHECK_INTERVAL)
        .backoff(Duration::from_millis(100), Duration::from_secs(5))
        .max_age(MAX_AGE)
        .long_rounds(progress::LONG_ROUND)
        .only_while(consensus.leader_condition())
        .quiet();
    let rotation = KeyRotation {
        secrets: secrets.clone(),
        consensus: consensus.clone(),
        reconciled: None,
    };
    tasks.spawn_job(rotation_job, rotation);

    // The tokens of a held copy are those of the original cluster.
    let renewal_job = Job::new("vault tokens")
        .first_delay(RENEWAL_INTERVAL)
        .every(RENEWAL_INTERVAL)
        .needs(is_claim_checked)
        .max_age(MAX_AGE)
        .only_while(consensus.leader_condition())
        .only_while(consensus.released_condition())
        .quiet();
    let renewal = TokenRenewal {
        secrets: secrets.clone(),
        schedule: RenewalSchedule::default(),
    };
    tasks.spawn_job(renewal_job, renewal);

    let probe_job = Job::new("secrets providers")
        .every(OUTAGE_PROBE_INTERVAL)
        .max_age(MAX_AGE)
        .long_rounds(progress::LONG_ROUND)
        .quiet();
    let probes = ProviderProbes {
        secrets: secrets.clone(),
        conditions: [consensus.leader_condition(), consensus.released_condition()],
        vaults_probed_at: Instant::now(),
    };
    tasks.spawn_job(probe_job, probes);
}

struct ProviderProbes {
    secrets: Secrets,
    /// The conditions under which this node also probes the Vaults that have not failed.
    conditions: [job::Condition; 2],
    vaults_probed_at: Instant,
}

impl Work for ProviderProbes {
    async fn round(&mut self) -> RoundResult {
        let is_due = self.vaults_probed_at.elapsed() >= VAULT_PROBE_INTERVAL;
        let includes_vaults = is_due && self.conditions.iter_mut().all(job::Condition::holds);
        self.secrets.probe_providers(includes_vaults).await?;
        if includes_vaults {
            self.vaults_probed_at = Instant::now();
        }
        Ok(Round::Done)
    }
}

struct KeyRotation {
    secrets: Secrets,
    consensus: Consensus,
    /// The settings at the start of the last round, if it succeeded.
    reconciled: Option<OrdMap<String, Value>>,
}

impl Work for KeyRotation {
    async fn round(&mut self) -> RoundResult {
        let settings = self.consensus.state().borrow().settings().clone();
        self.reconciled = None;
        self.secrets.run_key_rotation().await?;
        self.reconciled = Some(settings);
        Ok(Round::Done)
    }

    /// The state changes constantly but the settings rarely do, so only a change of the settings starts a round.
    async fn wake(&mut self) {
        let Some(reconciled) = &self.reconciled else {
            return std::future::pending().await;
        };
        let mut state = self.consensus.state();
        while state.borrow_and_update().settings().ptr_eq(reconciled) {
            job::changed(&mut state).await;
        }
    }

    fn next_delay(&self) -> Option<Duration> {
        let has_unreadable = self.reconciled.is_some() && self.secrets.rotation().unreadable > 0;
        has_unreadable.then_some(UNREADABLE_RECHECK_INTERVAL)
    }
}

struct TokenRenewal {
    secrets: Secrets,
    schedule: RenewalSchedule,
}

impl Work for TokenRenewal {
    async fn round(&mut self) -> RoundResult {
        self.secrets.renew_tokens(&mut self.schedule).await?;
        Ok(Round::Done)
    }
}
