//! Tracks the deployments whose policies this manager evaluates.
//!
//! Two managers watch each deployment: the first and the second on the hash ring. Both see all points and both fire,
//! and the database accepts only one firing. If one manager fails, no window state is lost and no firing is delayed.
//! Every manager tracks the arrival of all points, so that any of them can take over the auto-heal decision.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use conclave_executor::Ring;
use conclave_policies::{ContactLog, Engine, Firing, Point, Policy};
use conclave_runtime::Tasks;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_store::{HostCache, PolicyDeployment, StoreError, WorkKind};

use crate::Metrics;
use crate::handle::lock;

/// Interval between polls of the database.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Watches {
    /// The policy clock: the number of seconds for which this manager has been receiving points.
    pub(crate) now: f64,
    /// The last time on the policy clock at which this manager may have missed points.
    pub(crate) last_gap: f64,
    /// Number of times that a deployment's policies have been loaded.
    pub(crate) loaded: u64,
    /// The configuration hash of each deployment with policies, once the database has been read.
    listed: Option<HashMap<i64, i64>>,
    /// The deployments whose policies are loaded, by row ID.
    pub(crate) deployments: HashMap<i64, DeploymentWatch>,
}

pub(crate) struct DeploymentWatch {
    pub(crate) deployment: Arc<PolicyDeployment>,
    /// The time on the policy clock at which the policies were loaded.
    pub(crate) loaded_at: f64,
    pub(crate) contacts: ContactLog,
    /// The engine has no instances unless the deployment is assigned to this manager.
    engine: Engine,
    has_current_instances: bool,
}

pub(crate) struct PolicyFiring {
    pub(crate) deployment: Arc<PolicyDeployment>,
    pub(crate) firing: Firing,
}

impl Watches {
    /// Feeds a point to its deployment's policies. `arrival` is this manager's Unix time.
    pub(crate) fn process_point(&mut self, deployment: i64, point: &Point<'_>, arrival: f64) -> Vec<PolicyFiring> {
        let Some(watch) = self.deployments.get_mut(&deployment) else {
            return Vec::new();
        };
        let is_stale = watch.contacts.record(self.now, arrival, point);
        if is_stale {
            return Vec::new();
        }
        let firings = watch.engine.process_point(self.now, point);
        let fired = |firing| PolicyFiring {
            deployment: Arc::clone(&watch.deployment),
            firing,
        };
        firings.into_iter().map(fired).collect()
    }

    pub(crate) fn tick(&mut self, elapsed: Duration, is_fully_connected: bool) {
        self.now += elapsed.as_secs_f64();
        if !is_fully_connected {
            self.last_gap = self.now;
        }
    }

    /// Returns the sorted row IDs of the loaded deployments that have a `host_failure` policy.
    pub(crate) fn with_host_policies(&self) -> Vec<i64> {
        let mut rows: Vec<i64> = self.deployments.keys().copied().collect();
        rows.retain(|row| !self.has_no_host_policy(*row));
        rows.sort_unstable();
        rows
    }

    /// Returns whether a deployment is known to have no `host_failure` policy.
    pub(crate) fn has_no_host_policy(&self, row: i64) -> bool {
        match self.deployments.get(&row) {
            Some(watch) => watch.contacts.policies().is_empty(),
            None => self.listed.as_ref().is_some_and(|listed| !listed.contains_key(&row)),
        }
    }

    /// Discards the state of changed and deleted deployments, and the windows of those that other managers watch.
    fn discard_outdated(&mut self, listed: HashMap<i64, i64>, assigned: &HashSet<i64>) {
        self.deployments
            .retain(|row, watch| listed.get(row) == Some(&watch.deployment.config_hash));
        self.listed = Some(listed);
        for (row, watch) in &mut self.deployments {
            watch.contacts.prune(self.now);
            if !assigned.contains(row) {
                watch.engine.reset();
                watch.has_current_instances = false;
            }
        }
    }

    fn invalidate_instances(&mut self, rows: &[i64]) {
        for row in rows {
            if let Some(watch) = self.deployments.get_mut(row) {
                watch.has_current_instances = false;
            }
        }
    }

    fn needs_instances(&self, row: i64) -> bool {
        self.deployments
            .get(&row)
            .is_some_and(|watch| !watch.has_current_instances)
    }

    fn insert(&mut self, deployment: PolicyDeployment, policies: Vec<Policy>) {
        let watch = DeploymentWatch {
            deployment: deployment.into(),
            loaded_at: self.now,
            contacts: ContactLog::new(&policies),
            engine: Engine::new(policies),
            has_current_instances: false,
        };
        self.deployments.insert(watch.deployment.row_id, watch);
        self.loaded += 1;
    }
}

