//! Lines on their way to InfluxDB. Who brings them also feeds the policies, and must not wait long.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::Notify;

use crate::handle::lock;

const BYTES_MAX: usize = 16 << 20;
/// How long a writer that is behind is waited for, once in each of its turns.
const PATIENCE: Duration = Duration::from_secs(3);

/// Lines and their number, by the marks of their tenants.
type Lines = HashMap<String, (String, u64)>;

#[derive(Default)]
struct Waiting {
    lines: Lines,
    bytes: usize,
    is_stalled: bool,
}

#[derive(Default)]
pub(crate) struct Pending {
    waiting: Mutex<Waiting>,
    added: Notify,
    taken: Notify,
}

impl Pending {
    /// Whether there was room for so many lines.
    pub(crate) async fn add(&self, mark: &str, lines: &str, count: u64) -> bool {
        let taken = self.taken.notified();
        if self.is_full() && !lock(&self.waiting).is_stalled {
            let _seen_below = tokio::time::timeout(PATIENCE, taken).await;
        }
        let mut waiting = lock(&self.waiting);
        waiting.is_stalled = waiting.bytes >= BYTES_MAX;
        if waiting.is_stalled {
            return false;
        }
        waiting.bytes += lines.len();
        let (all, total) = waiting.lines.entry(mark.to_owned()).or_default();
        all.push_str(lines);
        *total += count;
        self.wake();
        true
    }

    pub(crate) fn is_full(&self) -> bool {
        lock(&self.waiting).bytes >= BYTES_MAX
    }

    /// Has the writer take a turn.
    pub(crate) fn wake(&self) {
        self.added.notify_one();
    }

    /// For the writer: all there is, once it is woken.
    pub(crate) async fn take(&self) -> Lines {
        self.added.notified().await;
        let lines = std::mem::take(&mut *lock(&self.waiting)).lines;
        self.taken.notify_waiters();
        lines
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_writer_that_hangs_is_waited_for_once() {
        let (pending, begun, many) = (Pending::default(), Instant::now(), "a".repeat(BYTES_MAX));
        assert!(pending.add("ours", &many, 1).await);
        for _ in 0..100 {
            assert!(!pending.add("ours", "b", 1).await);
        }
        assert_eq!(begun.elapsed(), PATIENCE);

        assert_eq!(pending.take().await["ours"].1, 1);
        assert!(pending.add("ours", &many, 1).await);
        let (has_room, _) = tokio::join!(biased; pending.add("ours", "b", 1), pending.take());
        assert!(has_room, "one that is slow loses nothing");
        assert_eq!(pending.take().await["ours"], ("b".into(), 1));
    }
}
