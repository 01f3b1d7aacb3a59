//! Derives events by comparing the cluster with its last recorded summary. This module does no I/O.
//!
//! Because the summary is replicated, a new leader also records the changes that its predecessor did not live to see.

use std::collections::BTreeMap;

use conclave_consensus::{IrreversibleStep, StepKind};
use conclave_status::{Cause, CauseCode, Severity};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::settings::RecordedSettings;
use super::{EventKind, HistoryEvent};

/// The facts about the cluster whose changes are events.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Summary {
    pub(super) term: u64,
    pub(super) leader: String,
    pub(super) primary: Option<String>,
    pub(super) timeline: u32,
    /// Whether each member is alive, by name.
    pub(super) nodes: BTreeMap<String, bool>,
    /// The names of the voters. Release 0.4 does not record them.
    pub(super) voters: Option<Vec<String>>,
    pub(super) causes: Vec<ActiveCause>,
    /// Release 0.4 does not record the settings.
    pub(super) settings: Option<RecordedSettings>,
    /// The number and the result of the latest drill.
    pub(super) drill: Option<(u64, bool)>,
}

/// A cause whose start was recorded.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct ActiveCause {
    code: CauseCode,
    what: String,
    why: String,
    since: Timestamp,
}

impl ActiveCause {
    fn is(&self, code: CauseCode, what: &str) -> bool {
        self.code == code && self.what == what
    }
}

impl Summary {
    /// Returns the recorded start time of a cause.
    pub(crate) fn start_of(&self, cause: &Cause) -> Option<Timestamp> {
        let recorded = self.causes.iter().find(|active| active.is(cause.code, &cause.what));
        recorded.map(|active| active.since)
    }

    /// Updates the causes from two consecutive samples of the status. A cause starts or ends only if both samples
    /// agree, which debounces the brief causes of a normal switchover.
    pub(super) fn update_causes(&mut self, previous: &[Cause], current: &[Cause], now: Timestamp) {
        let contains =
            |sample: &[Cause], code, what: &str| sample.iter().any(|cause| cause.code == code && cause.what == what);
        self.causes.retain(|active| {
            [previous, current]
                .iter()
                .any(|sample| contains(sample, active.code, &active.what))
        });
        for cause in previous {
            if contains(current, cause.code, &cause.what) && self.start_of(cause).is_none() {
                self.causes.push(ActiveCause {
                    code: cause.code,
                    what: cause.what.clone(),
                    why: cause.why.clone(),
                    since: cause.since.unwrap_or(now),
                });
            }
        }
    }

    /// Returns the admissions and the changes of the voters. Neither can be committed without its evidence.
    fn membership_steps(&self, new: &Self, now: Timestamp) -> Vec<HistoryEvent> {
        let step = |kind: StepKind, subject: &str, action: String, evidence: &str| {
            HistoryEvent::for_step(kind.name(), now, subject, IrreversibleStep::describe(&action, evidence))
        };
        let mut events = Vec::new();
        // The only node of a new or restored cluster was not admitted with a token.
        let is_founder = |name: &String| *name == new.leader && (self.nodes.is_empty() || new.nodes.len() == 1);
        for name in new.nodes.keys() {
            if !self.nodes.contains_key(name) && !is_founder(name) {
                let evidence = "the node had a valid join token, and no member had its name or address";
                events.push(step(
                    StepKind::NodeAdmitted,
                    name,
                    format!("{name} was admitted"),
                    evidence,
                ));
            }
        }
        if let Some(before) = &self.voters
            && let Some(after) = &new.voters
            && before != after
        {
            let action = format!("the voters changed from {} to {}", before.join(", "), after.join(", "));
            let evidence = "an operator changed the members, and every new voter had caught up with the Raft log";
            events.push(step(StepKind::VotersChanged, "cluster", action, evidence));
        }
        events
    }

