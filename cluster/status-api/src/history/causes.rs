//! The events of the causes in the status.

use conclave_cluster_state::settings::{FAILOVER_PAUSED, NODE_DRAINED, RESTORE_HOLD, UNCLAIMED};
use conclave_cluster_state::{Origin, RequestTopic, Trigger};
use conclave_status::{Cause, CauseCode, Severity, is_startup_symptom};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::EventKind;
use super::changes::{Changes, Summary};

/// A cause whose start was recorded.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct ActiveCause {
    code: CauseCode,
    what: String,
    why: String,
    since: Timestamp,
    #[serde(default)]
    origin: Origin,
}

impl ActiveCause {
    fn is(&self, cause: &Cause) -> bool {
        self.code == cause.code && self.what == cause.what
    }

    fn subject(&self) -> &str {
        self.what.split('/').next().unwrap_or_default()
    }
}

impl Summary {
    /// Returns the recorded start time of a cause.
    pub(crate) fn start_of(&self, cause: &Cause) -> Option<Timestamp> {
        let recorded = self.causes.iter().find(|active| active.is(cause));
        recorded.map(|active| active.since)
    }
}

impl Changes<'_> {
    /// Updates the causes from two consecutive samples of the status. A cause starts or ends only if both samples
    /// agree, which debounces the brief causes of a normal switchover.
    pub(super) fn record_causes(&mut self, previous: &[Cause], current: &[Cause]) {
        let has_node_fault = self.has_unplanned_node_fault(previous, current);
        // Recent planned work does not excuse the loss of redundancy that a fault of another node prolongs.
        let follows_fault = |code: CauseCode| code == CauseCode::NoRedundancy && has_node_fault;
        for mut active in std::mem::take(&mut self.summary.causes) {
            let [was_present, is_present] =
                [previous, current].map(|sample| sample.iter().any(|cause| active.is(cause)));
            if !was_present && !is_present {
                self.record_cause_end(&active);
                continue;
            }
            let is_unexplained = self.has_outlasted_its_work(&active) || follows_fault(active.code);
            if was_present && is_present && active.origin.is_planned() && is_unexplained {
                active.origin = Origin::new(Trigger::HealthCheck).because("planned work no longer explains it");
                self.add_cause(EventKind::CauseStarted, &active, active.why.clone());
            }
            self.summary.causes.push(active);
        }
        for cause in previous {
            let is_same = |other: &Cause| other.code == cause.code && other.what == cause.what;
            if current.iter().any(is_same) && self.summary.start_of(cause).is_none() {
                let origin = self.origin_of_cause(cause.code, cause.subject());
                self.record_cause_start(cause, origin.filter(|_| !follows_fault(cause.code)));
            }
        }
    }

    /// Returns whether a node's manager or database has failed. The leader may still consider that node alive.
    fn has_unplanned_node_fault(&self, previous: &[Cause], current: &[Cause]) -> bool {
        current.iter().any(|cause| {
            let has_lasted = previous
                .iter()
                .any(|other| other.code == cause.code && other.what == cause.what);
            let is_node_fault = self.summary.nodes.contains_key(cause.subject()) && is_startup_symptom(cause.code);
            has_lasted && is_node_fault && self.origin_of_cause(cause.code, cause.subject()).is_none()
        })
    }

    fn record_cause_start(&mut self, cause: &Cause, origin: Option<Origin>) {
        let active = ActiveCause {
            code: cause.code,
            what: cause.what.clone(),
            why: cause.why.clone(),
            since: cause.since.unwrap_or(self.now),
            origin: origin.unwrap_or(Origin::new(Trigger::HealthCheck)),
        };
        self.add_cause(EventKind::CauseStarted, &active, active.why.clone()).at = active.since;
        self.summary.causes.push(active);
    }

    fn record_cause_end(&mut self, active: &ActiveCause) {
        let mut ended = active.clone();
        if let Some(request) = self.request_for_cause(active.code, active.subject(), true) {
            ended.origin = request;
        } else if !ended.origin.is_planned() {
            ended.origin = Origin::new(Trigger::HealthCheck);
        }
        self.add_cause(EventKind::CauseEnded, &ended, format!("resolved: {}", active.why));
    }

    fn add_cause(&mut self, kind: EventKind, cause: &ActiveCause, text: String) -> &mut super::HistoryEvent {
        let event = self.add(kind, &cause.what, text, cause.origin.clone());
        event.code = Some(cause.code);
        // Receivers of webhooks alert on the severity.
        event.severity = (!event.planned).then(|| cause.code.severity());
        event
    }

    /// Other warnings, such as `packet_loss`, are computed from a period, and so always outlast their reason.
    fn has_outlasted_its_work(&self, active: &ActiveCause) -> bool {
        let is_current = active.code.severity() > Severity::Warning || active.code == CauseCode::NoRedundancy;
        is_current && self.origin_of_cause(active.code, active.subject()).is_none()
    }

    fn origin_of_cause(&self, code: CauseCode, subject: &str) -> Option<Origin> {
        let requested = self.request_for_cause(code, subject, false);
        requested
            .or_else(|| self.work.behind_cause(code, subject, &self.failed_nodes()))
            .or_else(|| self.join_behind_cause(code, subject))
    }

    pub(super) fn failed_nodes(&self) -> Vec<&str> {
        let down = self.summary.nodes.iter().filter(|(_, is_alive)| !**is_alive);
        down.map(|(name, _)| name.as_str()).collect()
    }

    /// Returns the request behind a cause that only reports what an operator has done.
    fn request_for_cause(&self, code: CauseCode, subject: &str, has_ended: bool) -> Option<Origin> {
        let of_setting = |key: &str| Some(self.state.latest_request(RequestTopic::Setting(key))?.origin);
        match code {
            CauseCode::NodeDrained => {
                let node = self.state.nodes().values().find(|node| node.name == subject)?;
                match self.state.data_nodes().is_replaced(node.id) {
                    true => self.summary.membership_origin.clone(),
                    false => of_setting(NODE_DRAINED.of(node.id).key()),
                }
            }
            CauseCode::FailoverPaused => of_setting(FAILOVER_PAUSED.key()),
            CauseCode::MaintenanceMode => Some(self.state.latest_request(RequestTopic::MaintenanceMode)?.origin),
            CauseCode::MembershipChange => self.summary.membership_origin.clone(),
            CauseCode::RestoreHeld if has_ended => of_setting(RESTORE_HOLD.key()),
            CauseCode::ClusterUnclaimed if has_ended => of_setting(UNCLAIMED.key()),
            CauseCode::RestoreHeld | CauseCode::ClusterUnclaimed if self.state.read_only_reason().is_none() => {
                self.restore_origin()
            }
            _ => None,
        }
    }
}
