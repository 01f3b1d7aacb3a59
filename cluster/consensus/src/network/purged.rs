//! Aborts an append stream that is stuck because its entries have been purged.
//!
//! openraft does not purge entries that an append stream is about to send. However, if the failure of the previous
//! stream is reported late, it releases them, and the new stream reads an empty range. openraft then sends empty
//! appends in a loop and does no other work for that member while it assumes that more entries remain. A member that
//! has received a snapshot in the meantime would never get the entries after it. An error makes openraft restart
//! replication from the member's current position.

use std::future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::{Stream, StreamExt};
use openraft::errors::Unreachable;
use openraft::raft::AppendEntriesRequest;

use crate::types::{Group, LogId};

/// Flag that is set when a stream has been aborted as stuck.
#[derive(Clone, Default)]
pub(crate) struct StuckFlag(Arc<AtomicBool>);

impl StuckFlag {
    /// Returns the result with which the response stream ends: an error if the stream was stuck.
    pub(crate) fn check(&self) -> Result<(), Unreachable<Group>> {
        if self.0.load(Ordering::Relaxed) {
            return Err(super::unreachable("the entries to append have been purged"));
        }
        Ok(())
    }
}

/// Ends `requests` at the second consecutive empty append whose next entry has been purged according to `is_purged`. A
/// single such append is a normal heartbeat to a member that is waiting for a snapshot.
pub(crate) fn until_stuck<S>(
    requests: S,
    is_purged: impl Fn(Option<LogId>) -> bool + Send + 'static,
) -> (
    impl Stream<Item = AppendEntriesRequest<Group>> + Send + Unpin + 'static,
    StuckFlag,
)
where
    S: Stream<Item = AppendEntriesRequest<Group>> + Send + Unpin + 'static,
{
    let stuck = StuckFlag::default();
    let flag = stuck.clone();
    let mut was_stalled = false;
    let requests = requests.take_while(move |request| {
        let is_stalled = request.entries.is_empty() && is_purged(request.prev_log_id);
        let ends = is_stalled && was_stalled;
        was_stalled = is_stalled;
        if ends {
            flag.0.store(true, Ordering::Relaxed);
        }
        future::ready(!ends)
    });
    (requests, stuck)
}

#[cfg(test)]
mod tests {
    use super::*;
    use conclave_proto::consensus as proto;

    use crate::types::{Entry, Vote};
    use crate::wire::log_id_from_proto;

    fn log_id(index: u64) -> LogId {
        log_id_from_proto(proto::LogId { term: 1, index })
    }

    fn append(previous: u64, entries: u64) -> AppendEntriesRequest<Group> {
        let entry = |index| Entry {
            log_id: log_id(index),
            payload: openraft::EntryPayload::Blank,
        };
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(log_id(previous)),
            leader_commit: None,
            entries: (previous + 1..=previous + entries).map(entry).collect(),
        }
    }

    /// Returns how many of the requests are sent when the log is purged up to index 50, and whether an error follows.
    async fn sent(requests: Vec<AppendEntriesRequest<Group>>) -> (usize, bool) {
        let is_purged = |previous: Option<LogId>| previous.is_none_or(|previous| previous.index < 50);
        let (stream, stuck) = until_stuck(futures::stream::iter(requests), is_purged);
        (stream.count().await, stuck.check().is_err())
    }

    #[tokio::test]
    async fn stream_ends_on_repeated_empty_appends_after_purge() {
        assert_eq!(sent(vec![append(39, 0), append(39, 0), append(39, 0)]).await, (1, true));
        assert_eq!(sent(vec![append(37, 2), append(39, 0), append(39, 0)]).await, (2, true));
    }

    #[tokio::test]
    async fn stream_continues_when_not_stuck() {
        assert_eq!(sent(vec![append(39, 0)]).await, (1, false));
        assert_eq!(
            sent(vec![append(50, 0), append(50, 0), append(50, 0)]).await,
            (3, false)
        );
        assert_eq!(
            sent(vec![append(39, 0), append(39, 20), append(59, 0)]).await,
            (3, false)
        );
    }
}
