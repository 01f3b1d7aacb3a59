//! Decides whether a starting cluster is slow or stuck.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use conclave_runtime::process::StartStatus;

const MAX_STARTS: usize = 3;

/// Tracks when a new state was last observed. Times are durations since the wait began.
///
/// Repeated messages are not progress, even if they differ in a timestamp or a counter. A retry loop therefore stalls.
#[derive(Debug, Default)]
pub(crate) struct StallDetector {
    messages: HashSet<String>,
    /// The observed starts of each kind of server, identified by the number of failures before them.
    starts: BTreeMap<String, HashSet<u32>>,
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

    /// Records the number of files that the nodes have. `initdb` and a base backup log nothing while they create
    /// theirs.
    pub(crate) fn record_file_count(&mut self, count: usize, now: Duration) {
        if count > self.max_files {
            (self.max_files, self.last_progress) = (count, now);
        }
    }

    /// Records the status of a node's servers. A manager ends a start that stalls, so a start that continues is making
    /// progress. Only the first few starts of a server count, so that a restart loop stalls.
    pub(crate) fn record_servers(&mut self, servers: &BTreeMap<String, StartStatus>, now: Duration) {
        for (name, server) in servers.iter().filter(|(_, server)| server.starting) {
            let starts = self.starts.entry(name.clone()).or_default();
            starts.insert(server.failures);
            if starts.len() <= MAX_STARTS {
                self.last_progress = now;
            }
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
    fn a_starting_server_extends_the_wait_until_it_is_in_a_restart_loop() {
        let mut detector = StallDetector::default();
        for (second, starting, failures, stalled_for) in [
            (500, true, 0, 0),
            (600, false, 1, 100),
            (700, true, 5, 0),
            (800, true, 6, 0),
            (900, true, 7, 100),
        ] {
            let status = StartStatus {
                starting,
                failures,
                last_failure: None,
            };
            detector.record_servers(&BTreeMap::from([("rabbitmq".into(), status)]), at(second));
            assert_eq!(detector.stalled_for(at(second)), at(stalled_for));
        }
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
