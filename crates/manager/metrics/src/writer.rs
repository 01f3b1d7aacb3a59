//! Gives InfluxDB what has come, a few times a second.

use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;

use crate::Metrics;
use crate::handle::lock;
use crate::managers::MARK;
use crate::server::State;

const BYTES_MAX: usize = 16 << 20;
/// Between the beginnings of two writes; each is one to the disk.
const PAUSE: Duration = Duration::from_millis(500);
/// How long those wait who bring more than it takes.
const PATIENCE: Duration = Duration::from_secs(3);

/// Lines and their number, by the marks of their tenants.
#[derive(Default)]
pub(crate) struct Pending {
    lines: Mutex<HashMap<String, (String, u64)>>,
    added: Notify,
    taken: Notify,
}

impl Pending {
    /// Has the writer take a turn.
    pub(crate) fn wake(&self) {
        self.added.notify_one();
    }
}

impl Metrics {
    fn is_full(&self) -> bool {
        lock(&self.pending.lines)
            .values()
            .map(|(lines, _)| lines.len())
            .sum::<usize>()
            >= BYTES_MAX
    }

    /// Takes so many lines on their way.
    pub(crate) async fn store(&self, mark: &str, lines: &str, count: u64) {
        let taken = self.pending.taken.notified();
        let is_running = *self.influx.state.borrow() == State::Running;
        if self.is_full() && (!is_running || tokio::time::timeout(PATIENCE, taken).await.is_err()) {
            self.dropped.fetch_add(count, Relaxed);
            return;
        }
        let mut pending = lock(&self.pending.lines);
        let (all, total) = pending.entry(mark.to_owned()).or_default();
        all.push_str(lines);
        *total += count;
        self.pending.wake();
    }

    pub(crate) async fn write(&self) {
        let (mut state, mut is_failing) = (self.influx.state.subscribe(), false);
        loop {
            self.pending.added.notified().await;
            drop(
                state
                    .wait_for(|state| matches!(state, State::Running | State::Absent))
                    .await,
            );
            let pause = tokio::time::sleep(PAUSE);
            let pending = std::mem::take(&mut *lock(&self.pending.lines));
            self.pending.taken.notify_waiters();
            for (mark, (lines, count)) in pending {
                let lines = Bytes::from(lines);
                let written = self.influx.write(&mark, lines.clone()).await;
                if let (Err(error), false) = (&written, is_failing) {
                    tracing::warn!(%error, "metrics are dropped");
                }
                is_failing = written.is_err();
                if is_failing { &self.dropped } else { &self.stored }.fetch_add(count, Relaxed);
                // The managers' own series have tags, and no rollups.
                if mark != MARK && (is_failing || self.roll_up(&mark, lines).await.is_err()) {
                    self.rollups.lock().await.forget(&mark);
                }
            }
            match self.read_rollups().await {
                Ok(true) => self.pending.wake(),
                Ok(false) => {}
                Err(error) => tracing::warn!(%error, "some series get no rollup until they are asked for again"),
            }
            self.held.store(self.rollups.lock().await.held() as u64, Relaxed);
            if !self.is_full() {
                pause.await;
            }
        }
    }
}