    /// Returns the events that lead from this summary to `new`. They have no IDs yet.
    pub(super) fn events_until(&self, new: &Self, now: Timestamp) -> Vec<HistoryEvent> {
        let event = |kind, subject: &str, text| HistoryEvent::new(kind, now, subject, text);
        let mut events = Vec::new();
        if self.term != new.term {
            let text = format!("{} was elected leader in term {}", new.leader, new.term);
            events.push(event(EventKind::LeaderElected, &new.leader, text));
        }
        for (name, is_alive) in &new.nodes {
            let (kind, text) = match (self.nodes.get(name), is_alive) {
                (None, _) => (EventKind::NodeJoined, "joined the cluster"),
                (Some(true), false) => (EventKind::NodeDown, "is down"),
                (Some(false), true) => (EventKind::NodeUp, "is up again"),
                _ => continue,
            };
            events.push(event(kind, name, format!("{name} {text}")));
        }
        for name in self.nodes.keys().filter(|name| !new.nodes.contains_key(*name)) {
            events.push(event(
                EventKind::NodeRemoved,
                name,
                format!("{name} was removed from the cluster"),
            ));
        }
        events.extend(self.membership_steps(new, now));
        if let Some(primary) = new.primary.as_ref().filter(|_| self.timeline != new.timeline) {
            let former = self
                .primary
                .as_ref()
                .map(|former| format!(", after {former}"))
                .unwrap_or_default();
            let text = format!(
                "{primary} is the PostgreSQL primary on timeline {}{former}",
                new.timeline
            );
            events.push(event(EventKind::PrimaryChanged, primary, text));
        }
        let cause_event = |kind, at, cause: &ActiveCause, text| HistoryEvent {
            code: Some(cause.code),
            severity: Some(cause.code.severity()),
            ..HistoryEvent::new(kind, at, &cause.what, text)
        };
        for ended in self.causes.iter().filter(|cause| !new.causes.contains(cause)) {
            events.push(cause_event(
                EventKind::CauseEnded,
                now,
                ended,
                format!("resolved: {}", ended.why),
            ));
        }
        for started in new.causes.iter().filter(|cause| !self.causes.contains(cause)) {
            events.push(cause_event(
                EventKind::CauseStarted,
                started.since,
                started,
                started.why.clone(),
            ));
        }
        if let Some((id, has_passed)) = new.drill.filter(|_| self.drill != new.drill) {
            let text = format!("drill {id} {}", if has_passed { "passed" } else { "failed" });
            events.push(HistoryEvent {
                severity: (!has_passed).then_some(Severity::Warning),
                ..event(EventKind::DrillFinished, "cluster", text)
            });
        }
        events
    }
}

impl HistoryEvent {
    pub(crate) fn new(kind: EventKind, at: Timestamp, subject: &str, text: String) -> Self {
        Self {
            id: 0,
            at,
            kind,
            subject: subject.to_owned(),
            text,
            code: None,
            severity: None,
            step: None,
        }
    }

    pub(super) fn for_step(kind: &str, at: Timestamp, subject: &str, text: String) -> Self {
        Self {
            step: Some(kind.to_owned()),
            ..Self::new(EventKind::IrreversibleStep, at, subject, text)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    fn texts(old: &Summary, new: &Summary) -> Vec<String> {
        old.events_until(new, NOW).into_iter().map(|event| event.text).collect()
    }

    #[test]
    fn new_leader_records_the_whole_failover() {
        let summary = |term: u32, active: &str, is_node1_alive| Summary {
            term: term.into(),
            leader: active.into(),
            primary: Some(active.into()),
            timeline: term,
            nodes: [("node1".into(), is_node1_alive), ("node2".into(), true)].into(),
            ..Summary::default()
        };
        let before = summary(1, "node1", true);
        let after = summary(2, "node2", false);
        let expected = [
            "node2 was elected leader in term 2",
            "node1 is down",
            "node2 is the PostgreSQL primary on timeline 2, after node1",
        ];
        assert_eq!(texts(&before, &after), expected);
        assert!(texts(&after, &after).is_empty());
    }

    #[test]
    fn cause_starts_and_ends_only_when_two_samples_agree() {
        let sample = |why: &str| [Cause::new(CauseCode::DiskLow, "node1/disk", why, None)];
        let mut recorded = Summary::default();
        let mut step = |previous: &[Cause], current: &[Cause]| {
            let before = recorded.clone();
            recorded.update_causes(previous, current, NOW);
            texts(&before, &recorded)
        };
        assert!(step(&[], &sample("90 MB")).is_empty());
        assert_eq!(step(&sample("90 MB"), &sample("80 MB")), ["90 MB"]);
        assert!(
            step(&sample("80 MB"), &sample("70 MB")).is_empty(),
            "new wording is not a new cause"
        );
        assert!(step(&sample("70 MB"), &[]).is_empty());
        assert_eq!(step(&[], &[]), ["resolved: 90 MB"]);
    }
}
