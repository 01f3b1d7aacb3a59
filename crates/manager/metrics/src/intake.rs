//! Takes the messages of the exchange `cloudify-monitoring`: a point each, or a list of points.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use conclave_messaging::{Access, Consumer, Delivery, Queue};
use conclave_policies::Point;
use conclave_runtime::{Tasks, clock};
use conclave_store::{Measured, patiently};
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

use crate::handle::lock;
use crate::watch::Fired;
use crate::{Metrics, lines};

const PREFETCH: u16 = 256;
const MESSAGE_BYTES_MAX: usize = 4 << 20;
const TICK: Duration = Duration::from_millis(250);
/// Policies' time passes only while this listens: a manager that was held up does not take that for the silence of hosts.
const TICK_MAX: Duration = Duration::from_secs(1);
const KNOWN_MAX: usize = 200_000;
/// A snapshot may bring other rows.
const KNOWN_FOR: Duration = Duration::from_secs(300);
/// Seconds. Older points have waited somewhere, and say nothing of now.
const FRESH: f64 = 60.0;
/// Seconds by which a point's time is believed to be before its arrival, and after it.
const BELIEVED: std::ops::Range<f64> = -60.0..86_400.0;

/// What the record has said of deployments and instances, and when.
type Known = HashMap<(String, String), (Option<Arc<Measured>>, Instant)>;

impl Metrics {
    pub(crate) async fn take_in(&self, access: Access, fired: mpsc::Sender<Fired>, tasks: &Tasks) {
        let queue = Queue::Metrics(self.options.identity.name.clone());
        let (consumer, mut deliveries) = Consumer::of_all(self.options.brokers.clone(), access, queue, PREFETCH, tasks);
        let (mut ticks, mut ticked, mut known) = (tokio::time::interval(TICK), Instant::now(), Known::new());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut heard, mut loaded) = (consumer.brokers(), 0);
        loop {
            let firings = tokio::select! {
                Some(delivery) = deliveries.recv() => {
                    let firings = self.take(&delivery, &mut known).await;
                    delivery.ack().await;
                    tokio::task::yield_now().await;
                    firings
                }
                _ = ticks.tick() => {
                    let (now, live) = (consumer.brokers(), self.options.live.borrow().clone());
                    let hears_all = now == heard && !live.is_empty() && live.iter().all(|node| now.contains(node));
                    heard = now;
                    let mut watches = lock(&self.watches);
                    if std::mem::replace(&mut loaded, watches.loaded) != loaded {
                        known.clear();
                    }
                    watches.tick(std::mem::replace(&mut ticked, Instant::now()).elapsed().min(TICK_MAX), hears_all)
                }
            };
            for firing in firings {
                let _fires_again = fired.try_send(firing);
            }
        }
    }

    async fn find(&self, known: &mut Known, deployment: &str, instance: &str) -> Option<Arc<Measured>> {
        let key = (
            deployment.to_owned(),
            Some(instance).filter(|id| id.len() <= 512)?.to_owned(),
        );
        if let Some((found, _)) = known.get(&key).filter(|(_, at)| at.elapsed() < KNOWN_FOR) {
            return found.clone();
        }
        let found = patiently(|| self.options.store.measured_find(deployment, instance));
        let found = match tokio::time::timeout(TICK_MAX, found).await {
            Ok(found) => found
                .inspect_err(|error| tracing::debug!(%error, "a point has no name"))
                .ok()
                .flatten()
                .map(Arc::new),
            // Metrics are of most use when the database is away.
            Err(_away) => known.get(&key)?.0.clone(),
        };
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert(key, (found.clone(), Instant::now()));
        found
    }

    /// The broker lets an agent publish under its own deployment alone, so that is believed and the message's is not.
    async fn take(&self, delivery: &Delivery, known: &mut Known) -> Vec<Fired> {
        let (body, deployment) = (delivery.body.trim_ascii_start(), &delivery.routing_key);
        let points: Option<Vec<Point<'_>>> = match body.first() {
            _ if body.len() > MESSAGE_BYTES_MAX => None,
            Some(b'[') => serde_json::from_slice(body).ok(),
            _ => serde_json::from_slice(body).ok().map(|point| vec![point]),
        };
        self.rejected.fetch_add(points.is_none().into(), Relaxed);
        let (arrival, mut firings) = (clock::now().as_duration().as_secs_f64(), Vec::new());
        for points in points
            .unwrap_or_default()
            .chunk_by(|one, other| one.node_id == other.node_id)
        {
            let Some(measured) = self.find(known, deployment, &points[0].node_id).await else {
                self.rejected.fetch_add(points.len() as u64, Relaxed);
                continue;
            };
            let (mut text, mut count) = (String::new(), 0);
            for point in points {
                let time = point
                    .time
                    .filter(|time| BELIEVED.contains(&(arrival - time)))
                    .unwrap_or(arrival);
                let name = [
                    deployment,
                    ".",
                    &measured.node,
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
                        .is_some_and(|value| lines::add(&mut text, &name, &[], value, (time * 1000.0) as i64)),
                );
                firings.extend(lock(&self.watches).take(measured.deployment, point, arrival - time > FRESH));
            }
            self.store(&measured.tenant_mark, &text, count).await;
        }
        firings
    }
}
