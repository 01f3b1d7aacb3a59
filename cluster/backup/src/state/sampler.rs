//! Samples the cluster state and records the WAL positions between which it changed.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::database::Lsn;
use conclave_cluster_state::settings::{DATABASE_TOKEN, is_backup_status};
use conclave_cluster_state::{ClusterState, Interest};
use conclave_consensus::{Consensus, ConsensusError};
use conclave_filesync::FileSync;
use imbl::ordmap::DiffItem;
use tokio::sync::watch;

use super::ExactTimes;
use super::position_source::PositionSource;
use super::record::{Position, is_interruption};
use crate::BackupError;

/// Maximum sampling interval. It is the precision with which files match the database after a restore.
const INTERVAL_MAX: Duration = Duration::from_millis(500);
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Maximum number of queued samples. While the repository is unreachable, excess samples are merged, which only costs
/// precision.
const SAMPLES_MAX: usize = 4096;
/// The time for which a stopping node waits for a Raft quorum.
const STOPPING_QUORUM_TIMEOUT: Duration = Duration::from_secs(1);

/// A state that differs from the one before.
#[derive(Clone)]
pub(super) struct Sample {
    pub(super) after: Position,
    pub(super) until: Position,
    pub(super) state: Arc<ClusterState>,
    /// A copy of the state that pins its files. `state` cannot do that, because it is shared beyond the sample.
    _pin: Arc<ClusterState>,
}

/// The samples that are not archived yet.
#[derive(Default)]
pub(super) struct Queue {
    pub(super) samples: Vec<Sample>,
    /// Every change before this position has been sampled.
    pub(super) complete_until: Option<Position>,
    /// They begin at the end of the first sample, or of the last merged one.
    pub(super) exact_times: ExactTimes,
}

impl Queue {
    /// Replaces the samples by one, so that files which have been deleted meanwhile are never uploaded.
    pub(super) fn merge_all(&mut self) {
        if let Some((first, last)) = self.samples.first().zip(self.samples.last()) {
            self.exact_times = ExactTimes::since(last.until.time);
            self.samples = vec![Sample {
                after: first.after,
                ..last.clone()
            }];
        }
    }

    fn push(&mut self, sample: Sample) {
        if self.samples.len() >= SAMPLES_MAX {
            let merge = |pair: &[Sample]| {
                Some(Sample {
                    after: pair.first()?.after,
                    ..pair.last()?.clone()
                })
            };
            self.samples = self.samples.chunks(2).filter_map(merge).collect();
            self.exact_times = ExactTimes::default();
        }
        self.exact_times.start_at(sample.until.time);
        if is_interruption(sample.after, sample.until) {
            self.exact_times.exclude(sample.after.time..sample.until.time);
        }
        self.samples.push(sample);
    }

    /// Records a read of the state that began at `before`, with its sample if the state had changed.
    fn record_read(&mut self, before: Position, sample: Option<Sample>) {
        self.exact_times.follow_clock(before.time);
        self.complete_until = Some(before);
        if let Some(sample) = sample {
            self.push(sample);
        }
    }
}

/// Returns whether the part of the state that is archived under the passphrase differs.
pub(super) fn keys_differ(old: &ClusterState, new: &ClusterState) -> bool {
    let is_archived = |change: DiffItem<'_, '_, String, serde_json::Value>| {
        let (DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. }) = change;
        !is_backup_status(key) && key != DATABASE_TOKEN.key()
    };
    old.settings().diff(new.settings()).any(is_archived)
        || old.certificate_generation() != new.certificate_generation()
        || !old.nodes().keys().eq(new.nodes().keys())
}

/// Returns whether any archived part of the state differs.
pub(crate) fn differ(old: &ClusterState, new: &ClusterState) -> bool {
    old.files().version() != new.files().version()
        || old.consul().kv().index() != new.consul().kv().index()
        || keys_differ(old, new)
}

