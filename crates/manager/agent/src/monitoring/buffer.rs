//! Keeps metric points in memory until a broker has confirmed them, so that an outage leaves no gap.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Beyond this size, the oldest points are dropped.
const MAX_BYTES: usize = 16 << 20;
/// Older points are dropped. Managers would mistake a point of the previous day for one with a wrong time.
const MAX_AGE: Duration = Duration::from_secs(12 * 3600);

/// The points of one collection.
pub(super) struct Batch {
    collected_at: Instant,
    /// A JSON array, which is several times smaller than the parsed points.
    points: String,
}

impl Batch {
    pub(super) fn is_expired(&self) -> bool {
        self.collected_at.elapsed() > MAX_AGE
    }

    /// Returns the message body. Each point states how long it has waited, which does not depend on the host's clock.
    pub(super) fn body(&self) -> serde_json::Result<Vec<u8>> {
        let mut points: Vec<Value> = serde_json::from_str(&self.points)?;
        for point in &mut points {
            point["delay"] = self.collected_at.elapsed().as_secs().into();
        }
        serde_json::to_vec(&points)
    }
}

#[derive(Default)]
struct Queue {
    batches: VecDeque<Batch>,
    bytes: usize,
}

impl Queue {
    fn pop(&mut self) -> Option<Batch> {
        let oldest = self.batches.pop_front()?;
        self.bytes -= oldest.points.len();
        Some(oldest)
    }
}

#[derive(Default)]
pub(crate) struct PointBuffer {
    queue: Mutex<Queue>,
    added: Notify,
}

impl PointBuffer {
    pub(super) fn push(&self, points: Vec<Value>) {
        let batch = Batch {
            collected_at: Instant::now(),
            points: Value::from(points).to_string(),
        };
        let mut queue = self.queue.lock();
        queue.bytes += batch.points.len();
        queue.batches.push_back(batch);
        while queue.bytes > MAX_BYTES {
            queue.pop();
        }
        self.added.notify_one();
    }

    /// Waits for the oldest batch.
    pub(super) async fn pop(&self) -> Batch {
        loop {
            if let Some(batch) = self.queue.lock().pop() {
                return batch;
            }
            self.added.notified().await;
        }
    }

    pub(crate) fn clear(&self) {
        *self.queue.lock() = Queue::default();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn a_full_point_buffer_drops_the_oldest_points() {
        let buffer = PointBuffer::default();
        for number in 0..4 {
            buffer.push(vec![json!({"metric": number, "path": "x".repeat(MAX_BYTES / 4)})]);
        }
        let mut oldest = buffer.pop().await;
        oldest.collected_at -= Duration::from_secs(7);
        let points: Value = serde_json::from_slice(&oldest.body().unwrap()).unwrap();
        assert_eq!(points[0]["metric"], 1);
        assert!(points[0]["delay"].as_u64() >= Some(7));
    }
}
