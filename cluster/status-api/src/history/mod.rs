//! The durable history of cluster events.
//!
//! The leader records the events as cluster settings, so every node serves the same history, also while the database
//! is down. The events are kept in a ring. An event becomes visible when the [`Head`] includes it. Older
//! events move to the [`archive`].

pub(crate) mod archive;
mod causes;
#[cfg(test)]
mod change_tests;
mod changes;
mod joins;
mod liveness;
mod maintenance;
mod members;
mod recorder;
mod settings;
mod webhooks;

use conclave_cluster_state::settings::{Setting, SettingError, history_event, history_head};
use conclave_cluster_state::{ClusterState, Origin};
use conclave_runtime::FailureTimeout;
use conclave_status::{Administrator, CauseCode, FailoverTrigger, Severity};
use serde::{Deserialize, Serialize};

use changes::Summary;
pub(crate) use recorder::start_recorder;
pub use webhooks::{Webhook, WebhookError, WebhookStatus};

const HEAD: Setting<Head> = history_head();
/// A longer time without a quorum is an outage, not an election.
pub(crate) const MIN_OUTAGE: FailureTimeout = FailureTimeout::from_secs(3);
/// Number of events in the ring.
const CAPACITY: u64 = 1000;

/// The kind of a recorded event. Later releases may add kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    LeaderElected,
    PrimaryChanged,
    QuorumRestored,
    NodeJoined,
    NodeRemoved,
    NodeDown,
    NodeStopped,
    NodeUp,
    NodeDrained,
    NodeUndrained,
    WritesPaused,
    RestartStarted,
    RestartFinished,
    CauseStarted,
    CauseEnded,
    DrillStarted,
    DrillFault,
    DrillFinished,
    IrreversibleStep,
    SettingsChanged,
    /// An event that a later release recorded.
    #[serde(other)]
    Other,
}

/// A recorded event.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HistoryEvent {
    /// Increases by one with each event, and is the same on all nodes.
    pub id: u64,
    /// The time at which the event happened or the leader noticed it.
    pub at: jiff::Timestamp,
    pub kind: EventKind,
    /// The node or component that the event concerns.
    pub subject: String,
    /// A description for people.
    pub text: String,
    /// The code of a cause that started or ended.
    pub code: Option<CauseCode>,
    /// The severity of an unplanned cause, or `warning` for a failed drill or rolling restart.
    pub severity: Option<Severity>,
    /// The kind of an irreversible step, such as `node_removed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<String>,
    /// Whether an operator or a drill caused the event.
    #[serde(default)]
    pub planned: bool,
    #[serde(default, flatten)]
    pub origin: Origin,
    /// The observation that began a failover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover_trigger: Option<FailoverTrigger>,
}

impl HistoryEvent {
    pub(crate) fn new(kind: EventKind, at: jiff::Timestamp, subject: &str, text: String, origin: Origin) -> Self {
        Self {
            id: 0,
            at,
            kind,
            subject: subject.to_owned(),
            text,
            code: None,
            severity: None,
            step: None,
            planned: origin.is_planned(),
            origin,
            failover_trigger: None,
        }
    }

    /// Returns the event as clients see it. Its text names the origin, because a chat message shows only the text.
    pub(crate) fn published(mut self, reader: Option<Administrator>) -> Self {
        if reader.is_none() {
            self.origin.redact();
        }
        // Releases up to 0.5 have recorded other systems' error texts.
        if let Some(text) = self.code.and_then(CauseCode::public_description) {
            self.text = match self.kind {
                EventKind::CauseEnded => format!("resolved: {text}"),
                _ => text,
            };
        }
        if let Some(origin) = self.origin.describe() {
            self.text = format!("{} ({origin})", self.text);
        }
        self
    }
}

/// A page of the history.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HistoryPage {
    /// The events, in the order of their IDs.
    pub items: Vec<HistoryEvent>,
    /// The ID of the newest event in the history, or 0 if it is empty.
    pub last_id: u64,
    /// Whether the period has more events. Repeat the request with the last ID of this page as `after`.
    #[serde(default)]
    pub has_more: bool,
    /// The number of repeated events on the days of the period that were discarded to limit the history's size.
    #[serde(default)]
    pub omitted: usize,
}

/// The end of the history, and the state of the cluster that its events lead to. A new leader continues from here.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Head {
    pub(crate) last_id: u64,
    pub(crate) recorded: Summary,
}

impl Head {
    pub(crate) fn read(state: &ClusterState) -> Result<Self, SettingError> {
        Ok(state.setting(&HEAD)?.unwrap_or_default())
    }
}

