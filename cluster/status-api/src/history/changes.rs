//! Derives events by comparing the cluster with its last recorded summary. This module and those that extend
//! [`Changes`] do no I/O.
//!
//! Because the summary is replicated, a new leader also records the changes that its predecessor did not live to see.

use std::collections::{BTreeMap, BTreeSet};

use conclave_cluster_state::settings::SettingError;
use conclave_cluster_state::{ClusterState, NodeId, Origin, RequestTopic, Trigger};
use conclave_consensus::IrreversibleStep;
use conclave_status::{Cause, FailoverTrigger, Outage, OutageCause, PlannedWork, PrimaryMove};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::causes::ActiveCause;
use super::joins::OpenJoin;
use super::liveness::RecordedStop;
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
    /// Whether each member is alive or has stopped cleanly, by name.
    pub(super) nodes: BTreeMap<String, bool>,
    /// The ID of each member, which tells a node from its replacement with the same name.
    pub(super) node_ids: BTreeMap<String, NodeId>,
    pub(super) joins: BTreeMap<String, OpenJoin>,
    /// The latest planned stop of each member.
    pub(super) stops: BTreeMap<String, RecordedStop>,
    /// The names of the voters. Release 0.4 does not record them.
    pub(super) voters: Option<Vec<String>>,
    /// The origin of the latest join or removal, from which a change of the voters follows.
    pub(super) membership_origin: Option<Origin>,
    pub(super) causes: Vec<ActiveCause>,
    /// Release 0.4 does not record the settings.
    pub(super) settings: Option<RecordedSettings>,
    pub(super) drained: BTreeSet<String>,
    pub(super) is_failover_paused: bool,
    /// The ID of the latest rolling restart, and whether it is running.
    pub(super) restart: Option<(String, bool)>,
    /// The number of the latest drill that has started.
    pub(super) started_drill: u64,
    /// The start of the latest fault of a drill.
    pub(super) drill_fault: Option<Timestamp>,
    /// The number and the result of the latest drill.
    pub(super) drill: Option<(u64, bool)>,
    /// The end of the latest write outage.
    pub(super) outages_until: Option<Timestamp>,
}

/// What only the leader's process knows.
pub(super) struct LeaderView<'a> {
    pub(super) name: String,
    pub(super) term: u64,
    /// The names of the voters, unless they are changing.
    pub(super) voters: Option<Vec<String>>,
    /// The start of a loss of the quorum that has ended.
    pub(super) quorum_lost_at: Option<Timestamp>,
    /// The causes of the previous and the current status, if this pass has taken a sample.
    pub(super) samples: Option<(&'a [Cause], &'a [Cause])>,
    /// The irreversible steps that the history lacks, oldest first.
    pub(super) steps: Vec<IrreversibleStep>,
}

/// One pass of the recorder, which brings the summary up to date.
pub(super) struct Changes<'a> {
    pub(super) state: &'a ClusterState,
    pub(super) now: Timestamp,
    pub(super) work: PlannedWork<'a>,
    pub(super) summary: Summary,
    /// The new events. They have no IDs yet.
    pub(super) events: Vec<HistoryEvent>,
    /// The command that has created, restored or recovered the cluster since the previous pass. It explains the new
    /// members, the new leader and the new primary.
    pub(super) creation: Option<Origin>,
}

impl<'a> Changes<'a> {
    /// Returns the events since `recorded`. A request precedes the events that follow from it.
    pub(super) fn since(
        recorded: &Summary,
        state: &'a ClusterState,
        leader: LeaderView<'_>,
        now: Timestamp,
    ) -> Result<Self, SettingError> {
        let mut changes = Self {
            state,
            now,
            work: PlannedWork::new(state, now),
            summary: recorded.clone(),
            events: Vec::new(),
            creation: None,
        };
        if recorded.nodes.is_empty() {
            changes.creation = Some(changes.request_origin(RequestTopic::ClusterCreation));
        }
        changes.record_drill_start();
        changes.record_restart_start();
        changes.record_drains();
        changes.record_quorum(&leader);
        changes.record_steps(&leader.steps);
        changes.record_leader(&leader);
        changes.record_members(&leader);
        changes.end_joins(&leader);
        changes.record_liveness();
        changes.record_primary();
        if let Some((previous, current)) = leader.samples {
            changes.record_causes(previous, current);
            changes.record_outages()?;
        }
        changes.record_restart_end();
        changes.record_drill_end();
        changes.record_settings();
        Ok(changes)
    }

