//! Runs the rounds of the auto-heal decision, and starts the heals that it admits.
//!
//! The manager that ran the last round also runs the next one. Any other manager takes over when the rounds stop.

use std::sync::Arc;
use std::time::Duration;

use conclave_executor::StartError;
use conclave_policies::healing::{self, HostState, Watch};
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, compute};
use conclave_store::{HealRecordChange, HealRound, PolicyConditions, StoreError, Transient};

use crate::Metrics;
use crate::handle::lock;
use crate::heal_cache::{HealCache, HealFacts};
use crate::heal_inputs::{HealInputs, Subject};
use crate::watch::POLL_INTERVAL;

/// The seconds without a round after which another manager takes over.
const TAKEOVER_AFTER: f64 = 5.0;
/// A trigger's parameters can read external secrets, which must not delay the heals of other tenants for long.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(5);

struct AutoHeal {
    metrics: Arc<Metrics>,
    /// A cluster without records and without `host_failure` policies needs no queries.
    may_have_records: bool,
    cache: HealCache,
}

impl Work for AutoHeal {
    async fn round(&mut self) -> RoundResult {
        let store = &self.metrics.options.store;
        let manager = &self.metrics.options.identity.name;
        let deployments = lock(&self.metrics.watches).with_host_policies();
        if deployments.is_empty() && !self.may_have_records {
            return Ok(Round::Done);
        }
        let mut round = store.heal_round_begin().await?;
        self.may_have_records = round.has_records || !deployments.is_empty();
        let is_taken = round.previous_manager != *manager && round.elapsed.abs() < TAKEOVER_AFTER;
        if is_taken || !self.may_have_records {
            self.cache = HealCache::default();
            return Ok(Round::Done);
        }
        let HealFacts { records, instances } = self.cache.refresh(store, &deployments).await?;
        let metrics = Arc::clone(&self.metrics);
        let clock = round.clock;
        let decide = move || {
            let mut inputs = HealInputs::new(&lock(&metrics.watches), &deployments, &instances, records);
            let heals = healing::decide(&clock, &mut inputs.hosts);
            (inputs, heals)
        };
        let (inputs, heals) = compute(decide).await?;
        if !store.heal_round_commit(&mut round, manager, &inputs.changes()).await? {
            return Ok(Round::Done);
        }
        for heal in heals {
            let watch = &inputs.hosts[heal.host].watches[heal.watch];
            let subject = &inputs.subjects[heal.host][heal.watch];
            // A heal never starts from cached facts. Its record is now waiting, so the next round reads them.
            if self.cache.is_fresh(subject.key.deployment) {
                self.metrics.heal(&mut round, watch, subject).await?;
            }
        }
        for (subject, text) in new_problems(&inputs) {
            self.metrics.report_failure(&subject.deployment, text).await;
        }
        Ok(Round::Done)
    }
}

/// Returns the events for the hosts whose policies have just become unable to heal them.
fn new_problems(inputs: &HealInputs) -> Vec<(&Subject, String)> {
    let mut problems = Vec::new();
    for (Watch { record, .. }, subject) in inputs.watches() {
        let is_problem = matches!(record.state, HostState::Held | HostState::Misconfigured);
        if is_problem && record.state != subject.previous.state {
            let key = &subject.key;
            let policy = format!("Policy {} of group {}", key.policy, key.group_name);
            problems.push((
                subject,
                format!("{policy} will not heal {}: {}", key.host, record.reason),
            ));
        }
    }
    problems
}

impl Metrics {
    pub(crate) fn start_auto_heal(self: &Arc<Self>, tasks: &Tasks) {
        let job = Job::new("auto-heal")
            .every(POLL_INTERVAL)
            .retry_after(POLL_INTERVAL)
            .needs(&self.options.ready)
            .quiet();
        let work = AutoHeal {
            metrics: Arc::clone(self),
            may_have_records: true,
            cache: HealCache::default(),
        };
        tasks.spawn_job(job, work);
    }

    /// Starts a heal. A trigger that fails counts as an attempt, and does not fail the round.
    async fn heal(&self, round: &mut HealRound, watch: &Watch, subject: &Subject) -> Result<(), StoreError> {
        let error = match self.start_heal(round, watch, subject).await {
            Ok(()) | Err(StartError::Running(_)) => return Ok(()),
            // The status reports the provider, and the next round retries without using up an attempt.
            Err(StartError::Store(StoreError::ProviderUnavailable(_))) => return Ok(()),
            Err(StartError::Store(error)) if error.is_transient() => return Err(error),
            // The error may quote a host's point, and PostgreSQL cannot store NUL characters.
            Err(error) => error.to_string().replace('\0', ""),
        };
        let key = subject.key.clone();
        let text = format!(
            "Trigger failed: groups.{}.policies.{}: {error}",
            key.group_name, key.policy
        );
        self.report_failure(&subject.deployment, text).await;
        let mut record = watch.record.clone();
        record.fail_start(round.clock.now, watch.interval, error);
        let change = HealRecordChange {
            key,
            record: Some(record),
            is_release_handled: false,
        };
        let manager = &self.options.identity.name;
        self.options
            .store
            .heal_round_commit(round, manager, &[change])
            .await
            .map(drop)
    }

    async fn start_heal(&self, round: &mut HealRound, watch: &Watch, subject: &Subject) -> Result<(), StartError> {
        let fired = subject.firing();
        let observation = match watch.record.attempts {
            0 => format!("no metrics or heartbeats were received for {} s", watch.timeout),
            attempts => format!("attempt {attempts} did not restore the host"),
        };
        let prepared = tokio::time::timeout(PREPARE_TIMEOUT, self.prepare_workflows(&fired, &observation)).await;
        let timed_out = |_| StartError::Parameters("timed out evaluating the workflow's parameters".into());
        let (executions, events) = prepared.map_err(timed_out)??;
        if executions.is_empty() {
            return Err(StartError::Illegal("the policy has no triggers".into()));
        }
        let conditions = PolicyConditions {
            interval: if watch.record.is_released { 0.0 } else { watch.interval },
            // The decision knows whether the instance should run, even if a failed heal has changed its state.
            started: None,
            ..fired.conditions()
        };
        let mut record = watch.record.clone();
        record.start_heal(round.clock.now, watch.interval);
        let store = &self.options.store;
        let deployment = subject.key.deployment;
        if store
            .heal_start(round, deployment, &record, conditions, &executions, &events)
            .await?
        {
            fired.log_start();
        }
        Ok(())
    }
}
