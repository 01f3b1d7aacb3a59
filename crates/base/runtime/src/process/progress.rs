//! A timeout for a child process that does not expire while the child makes progress.
//!
//! A fixed timeout kills a server that is merely slow, and each new attempt is just as slow.

use std::time::Duration;

use super::Process;
use super::activity::Activity;

const SAMPLES_PER_TIMEOUT: u32 = 100;
/// A process makes progress if it is busy for this percentage of the timeout. The timers of an idle server use less.
const MIN_BUSY_PERCENT: u32 = 5;
/// A process that has used this many times the timeout in CPU time is considered to be in an endless loop.
const MAX_CPU_FACTOR: u32 = 5;

/// The reason why [`Process::while_progressing`] stopped waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Stalled {
    #[error("made no progress for {} s", .0.as_secs())]
    Idle(Duration),
    #[error("used {} s of CPU time without finishing", .0.as_secs())]
    BusyLoop(Duration),
}

impl Process {
    /// Awaits `future` for as long as this process or its descendants compute, wait for a CPU or complete disk I/O.
    ///
    /// # Errors
    /// Fails after `timeout` without progress, or after five times `timeout` in CPU time. The process keeps running.
    pub async fn while_progressing<T>(self, timeout: Duration, future: impl Future<Output = T>) -> Result<T, Stalled> {
        tokio::select! {
            biased;
            output = future => Ok(output),
            stalled = self.wait_for_stall(timeout) => Err(stalled),
        }
    }

    /// Returns whether this process or a descendant is running or waiting for a CPU right now.
    pub async fn is_runnable(self) -> bool {
        self.activity().await.is_runnable
    }

    async fn activity(self) -> Activity {
        let sample = tokio::task::spawn_blocking(move || Activity::read(self)).await;
        // The task only fails while the runtime shuts down.
        sample.unwrap_or_default()
    }

    async fn wait_for_stall(self, timeout: Duration) -> Stalled {
        let mut tracker = ProgressTracker::new(timeout);
        loop {
            tokio::time::sleep(tracker.interval()).await;
            if let Err(stalled) = tracker.record(self.activity().await) {
                return stalled;
            }
        }
    }
}

/// Decides from periodic samples whether a process has stalled. It counts samples instead of reading a clock, so a
/// pause of the whole machine does not count against the process.
struct ProgressTracker {
    timeout: Duration,
    previous: Option<Activity>,
    /// The CPU time since the first sample. An adopted server may have used much more before that.
    cpu_time: Duration,
    busy_since_progress: Duration,
    samples_since_progress: u32,
}

impl ProgressTracker {
    fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            previous: None,
            cpu_time: Duration::ZERO,
            busy_since_progress: Duration::ZERO,
            samples_since_progress: 0,
        }
    }

    fn interval(&self) -> Duration {
        self.timeout / SAMPLES_PER_TIMEOUT
    }

    fn record(&mut self, sample: Activity) -> Result<(), Stalled> {
        let previous = self.previous.replace(sample).unwrap_or(sample);
        let computed = sample.cpu_time.saturating_sub(previous.cpu_time);
        self.cpu_time += computed;
        if self.cpu_time >= self.timeout * MAX_CPU_FACTOR {
            return Err(Stalled::BusyLoop(self.timeout * MAX_CPU_FACTOR));
        }

        let uses_disk = sample.disk_waits > 0 && sample.disk_waits != previous.disk_waits;
        let is_busy = sample.is_runnable || uses_disk;
        self.busy_since_progress += if is_busy { self.interval() } else { computed };
        self.samples_since_progress += 1;
        if self.busy_since_progress >= self.timeout * MIN_BUSY_PERCENT / 100 {
            self.busy_since_progress = Duration::ZERO;
            self.samples_since_progress = 0;
        }
        if self.samples_since_progress >= SAMPLES_PER_TIMEOUT {
            return Err(Stalled::Idle(self.timeout));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With this timeout there is one sample each second.
    const TIMEOUT: Duration = Duration::from_secs(100);

    /// Simulates an hour. Returns the second at which the process stalled, and the reason.
    fn first_stall(sample_at: impl Fn(u64) -> Activity) -> Option<(u64, Stalled)> {
        let mut tracker = ProgressTracker::new(TIMEOUT);
        (1..=3600).find_map(|second| Some((second, tracker.record(sample_at(second)).err()?)))
    }

    fn sleeping(cpu_milliseconds: u64) -> Activity {
        Activity {
            cpu_time: Duration::from_millis(cpu_milliseconds),
            ..Activity::default()
        }
    }

    fn runnable(cpu_milliseconds: u64) -> Activity {
        Activity {
            is_runnable: true,
            ..sleeping(cpu_milliseconds)
        }
    }

    fn waiting_for_disk(disk_waits: u64) -> Activity {
        Activity {
            disk_waits,
            ..Activity::default()
        }
    }

    #[test]
    fn a_starved_process_and_a_slow_disk_are_progress() {
        assert_eq!(first_stall(runnable), None);
        assert_eq!(first_stall(waiting_for_disk), None);
        assert_eq!(first_stall(|second| sleeping(second * 100)), None);
    }

    #[test]
    fn idle_timers_and_a_hung_disk_are_not_progress() {
        let expected = Some((100, Stalled::Idle(TIMEOUT)));
        assert_eq!(first_stall(|second| sleeping(second * 10)), expected);
        assert_eq!(first_stall(|_| waiting_for_disk(7)), expected);
    }

    #[test]
    fn the_timeout_counts_from_the_last_progress() {
        let hangs_later = |second| if second <= 300 { runnable(0) } else { sleeping(0) };
        assert_eq!(first_stall(hangs_later), Some((400, Stalled::Idle(TIMEOUT))));
    }

    #[test]
    fn an_endless_loop_stalls_but_earlier_cpu_time_does_not_count() {
        let stall = first_stall(|second| runnable(9_000_000 + second * 1000));
        assert_eq!(stall, Some((501, Stalled::BusyLoop(TIMEOUT * 5))));
    }
}
