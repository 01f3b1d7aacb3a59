//! The deployments whose policies are at work on this manager.
//!
//! Two managers watch each, the ring's first and its second. Both see all points and both fire; the record lets one through. So the death of one
//! loses neither a window nor a second.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use conclave_executor::Ring;
use conclave_operations::ServiceError;
use conclave_policies::{Engine, Firing, Point};
use conclave_store::{StoreError, Watched};

use crate::Metrics;
use crate::handle::lock;

/// Between two looks at the record.
pub(crate) const POLL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Watches {
    /// Seconds for which this manager has listened.
    now: f64,
    /// When it last may have missed points.
    deaf: f64,
    /// How often policies were read.
    pub(crate) loaded: u64,
    /// By their rows.
    deployments: HashMap<i64, Watch>,
}

struct Watch {
    stamp: i64,
    deployment: Arc<Watched>,
    engine: Engine,
}

pub(crate) struct Fired {
    pub(crate) deployment: Arc<Watched>,
    pub(crate) firing: Firing,
    /// Whether the silence may be this manager's deafness.
    pub(crate) is_doubtful: bool,
}

impl Watches {
    pub(crate) fn take(&mut self, deployment: i64, point: &Point<'_>, is_stale: bool) -> Vec<Fired> {
        let Some(Watch { deployment, engine, .. }) = self.deployments.get_mut(&deployment) else {
            return Vec::new();
        };
        let fired = |firing| Fired {
            deployment: Arc::clone(deployment),
            firing,
            is_doubtful: false,
        };
        engine.take(self.now, point, is_stale).into_iter().map(fired).collect()
    }

    pub(crate) fn tick(&mut self, passed: Duration, hears_all: bool) -> Vec<Fired> {
        self.now += passed.as_secs_f64();
        if !hears_all {
            self.deaf = self.now;
        }
        let mut all = Vec::new();
        for watch in self.deployments.values_mut() {
            all.extend(watch.engine.tick(self.now).into_iter().map(|firing| Fired {
                deployment: Arc::clone(&watch.deployment),
                is_doubtful: firing.silence.is_some_and(|seconds| self.now - self.deaf < seconds),
                firing,
            }));
        }
        all
    }
}

impl Metrics {
    pub(crate) async fn keep_watches(&self) {
        loop {
            if let Err(error) = self.look().await {
                tracing::debug!(%error, "failed to load policies");
            }
            tokio::time::sleep(POLL).await;
        }
    }

    async fn look(&self) -> Result<(), StoreError> {
        let (store, me) = (&self.options.store, &self.options.identity.name);
        let all = store.watched_list().await?;
        let live = self.options.live.borrow().clone();
        // During an election all stay what they are.
        if live.is_empty() {
            return Ok(());
        }
        // It is the first or the second of what is its own once any one other is gone.
        let rings: Vec<Ring<'_>> = live
            .iter()
            .map(|gone| Ring::of(live.iter().filter(|name| *name == me || *name != gone)))
            .collect();
        let mine: HashMap<i64, i64> = all
            .into_iter()
            .filter(|(row, _)| rings.iter().any(|ring| ring.first(row) == Some(me)))
            .collect();
        lock(&self.watches)
            .deployments
            .retain(|row, watch| mine.get(row) == Some(&watch.stamp));
        for (row, stamp) in &mine {
            if !lock(&self.watches).deployments.contains_key(row)
                && let Some(deployment) = store.watched_get(*row).await?
                && let Some(engine) = self.engine(&deployment).await
            {
                let mut watches = lock(&self.watches);
                watches.deployments.insert(
                    *row,
                    Watch {
                        stamp: *stamp,
                        deployment: deployment.into(),
                        engine,
                    },
                );
                watches.loaded += 1;
            }
        }
        self.watched.store(mine.len() as u64, Relaxed);
        for rows in Vec::from_iter(mine.into_keys()).chunks(100) {
            for (row, instances) in store.watched_instances(rows).await? {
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

    /// None while a file cannot be had.
    async fn engine(&self, deployment: &Watched) -> Option<Engine> {
        let mut files = HashMap::new();
        for source in conclave_policies::sources(&deployment.plan) {
            match self
                .options
                .resources
                .read(&format!("{}/{}", deployment.files, source.trim_start_matches("./")))
                .await
            {
                Ok(content) => files.extend(conclave_yaml::decode(content.into()).ok().map(|text| (source, text))),
                Err(ServiceError::NotFound(_)) => {}
                Err(_) if source.contains("://") => {}
                Err(error) => {
                    tracing::info!(%error, deployment = deployment.id, source, "a policy is waiting for its source file");
                    return None;
                }
            }
        }
        let mut policies = Vec::new();
        for policy in conclave_policies::read(&deployment.plan, Some(&deployment.plan["inputs"]), &files) {
            match policy {
                Ok(policy) => policies.push(policy),
                Err(error) => {
                    self.complain(deployment, format!("The policy is inactive: {error}"))
                        .await
                }
            }
        }
        Some(Engine::new(policies))
    }
}