/// Returns the ring's events whose ID is greater than `after`, oldest first, as clients see them.
pub(crate) fn events_after(
    state: &ClusterState,
    after: u64,
    reader: Option<Administrator>,
) -> impl Iterator<Item = Result<HistoryEvent, SettingError>> + '_ {
    stored_events_after(state, after).map(move |event| event.map(|event| event.published(reader)))
}

fn stored_events_after(
    state: &ClusterState,
    after: u64,
) -> impl Iterator<Item = Result<HistoryEvent, SettingError>> + '_ {
    let head = Head::read(state);
    let last_id = head.as_ref().map_or(0, |head| head.last_id);
    let first_id = after.max(last_id.saturating_sub(CAPACITY)).saturating_add(1);
    // The leader overwrites the oldest slots before it moves the head.
    let read = |id| {
        state
            .setting(&slot(id))
            .map(|event| event.filter(|event| event.id == id))
    };
    let events = (first_id..=last_id).map(read).filter_map(Result::transpose);
    head.err().map(Err).into_iter().chain(events)
}

fn slot(id: u64) -> Setting<HistoryEvent> {
    history_event().of(id % CAPACITY)
}

#[cfg(test)]
mod tests {
    use conclave_cluster_state::{Command, Proposal, RequestId};
    use jiff::Timestamp;

    use super::*;

    /// Applies the commands of a leader that records events.
    #[derive(Default)]
    pub(super) struct Log {
        pub(super) state: ClusterState,
        index: u64,
    }

    impl Log {
        pub(super) fn apply(&mut self, command: Command) {
            self.index += 1;
            let request = RequestId(uuid::Uuid::from_u128(self.index.into()));
            let proposal = Proposal::new(request, Timestamp::UNIX_EPOCH, command);
            self.state.apply(self.index, proposal);
        }

        pub(super) fn append(&mut self, event: HistoryEvent) {
            let id = Head::read(&self.state).unwrap().last_id + 1;
            self.apply(slot(id).put(&HistoryEvent { id, ..event }));
            self.write_head(id);
        }

        fn write_event(&mut self, id: u64, text: &str) {
            let origin = Origin::default();
            let event = HistoryEvent::new(EventKind::NodeUp, Timestamp::UNIX_EPOCH, "node1", text.into(), origin);
            self.apply(slot(id).put(&HistoryEvent { id, ..event }));
        }

        fn write_head(&mut self, last_id: u64) {
            let recorded = Summary::default();
            self.apply(HEAD.put(&Head { last_id, recorded }));
        }

        fn ids_after(&self, after: u64) -> Vec<u64> {
            events_after(&self.state, after, None)
                .map(|event| event.unwrap().id)
                .collect()
        }
    }

    #[test]
    fn event_of_a_leader_that_died_before_moving_the_head_is_never_visible() {
        let mut log = Log::default();
        log.write_event(1, "by the old leader");
        assert!(log.ids_after(0).is_empty());
        log.write_event(1, "by the new leader");
        log.write_head(1);
        let texts: Vec<_> = events_after(&log.state, 0, None)
            .map(|event| event.unwrap().text)
            .collect();
        assert_eq!(texts, ["by the new leader"]);
    }

    #[test]
    fn event_with_a_retired_cause_code_is_still_listed() {
        let mut log = Log::default();
        let stored = serde_json::json!({
            "id": 1, "at": Timestamp::UNIX_EPOCH, "kind": "cause_started", "subject": "node1/secrets",
            "text": "Vault is sealed", "code": "secrets_provider_unavailable", "severity": "warning",
        });
        log.apply(history_event().of(1).put(&stored));
        log.write_head(1);
        let event = events_after(&log.state, 0, None).next().unwrap().unwrap();
        assert_eq!(event.subject, "node1/secrets");
        assert_eq!(event.code, Some(CauseCode::ComponentUnhealthy));
        assert_eq!(event.severity, Some(Severity::Warning));
    }

    #[test]
    fn full_ring_drops_the_oldest_events_and_keeps_the_order() {
        let mut log = Log::default();
        let last = CAPACITY + 5;
        (1..=last).for_each(|id| log.write_event(id, ""));
        log.write_head(last);
        assert_eq!(log.ids_after(0), (6..=last).collect::<Vec<_>>());
        assert_eq!(log.ids_after(last - 1), [last]);
        assert!(log.ids_after(u64::MAX).is_empty());

        // This overwrites the slot of event 6.
        log.write_event(last + 1, "");
        assert_eq!(log.ids_after(0), (7..=last).collect::<Vec<_>>());
    }
}