/// Reads the current state. The last node to stop has no quorum, so nothing can change, and it uses its own copy.
async fn read_state(
    consensus: &Consensus,
    is_stopping: &mut watch::Receiver<bool>,
) -> Result<Arc<ClusterState>, ConsensusError> {
    let was_stopping = *is_stopping.borrow_and_update();
    let quorum_timeout = async {
        if !was_stopping {
            conclave_runtime::job::changed(is_stopping).await;
        }
        tokio::time::sleep(STOPPING_QUORUM_TIMEOUT).await;
    };
    tokio::select! {
        result = consensus.linearizable() => {
            if result.is_ok() || !was_stopping {
                return result;
            }
        }
        () = quorum_timeout => {}
    }
    Ok(consensus.state().borrow().clone())
}

/// Takes a sample after every change and whenever `flush_target` requests a position. Returns only when a database
/// query fails.
pub(super) async fn run(
    database: &PositionSource,
    consensus: &Consensus,
    files: &FileSync,
    queue: &watch::Sender<Queue>,
    mut flush_target: watch::Receiver<Lsn>,
    mut is_stopping: watch::Receiver<bool>,
) -> Result<Infallible, BackupError> {
    let mut local = consensus.subscribe(Interest::Everything);
    let mut last = None::<(Position, Arc<ClusterState>)>;
    loop {
        let before = database.position().await?;
        let state = match read_state(consensus, &mut is_stopping).await {
            Ok(state) => state,
            Err(error) => {
                tracing::debug!(%error, "failed to read the cluster state for the archive; retrying");
                tokio::time::sleep(INTERVAL_MAX).await;
                continue;
            }
        };
        let mut sample = None;
        if last.as_ref().is_none_or(|(_, last)| differ(last, &state)) {
            let pin = Arc::new(ClusterState::clone(&state));
            files.pin_files(&pin);
            let after = last.as_ref().map_or(before, |(position, _)| *position);
            let until = database.position().await?;
            let state = Arc::clone(&state);
            sample = Some(Sample {
                after,
                until,
                state,
                _pin: pin,
            });
        }
        queue.send_modify(|queue| queue.record_read(before, sample));
        tokio::time::sleep(INTERVAL_MIN).await;
        let changed = async { local.wait_for(|local| differ(&state, local)).await.is_ok() };
        tokio::select! {
            true = changed => {}
            Ok(()) = flush_target.changed() => {}
            () = tokio::time::sleep(INTERVAL_MAX - INTERVAL_MIN) => {}
        }
        last = Some((before, state));
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    fn at(second: usize) -> Position {
        let time = Timestamp::from_second(second.try_into().unwrap()).unwrap();
        Position { lsn: Lsn(0), time }
    }

    /// Records a changed state, whose read takes a second.
    fn record_change(queue: &mut Queue, second: usize) {
        let sample = Sample {
            after: at(second),
            until: at(second + 1),
            state: Arc::default(),
            _pin: Arc::default(),
        };
        queue.record_read(at(second), Some(sample));
    }

    #[test]
    fn changes_have_exact_times_only_after_the_first_sample_and_every_merge() {
        let mut queue = Queue::default();
        record_change(&mut queue, 10);
        record_change(&mut queue, 20);
        assert_eq!(queue.exact_times, ExactTimes::since(at(11).time));

        queue.merge_all();
        assert_eq!(queue.exact_times, ExactTimes::since(at(21).time));

        for number in 0..SAMPLES_MAX {
            record_change(&mut queue, 30 + number);
        }
        assert_eq!(queue.exact_times, ExactTimes::since(at(30 + SAMPLES_MAX).time));

        queue.record_read(at(5), None);
        assert_eq!(
            queue.exact_times,
            ExactTimes::since(at(5).time),
            "the clock was set back"
        );
    }

    /// Reads fail without a quorum, and take long on a node that hangs.
    #[test]
    fn no_time_between_two_distant_reads_is_exact_if_the_state_changed() {
        let mut queue = Queue::default();
        record_change(&mut queue, 10);
        queue.record_read(at(50), None);
        let late_sample = Sample {
            after: at(50),
            until: at(150),
            state: Arc::default(),
            _pin: Arc::default(),
        };
        queue.record_read(at(149), Some(late_sample));
        record_change(&mut queue, 151);

        let is_exact = [30, 51, 149, 150, 151].map(|second| queue.exact_times.contains(at(second).time));
        assert_eq!(is_exact, [true, false, false, true, true]);
    }
}
