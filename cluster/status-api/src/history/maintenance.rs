//! The events of drills, rolling restarts and drains.

use std::collections::BTreeSet;

use conclave_cluster_state::settings::{NODE_DRAINED, ROLLING_RESTART_CANCELLED};
use conclave_cluster_state::{Origin, RequestTopic, Trigger};
use conclave_status::rolling_restart::{RestartStatus, RollingRestart};
use conclave_status::{DrillLock, DrillReport, Severity};

use super::EventKind;
use super::changes::Changes;
use crate::stored_restart;

impl Changes<'_> {
    pub(super) fn record_drill_start(&mut self) {
        // The lock of an earlier release has no origin, and may be months old.
        let Some(lock) = DrillLock::read(self.state).filter(|lock| lock.requested_by.is_some()) else {
            return;
        };
        let Some(id) = lock.drill else { return };
        if std::mem::replace(&mut self.summary.started_drill, id) != id {
            let text = format!("drill {id} started");
            self.add(EventKind::DrillStarted, "cluster", text, lock.origin());
        }
        if let Some(fault) = &lock.fault
            && self.summary.drill_fault.replace(fault.from) != Some(fault.from)
        {
            let node = &fault.node;
            let text = match fault.is_switchover() {
                true => format!("drill {id} makes {node} hand over"),
                false => format!("drill {id} injects the fault {} into {node}", fault.kind),
            };
            self.add(EventKind::DrillFault, node, text, lock.origin()).at = fault.from;
        }
    }

    pub(super) fn latest_drill_origin(&self) -> Origin {
        DrillLock::read(self.state).map_or(Origin::new(Trigger::Drill), |lock| lock.origin())
    }

    pub(super) fn record_drill_end(&mut self) {
        let latest = DrillReport::latest_result(self.state, self.now);
        let previous = std::mem::replace(&mut self.summary.drill, latest);
        let Some((id, has_passed)) = latest.filter(|_| latest != previous) else {
            return;
        };
        let mut origin = self.latest_drill_origin();
        if origin.drill != Some(id) {
            // The next drill has already taken the lock.
            origin = Origin {
                drill: Some(id),
                ..Origin::new(Trigger::Drill)
            };
        }
        let text = format!("drill {id} {}", if has_passed { "passed" } else { "failed" });
        let event = self.add(EventKind::DrillFinished, "cluster", text, origin);
        event.severity = (!has_passed).then_some(Severity::Warning);
    }

    /// Returns the latest rolling restart that has an origin, with its ID. The restart's driver reports one that
    /// cannot be decoded.
    fn latest_restart(&self) -> Option<(String, Origin, RollingRestart)> {
        let restart = stored_restart(self.state).ok()??;
        Some((restart.id.clone()?, restart.requested_by.clone()?, restart))
    }

    pub(super) fn record_restart_start(&mut self) {
        let Some((id, origin, restart)) = self.latest_restart() else {
            return;
        };
        if self.summary.restart.as_ref().is_some_and(|(known, _)| *known == id) {
            return;
        }
        let text = match restart.options.postgres_only {
            true => "a rolling restart of PostgreSQL started",
            false => "a rolling restart started",
        };
        self.add(EventKind::RestartStarted, "cluster", text.into(), origin);
        self.summary.restart = Some((id, true));
    }

    pub(super) fn record_restart_end(&mut self) {
        let Some((id, mut origin, restart)) = self.latest_restart() else {
            return;
        };
        if restart.is_running() || self.summary.restart != Some((id.clone(), true)) {
            return;
        }
        let mut severity = None;
        let text = if restart.status == RestartStatus::Finished {
            format!("the rolling restart {}", restart.message)
        } else if self.state.setting_or_default(&ROLLING_RESTART_CANCELLED) == id {
            origin = self.request_origin(RequestTopic::Setting(ROLLING_RESTART_CANCELLED.key()));
            "the rolling restart was cancelled".to_owned()
        } else {
            origin.trigger = Trigger::Failure;
            severity = Some(Severity::Warning);
            format!("the rolling restart failed: {}", restart.message)
        };
        self.add(EventKind::RestartFinished, "cluster", text, origin).severity = severity;
        self.summary.restart = Some((id, false));
    }

    pub(super) fn record_drains(&mut self) {
        let state = self.state;
        let mut drained = BTreeSet::new();
        for node in state.nodes().values() {
            let name = &node.name;
            let setting = NODE_DRAINED.of(node.id);
            let is_drained = state.setting_or_default(&setting);
            if is_drained {
                drained.insert(name.clone());
            }
            if is_drained == self.summary.drained.contains(name) {
                continue;
            }
            let (kind, text) = match is_drained {
                true => (EventKind::NodeDrained, format!("{name} was drained")),
                false => (EventKind::NodeUndrained, format!("{name} takes work again")),
            };
            let origin = self.request_origin(RequestTopic::Setting(setting.key()));
            self.add(kind, name, text, origin);
        }
        self.summary.drained = drained;
    }
}
