//! Tracks the deployments whose policies this manager evaluates.
//!
//! Two managers watch each deployment: the first and the second on the hash ring. Both see all points and both fire,
//! and the database accepts only one firing. If one manager fails, no window state is lost and no firing is delayed.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use conclave_executor::Ring;
use conclave_policies::{Engine, Firing, Point};
use conclave_runtime::Tasks;
use conclave_runtime::job::{self, Job};
use conclave_store::{PolicyDeployment, StoreError};

use crate::Metrics;
use crate::handle::lock;

/// Interval between polls of the database.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Watches {
    /// The policy clock: the number of seconds for which this manager has been receiving points.
    now: f64,
    /// The last time on the policy clock at which this manager may have missed points.
    last_gap: f64,
    /// Number of times that a deployment's policies have been loaded.
    pub(crate) loaded: u64,
    /// The watched deployments, by row ID.
    deployments: HashMap<i64, Watch>,
}

struct Watch {
    config_hash: i64,
    deployment: Arc<PolicyDeployment>,
    engine: Engine,
}

pub(crate) struct PolicyFiring {
    pub(crate) deployment: Arc<PolicyDeployment>,
    pub(crate) firing: Firing,
    /// Whether the host may only appear silent because this manager missed its points.
    pub(crate) may_have_missed_points: bool,
}

impl Watches {
    pub(crate) fn process_point(&mut self, deployment: i64, point: &Point<'_>, is_stale: bool) -> Vec<PolicyFiring> {
        let Some(Watch { deployment, engine, .. }) = self.deployments.get_mut(&deployment) else {
            return Vec::new();
        };
        let fired = |firing| PolicyFiring {
            deployment: Arc::clone(deployment),
            firing,
            may_have_missed_points: false,
        };
        engine
            .process_point(self.now, point, is_stale)
            .into_iter()
            .map(fired)
            .collect()
    }

    pub(crate) fn tick(&mut self, elapsed: Duration, is_fully_connected: bool) -> Vec<PolicyFiring> {
        self.now += elapsed.as_secs_f64();
        if !is_fully_connected {
            self.last_gap = self.now;
        }
        let mut firings = Vec::new();
        for watch in self.deployments.values_mut() {
            firings.extend(watch.engine.tick(self.now).into_iter().map(|firing| PolicyFiring {
                deployment: Arc::clone(&watch.deployment),
                may_have_missed_points: firing.silence.is_some_and(|seconds| self.now - self.last_gap < seconds),
                firing,
            }));
        }
        firings
    }
}

impl Metrics {
    pub(crate) fn start_watches(self: &Arc<Self>, tasks: &Tasks) {
        let job = Job::new("policies")
            .every(POLL_INTERVAL)
            .needs(&self.options.ready)
            .quiet();
        tasks.spawn_job(job, job::from_fn(Arc::clone(self), Self::refresh_watches));
    }

    async fn refresh_watches(self: Arc<Self>) -> Result<(), StoreError> {
        let store = &self.options.store;
        let me = &self.options.identity.name;
        let all = store.policy_deployments_list().await?;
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
        let assigned: HashMap<i64, i64> = all
            .into_iter()
            .filter(|(row, _)| rings.iter().any(|ring| ring.owner_of(row) == Some(me)))
            .collect();
        lock(&self.watches)
            .deployments
            .retain(|row, watch| assigned.get(row) == Some(&watch.config_hash));
        for (row, config_hash) in &assigned {
            if !lock(&self.watches).deployments.contains_key(row)
                && let Some(deployment) = store.policy_deployment_get(*row).await?
                && let Some(engine) = self.build_engine(&deployment).await
            {
                let mut watches = lock(&self.watches);
                watches.deployments.insert(
                    *row,
                    Watch {
                        config_hash: *config_hash,
                        deployment: deployment.into(),
                        engine,
                    },
                );
                watches.loaded += 1;
            }
        }
        self.watched.store(assigned.len() as u64, Relaxed);
        for rows in Vec::from_iter(assigned.into_keys()).chunks(100) {
            for (row, instances) in store.policy_deployment_instances(rows).await? {
                let instances =
                    serde_json::from_value(instances).map_err(|error| StoreError::Internal(error.to_string()))?;
                let watches = &mut *lock(&self.watches);
                if let Some(watch) = watches.deployments.get_mut(&row) {
                    watch.engine.set_instances(watches.now, instances);
                }
            }
        }
        Ok(())
    }

    /// Builds the policy engine of a deployment. Returns `None` while a source file is temporarily unavailable.
    async fn build_engine(&self, deployment: &PolicyDeployment) -> Option<Engine> {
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
                    return None;
                }
            }
        }
        let mut policies = Vec::new();
        for policy in conclave_policies::parse_policies(&deployment.plan, Some(&deployment.plan["inputs"]), &files) {
            match policy {
                Ok(policy) => policies.push(policy),
                Err(error) => {
                    self.report_failure(deployment, format!("The policy is inactive: {error}"))
                        .await
                }
            }
        }
        Some(Engine::new(policies))
    }
}
