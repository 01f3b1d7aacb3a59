//! Consumes messages from the `cloudify-monitoring` exchange. Each message holds one point or a list of points.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use conclave_messaging::topology::AGENT_PREFIX;
use conclave_messaging::{BrokerCredentials, Consumer, Delivery, Queue};
use conclave_policies::Point;
use conclave_runtime::{Tasks, clock};
use conclave_store::{MetricSource, retry_on_unavailable};
use tokio::time::MissedTickBehavior;

use crate::firing::TriggerRunner;
use crate::handle::lock;
use crate::watch::PolicyFiring;
use crate::{Metrics, line_protocol};

const PREFETCH: u16 = 256;
const MAX_MESSAGE_BYTES: usize = 4 << 20;
const TICK_INTERVAL: Duration = Duration::from_millis(250);
/// The most that one tick advances the policy clock. The clock runs only while this task is receiving, so a stalled
/// manager does not conclude that hosts are silent. This is also the timeout for an instance lookup.
const MAX_TICK: Duration = Duration::from_secs(1);
const CACHE_CAPACITY: usize = 200_000;
/// TTL of cached instance lookups. They must expire, because restoring a snapshot can replace the rows.
const CACHE_TTL: Duration = Duration::from_secs(300);
/// TTL for messages that have no agent as their sender. It is short, because another tenant may install an agent that
/// can publish under the same deployment ID.
const CACHE_TTL_WITHOUT_SENDER: Duration = Duration::from_secs(1);
/// Accepted range, in seconds, of a point's arrival time minus its timestamp. Outside this range the arrival time is
/// used instead.
const ACCEPTED_AGE_SECS: std::ops::Range<f64> = -60.0..86_400.0;

/// Cache of instance lookups, keyed by sender, deployment and instance. Each entry holds the result and the time of the
/// lookup.
type InstanceCache = HashMap<(Option<String>, String, String), (Option<Arc<MetricSource>>, Instant)>;

impl Metrics {
    pub(crate) async fn ingest(&self, access: BrokerCredentials, triggers: TriggerRunner, tasks: &Tasks) {
        let queue = Queue::Metrics(self.options.identity.name.clone());
        let (consumer, mut deliveries) =
            Consumer::start_on_all(self.options.brokers.clone(), access, queue, PREFETCH, tasks);
        let mut ticks = tokio::time::interval(TICK_INTERVAL);
        let mut last_tick = Instant::now();
        let mut cache = InstanceCache::new();
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut previous_brokers = consumer.brokers();
        let mut loaded = 0;
        loop {
            tokio::select! {
                Some(delivery) = deliveries.recv() => {
                    let firings = self.handle_delivery(&delivery, &mut cache).await;
                    delivery.ack().await;
                    for firing in firings {
                        triggers.submit(firing);
                    }
                    tokio::task::yield_now().await;
                }
                _ = ticks.tick() => {
                    let brokers = consumer.brokers();
                    let live = self.options.live.borrow().clone();
                    let has_all_live_nodes = !live.is_empty() && live.iter().all(|node| brokers.contains(node));
                    let is_fully_connected = brokers == previous_brokers && has_all_live_nodes;
                    previous_brokers = brokers;
                    let mut watches = lock(&self.watches);
                    if std::mem::replace(&mut loaded, watches.loaded) != loaded {
                        cache.clear();
                    }
                    let previous_tick = std::mem::replace(&mut last_tick, Instant::now());
                    watches.tick(previous_tick.elapsed().min(MAX_TICK), is_fully_connected);
                }
            }
        }
    }

    async fn lookup_instance(
        &self,
        cache: &mut InstanceCache,
        delivery: &Delivery,
        instance: &str,
    ) -> Option<Arc<MetricSource>> {
        let deployment = delivery.routing_key.as_str();
        let sender = delivery
            .sender
            .as_deref()
            .filter(|account| account.starts_with(AGENT_PREFIX));
        let ttl = if sender.is_some() {
            CACHE_TTL
        } else {
            CACHE_TTL_WITHOUT_SENDER
        };
        let key = (
            sender.map(str::to_owned),
            deployment.to_owned(),
            Some(instance).filter(|id| id.len() <= 512)?.to_owned(),
        );
        if let Some((found, _)) = cache.get(&key).filter(|(_, cached_at)| cached_at.elapsed() < ttl) {
            return found.clone();
        }
        let deployment = deployment.into();
        let instance = instance.into();
        let found = retry_on_unavailable(|| self.options.store.metric_source_find(sender, &deployment, &instance));
        let found = match tokio::time::timeout(MAX_TICK, found).await {
            Ok(found) => found
                .inspect_err(|error| tracing::debug!(%error, "failed to look up the node instance of a metric point"))
                .ok()
                .flatten()
                .map(Arc::new),
            // The expired entry is reused, because metrics are most useful while the database is unavailable.
            Err(_timed_out) => cache.get(&key)?.0.clone(),
        };
        if cache.len() >= CACHE_CAPACITY {
            cache.clear();
        }
        cache.insert(key, (found.clone(), Instant::now()));
        found
    }

    /// Stores the points of one message and feeds them to the policies. The broker lets an agent publish only under its
    /// own deployment, so the routing key is trusted and the deployment in the message body is not.
    async fn handle_delivery(&self, delivery: &Delivery, cache: &mut InstanceCache) -> Vec<PolicyFiring> {
        let body = delivery.body.trim_ascii_start();
        let deployment = &delivery.routing_key;
        let points: Option<Vec<Point<'_>>> = match body.first() {
            _ if body.len() > MAX_MESSAGE_BYTES => None,
            Some(b'[') => serde_json::from_slice(body).ok(),
            _ => serde_json::from_slice(body).ok().map(|point| vec![point]),
        };
        self.rejected.fetch_add(points.is_none().into(), Relaxed);
        let arrival = clock::now().as_duration().as_secs_f64();
        let mut firings = Vec::new();
        for points in points
            .unwrap_or_default()
            .chunk_by(|one, other| one.node_id == other.node_id)
        {
            let Some(instance) = self.lookup_instance(cache, delivery, &points[0].node_id).await else {
                self.rejected.fetch_add(points.len() as u64, Relaxed);
                continue;
            };
            let mut text = String::new();
            let mut count = 0;
            for point in points {
                let time = point
                    .time
                    .filter(|time| ACCEPTED_AGE_SECS.contains(&(arrival - time)))
                    .unwrap_or(arrival);
                let name = [
                    deployment,
                    ".",
                    &instance.node,
                    ".",
                    &point.node_id,
                    ".",
                    &point.name,
                    "_",
                    &point.path,
                ];
                count += u64::from(
                    point
                        .metric
                        .is_some_and(|value| line_protocol::add(&mut text, &name, &[], value, (time * 1000.0) as i64)),
                );
                firings.extend(lock(&self.watches).process_point(instance.deployment, point, arrival));
            }
            self.enqueue_lines(&instance.tenant_key, &text, count).await;
        }
        firings
    }
}