struct PolicyLoader {
    metrics: Arc<Metrics>,
    /// The row ID and the configuration hash of each deployment with policies.
    listed: HostCache<(i64, i64)>,
}

impl Work for PolicyLoader {
    async fn round(&mut self) -> RoundResult {
        let store = &self.metrics.options.store;
        if store.may_have_work(WorkKind::Policies).await {
            let changed = store.policy_deployments_refresh(&mut self.listed).await?;
            lock(&self.metrics.watches).invalidate_instances(&changed);
        } else {
            self.listed = HostCache::default();
        }
        let all = self.listed.items().copied().collect();
        self.metrics.refresh_watches(all).await?;
        Ok(Round::Done)
    }
}

impl Metrics {
    pub(crate) fn start_watches(self: &Arc<Self>, tasks: &Tasks) {
        let job = Job::new("policies")
            .every(POLL_INTERVAL)
            .needs(&self.options.ready)
            .quiet();
        let loader = PolicyLoader {
            metrics: Arc::clone(self),
            listed: HostCache::default(),
        };
        tasks.spawn_job(job, loader);
    }

    async fn refresh_watches(&self, all: Vec<(i64, i64)>) -> Result<(), StoreError> {
        let store = &self.options.store;
        let me = &self.options.identity.name;
        let live = self.options.live.borrow().clone();
        // During an election every manager keeps its current deployments.
        if live.is_empty() {
            return Ok(());
        }
        // This manager is first or second for a deployment if it would be first after any one other manager fails.
        let rings: Vec<Ring<'_>> = live
            .iter()
            .map(|failed| Ring::of(live.iter().filter(|name| *name == me || *name != failed)))
            .collect();
        let mut assigned: HashSet<i64> = all.iter().map(|(row, _)| *row).collect();
        assigned.retain(|row| rings.iter().any(|ring| ring.owner_of(row) == Some(me)));
        lock(&self.watches).discard_outdated(all.iter().copied().collect(), &assigned);
        for (row, _) in all {
            if !lock(&self.watches).deployments.contains_key(&row)
                && let Some(deployment) = store.policy_deployment_get(row).await?
                && let Some(policies) = self.load_policies(&deployment).await?
            {
                lock(&self.watches).insert(deployment, policies);
            }
        }
        self.watched.store(assigned.len() as u64, Relaxed);
        assigned.retain(|row| lock(&self.watches).needs_instances(*row));
        for rows in Vec::from_iter(assigned).chunks(100) {
            for (row, instances) in store.policy_deployment_instances(rows).await? {
                let instances =
                    serde_json::from_value(instances).map_err(|error| StoreError::Internal(error.to_string()))?;
                let watches = &mut *lock(&self.watches);
                if let Some(watch) = watches.deployments.get_mut(&row) {
                    watch.engine.set_instances(instances);
                    watch.has_current_instances = true;
                }
            }
        }
        Ok(())
    }

    /// Loads the valid policies of a deployment. Returns `None` while a source file is temporarily unavailable.
    async fn load_policies(&self, deployment: &PolicyDeployment) -> Result<Option<Vec<Policy>>, StoreError> {
        let mut files = HashMap::new();
        for source in conclave_policies::sources(&deployment.plan) {
            match self
                .options
                .resources
                .read(&format!("{}/{}", deployment.files, source.trim_start_matches("./")))
                .await
            {
                Ok(Some(content)) => {
                    files.extend(conclave_yaml::decode(content.into()).ok().map(|text| (source, text)))
                }
                Ok(None) => {}
                Err(_) if source.contains("://") => {}
                // The tenant chooses the path, and the file store has its own status, so the job does not fail.
                Err(error) => {
                    let deployment = deployment.id.as_str();
                    tracing::info!(%error, deployment, source, "a policy is waiting for its source file");
                    return Ok(None);
                }
            }
        }
        let mut policies = Vec::new();
        for policy in conclave_policies::parse_policies(&deployment.plan, Some(&deployment.plan["inputs"]), &files) {
            match policy {
                Ok(policy) => policies.push(policy),
                Err(error) => {
                    let store = &self.options.store;
                    store
                        .policy_error_set(deployment, &error.group, &error.policy, &error.reason)
                        .await?;
                    self.report_failure(deployment, format!("The policy is inactive: {error}"))
                        .await
                }
            }
        }
        Ok(Some(policies))
    }
}
