//! `/v1/cluster/events`: a live stream of cluster events, as server-sent events.
//!
//! A client that reconnects with `Last-Event-ID` gets the events that it missed, if this node still has them. A client
//! that is too slow is sent the number of events that it lost, and continues with newer ones.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use conclave_cluster_state::{ClusterState, Interest, NodeId};
use conclave_consensus::{Consensus, Leadership};
use conclave_runtime::job::{self, Job, Round, RoundResult, Work};
use conclave_runtime::{Shutdown, Tasks, clock};
use futures::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{broadcast, watch};
use tokio_stream::wrappers::BroadcastStream;
use tokio_stream::wrappers::errors::BroadcastStreamRecvError;

use crate::events::{ClusterEvent, PendingEvent, leadership_events, state_events, voters_event};

/// Number of events that a node keeps, which is also the maximum lag of a slow client.
const HISTORY_SIZE: usize = 256;
/// Interval for polling the voters, because there is no notification when they change.
const VOTERS_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between the keep-alive comments on an idle connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// The cluster events that this node has observed. It is cheap to clone.
#[derive(Clone)]
pub struct ClusterEventFeed {
    /// A random prefix for event IDs. Event numbers restart with each process, and a client may send an ID from a
    /// previous process.
    run: u32,
    history: Arc<Mutex<VecDeque<Arc<ClusterEvent>>>>,
    sender: broadcast::Sender<Arc<ClusterEvent>>,
    shutdown: Shutdown,
}

impl ClusterEventFeed {
    pub(crate) fn new(shutdown: Shutdown) -> Self {
        Self {
            run: rand::random(),
            history: Arc::default(),
            sender: broadcast::Sender::new(HISTORY_SIZE),
            shutdown,
        }
    }

    fn publish(&self, pending: PendingEvent) {
        let mut history = self.history.lock();
        let event = Arc::new(ClusterEvent {
            number: history.back().map_or(1, |last| last.number + 1),
            at: clock::now(),
            kind: pending.kind,
            subject: pending.subject,
            text: pending.text,
            details: pending.details,
        });
        history.push_back(Arc::clone(&event));
        if history.len() > HISTORY_SIZE {
            history.pop_front();
        }
        // The event is sent under the lock, so that a new subscriber sees each event exactly once. An error means that
        // there are no subscribers.
        let _no_receiver = self.sender.send(event);
    }

    /// Starts the job that watches the cluster and publishes its events.
    pub(crate) fn start_job(&self, consensus: &Consensus, tasks: &Tasks) {
        let publisher = EventPublisher {
            feed: self.clone(),
            consensus: consensus.clone(),
            state: consensus.subscribe(Interest::Cluster),
            leadership: consensus.leadership(),
            previous_state: Arc::clone(&consensus.state().borrow()),
            // The first events describe the current leader and voters.
            previous_leadership: Leadership::default(),
            previous_voters: Vec::new(),
        };
        tasks.spawn_job(Job::new("cluster events").every(VOTERS_POLL_INTERVAL), publisher);
    }

    /// Returns the event number in `last_id` if this process issued that ID.
    fn number(&self, last_id: &str) -> Option<u64> {
        let (run, number) = last_id.split_once('-')?;
        (u32::from_str_radix(run, 16).ok()? == self.run).then(|| number.parse().ok())?
    }

    /// Returns the retained events with their IDs, oldest first. If `after` is an ID that this process issued, returns
    /// only later events.
    pub fn history(&self, after: Option<&str>) -> Vec<(String, Arc<ClusterEvent>)> {
        let seen = after.and_then(|id| self.number(id));
        let history = self.history.lock();
        let events = events_after(&history, seen).into_iter();
        events.map(|event| (id(self.run, event.number), event)).collect()
    }

    /// Returns the event stream for a client that has seen all events up to `last_id`. If there is no ID, or it is from
    /// a previous process, the stream starts with all retained events.
    pub(crate) fn sse_response(&self, last_id: Option<&str>) -> Response {
        let seen = last_id.and_then(|id| self.number(id));
        let (missed, receiver) = {
            let history = self.history.lock();
            (events_after(&history, seen), self.sender.subscribe())
        };
        let shutdown = self.shutdown.clone();
        let run = self.run;
        let live = BroadcastStream::new(receiver).map(move |received| match received {
            Ok(event) => sse_event(run, &event),
            Err(BroadcastStreamRecvError::Lagged(count)) => {
                Event::default().event("lost").data(format!("{{\"events\":{count}}}"))
            }
        });
        let lines = stream::iter(missed)
            .map(move |event| sse_event(run, &event))
            .chain(live)
            .map(Ok);
        let ended = async move { shutdown.requested().await };
        (
            UNBUFFERED,
            Sse::new(until(lines, ended)).keep_alive(KeepAlive::new().interval(KEEP_ALIVE_INTERVAL)),
        )
            .into_response()
    }
}

struct EventPublisher {
    feed: ClusterEventFeed,
    consensus: Consensus,
    state: watch::Receiver<Arc<ClusterState>>,
    leadership: watch::Receiver<Leadership>,
    previous_state: Arc<ClusterState>,
    previous_leadership: Leadership,
    previous_voters: Vec<NodeId>,
}

impl Work for EventPublisher {
    async fn round(&mut self) -> RoundResult {
        let state = Arc::clone(&self.state.borrow_and_update());
        let leadership = self.leadership.borrow_and_update().clone();
        let mut events = leadership_events(&state, &self.previous_leadership, &leadership);
        events.extend(state_events(&self.previous_state, &state));
        if let Some(voters) = self.consensus.voters() {
            let voters: Vec<NodeId> = voters.into_iter().collect();
            events.extend(voters_event(&state, &self.previous_voters, &voters));
            self.previous_voters = voters;
        }
        events.into_iter().for_each(|event| self.feed.publish(event));
        self.previous_state = state;
        self.previous_leadership = leadership;
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        tokio::select! {
            () = job::changed(&mut self.state) => {}
            () = job::changed(&mut self.leadership) => {}
        }
    }
}

/// The header without which nginx holds back events until its buffer is full.
pub(crate) const UNBUFFERED: [(&str, &str); 1] = [("x-accel-buffering", "no")];

/// Returns the events after number `seen`, or all events if it is `None`.
fn events_after(history: &VecDeque<Arc<ClusterEvent>>, seen: Option<u64>) -> Vec<Arc<ClusterEvent>> {
    let events_after = history.iter();
    events_after
        .filter(|event| seen.is_none_or(|seen| event.number > seen))
        .cloned()
        .collect()
}

fn until(
    lines: impl Stream<Item = Result<Event, Infallible>>,
    ended: impl Future<Output = ()>,
) -> impl Stream<Item = Result<Event, Infallible>> {
    lines.take_until(ended)
}

fn id(run: u32, number: u64) -> String {
    format!("{run:08x}-{number}")
}

fn sse_event(run: u32, event: &ClusterEvent) -> Event {
    let head = Event::default().event(event.kind).id(id(run, event.number));
    // An event is plain data, so JSON serialization cannot fail.
    head.json_data(event).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_ids_from_another_process_are_ignored() {
        let feed = ClusterEventFeed::new(Shutdown::never());
        assert_eq!(feed.number(&id(feed.run, 7)), Some(7));
        for foreign in [
            id(feed.run ^ 1, 7),
            "7".into(),
            "-7".into(),
            String::new(),
            format!("{:x}-", feed.run),
        ] {
            assert_eq!(feed.number(&foreign), None, "{foreign}");
        }
    }
}
