//! Decides whether a starting cluster is slow or stuck.

use std::collections::HashSet;
use std::time::Duration;

/// Tracks when a new state was last observed. Times are durations since the wait began.
///
/// Repeated messages are not progress, even if they differ in a timestamp or a counter. A retry loop therefore stalls.
#[derive(Debug, Default)]
pub(crate) struct StallDetector {
    messages: HashSet<String>,
    max_files: usize,
    last_progress: Duration,
}

impl StallDetector {
    /// Records a status text or a log line.
    pub(crate) fn record_message(&mut self, text: &str, now: Duration) {
        let without_numbers = text
            .split_whitespace()
            .filter(|word| !word.contains(|c: char| c.is_ascii_digit()));
        if self.messages.insert(without_numbers.collect()) {
            self.last_progress = now;
        }
    }

    /// Records the number of files that the nodes have. `initdb` and a base backup log nothing while they create theirs.
    pub(crate) fn record_file_count(&mut self, count: usize, now: Duration) {
        if count > self.max_files {
            (self.max_files, self.last_progress) = (count, now);
        }
    }

    /// Returns the time since the last progress.
    pub(crate) fn stalled_for(&self, now: Duration) -> Duration {
        now.saturating_sub(self.last_progress)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn new_messages_and_files_extend_the_wait() {
        let mut detector = StallDetector::default();
        detector.record_message("connection refused", at(50));
        assert_eq!(detector.stalled_for(at(100)), at(50));
        detector.record_file_count(300, at(100));
        detector.record_message("postgres: starting", at(150));
        assert_eq!(detector.stalled_for(at(160)), at(10));
        detector.record_file_count(900, at(200));
        assert_eq!(detector.stalled_for(at(200)), at(0));
    }

    #[test]
    fn a_retry_loop_is_not_progress() {
        let mut detector = StallDetector::default();
        for second in 0..100 {
            detector.record_message(&format!("12:00:{second} WARN failed to start pid={second}"), at(second));
            detector.record_message("broker: starting", at(second));
            detector.record_file_count(if second % 2 == 0 { 20 } else { 10 }, at(second));
        }
        assert_eq!(detector.stalled_for(at(100)), at(100));
    }
}