    /// Adds an event that has happened now, and returns it for further details.
    pub(super) fn add(&mut self, kind: EventKind, subject: &str, text: String, origin: Origin) -> &mut HistoryEvent {
        let index = self.events.len();
        self.events
            .push(HistoryEvent::new(kind, self.now, subject, text, origin));
        &mut self.events[index]
    }

    pub(super) fn request_origin(&self, topic: RequestTopic<'_>) -> Origin {
        let request = self.state.latest_request(topic);
        request.map(|request| request.origin).unwrap_or_default()
    }

    fn record_quorum(&mut self, leader: &LeaderView<'_>) {
        let Some(since) = leader.quorum_lost_at else { return };
        let text = format!(
            "the cluster has a quorum again; {} had none since {since:.0}",
            leader.name
        );
        let origin = self.work.quorum_origin(&leader.name, since);
        self.add(EventKind::QuorumRestored, "cluster", text, origin);
    }

    fn record_leader(&mut self, leader: &LeaderView<'_>) {
        if self.summary.term == leader.term {
            return;
        }
        let former = std::mem::replace(&mut self.summary.leader, leader.name.clone());
        let former_term = std::mem::replace(&mut self.summary.term, leader.term);
        let mut origin = self.work.leader_origin(&former, former_term, &leader.name);
        if origin.trigger == Trigger::Failure {
            origin = self.handover_for_removal(&former).unwrap_or(origin);
        }
        if origin.trigger == Trigger::Automatic {
            origin = self.replacement_origin(&former).unwrap_or(origin);
        }
        let origin = self.creation.clone().unwrap_or(origin);
        let text = format!("{} was elected leader in term {}", leader.name, leader.term);
        self.add(EventKind::LeaderElected, &leader.name, text, origin);
    }

    fn record_primary(&mut self) {
        let state = self.state;
        let config = state.database().replication_config.as_ref();
        let primary = config.and_then(|config| state.nodes().get(&config.primary));
        let timeline = config.map_or(0, |config| config.timeline);
        let former = std::mem::replace(&mut self.summary.primary, primary.map(|node| node.name.clone()));
        let former_timeline = std::mem::replace(&mut self.summary.timeline, timeline);
        let Some(primary) = primary.filter(|_| timeline != former_timeline) else {
            return;
        };
        let mut text = format!("{} is the PostgreSQL primary on timeline {timeline}", primary.name);
        let trigger = FailoverTrigger::of_timeline(state, former_timeline).ok().flatten();
        let origin = match &former {
            Some(former) => {
                text = format!("{text}, after {former}");
                let origin = self.work.primary_origin(PrimaryMove {
                    former,
                    former_timeline,
                    trigger,
                });
                match origin.trigger {
                    Trigger::Automatic => self.replacement_origin(former).unwrap_or(origin),
                    _ => origin,
                }
            }
            None => self.request_origin(RequestTopic::ClusterCreation),
        };
        let origin = self.creation.clone().unwrap_or(origin);
        let is_failover = matches!(origin.trigger, Trigger::Failure | Trigger::Drill);
        let event = self.add(EventKind::PrimaryChanged, &primary.name, text, origin);
        event.failover_trigger = trigger.filter(|_| is_failover);
    }

    fn record_outages(&mut self) -> Result<(), SettingError> {
        let recorded_until = *self.summary.outages_until.get_or_insert(self.now);
        for outage in Outage::ended_since(self.state, recorded_until)? {
            if outage.end == recorded_until {
                continue;
            }
            let text = format!("writes paused for {:.1} s: {}", outage.seconds, outage.describe());
            let origin = self.outage_origin(&outage);
            self.add(EventKind::WritesPaused, "cluster", text, origin).at = outage.start;
            self.summary.outages_until = Some(outage.end);
        }
        Ok(())
    }

    fn outage_origin(&self, outage: &Outage) -> Origin {
        if outage.drill {
            return self.latest_drill_origin();
        }
        if !outage.planned {
            return Origin::new(Trigger::Failure);
        }
        if outage.cause == OutageCause::Switchover {
            let requested = self.state.switchover_during(outage.start, outage.end);
            let origin = requested.map(|switchover| switchover.origin);
            let origin = origin.or_else(|| self.replacement_origin(&outage.primary_before));
            return origin.unwrap_or(Origin::new(Trigger::Automatic));
        }
        match outage.planned_stop(self.state) {
            Some(stop) => stop.origin,
            None => self.request_origin(RequestTopic::MaintenanceMode),
        }
    }
}
