//! Buffer for lines that wait to be written to InfluxDB. The producer also feeds the policies, so it must not block for
//! long.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::handle::lock;

const MAX_BYTES: usize = 16 << 20;
/// Maximum time that a producer waits when the buffer is full. It waits at most once per iteration of the writer.
const BACKPRESSURE_TIMEOUT: Duration = Duration::from_secs(3);

/// The lines and their count, by tenant key.
type LinesByTenant = HashMap<String, (String, u64)>;

#[derive(Default)]
struct BufferState {
    lines: LinesByTenant,
    bytes: usize,
    is_stalled: bool,
}

#[derive(Default)]
pub(crate) struct WriteBuffer {
    state: Mutex<BufferState>,
    added: Notify,
    taken: Notify,
}

impl WriteBuffer {
    /// Adds `count` lines to the buffer. Returns `false` if the buffer is full.
    pub(crate) async fn add(&self, tenant_key: &str, lines: &str, count: u64) -> bool {
        let taken = self.taken.notified();
        if self.is_full() && !lock(&self.state).is_stalled {
            let _checked_below = tokio::time::timeout(BACKPRESSURE_TIMEOUT, taken).await;
        }
        let mut state = lock(&self.state);
        state.is_stalled = state.bytes >= MAX_BYTES;
        if state.is_stalled {
            return false;
        }
        state.bytes += lines.len();
        let (buffered, total) = state.lines.entry(tenant_key.to_owned()).or_default();
        buffered.push_str(lines);
        *total += count;
        self.wake();
        true
    }

    pub(crate) fn is_full(&self) -> bool {
        lock(&self.state).bytes >= MAX_BYTES
    }

    /// Wakes the writer so that it runs another iteration.
    pub(crate) fn wake(&self) {
        self.added.notify_one();
    }

    /// Waits until the writer is woken.
    pub(crate) async fn woken(&self) {
        self.added.notified().await;
    }

    /// Removes and returns all buffered lines.
    pub(crate) fn take(&self) -> LinesByTenant {
        let lines = std::mem::take(&mut *lock(&self.state)).lines;
        self.taken.notify_waiters();
        lines
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn producer_waits_once_for_stalled_writer() {
        let buffer = WriteBuffer::default();
        let started_at = Instant::now();
        let many = "a".repeat(MAX_BYTES);
        assert!(buffer.add("ours", &many, 1).await);
        for _ in 0..100 {
            assert!(!buffer.add("ours", "b", 1).await);
        }
        assert_eq!(started_at.elapsed(), BACKPRESSURE_TIMEOUT);

        assert_eq!(buffer.take()["ours"].1, 1);
        assert!(buffer.add("ours", &many, 1).await);
        let (is_added, _) = tokio::join!(biased; buffer.add("ours", "b", 1), async { buffer.take() });
        assert!(is_added, "a slow writer must not cause dropped lines");
        assert_eq!(buffer.take()["ours"], ("b".into(), 1));
    }
}
