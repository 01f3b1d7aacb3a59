//! The model of a killed manager, and of the report with which its worker returns unused leases.

use super::{AttemptId, World};
use crate::TaskState;

pub(super) struct ExitReport {
    incarnation: u32,
    /// The attempts that the worker had when its manager exited.
    held: Vec<AttemptId>,
}

impl World {
    /// Kills a manager, which loses the attempts that it has not given to its worker.
    pub(super) fn kill_manager(&mut self, index: usize, restart_at: u32) {
        let node = &mut self.nodes[index];
        node.manager_down = restart_at;
        node.attempts.retain(|attempt| attempt.has_begun);
        node.exit_reports.push(ExitReport {
            incarnation: node.incarnation,
            held: node.attempts.iter().map(|attempt| attempt.id).collect(),
        });
        node.incarnation += 1;
    }

    /// Applies a report, which may be repeated, and may arrive after the node's next manager has started attempts.
    pub(super) fn deliver_exit_report(&mut self, node: usize) {
        if self.nodes[node].exit_reports.is_empty() || !self.is_connected(node) || !self.one_in(10) {
            return;
        }
        let report = self.nodes[node].exit_reports.remove(0);
        for task in self.database.tasks.clone().into_values() {
            let Some(attempt) = task.attempt else { continue };
            let is_foreign = self.rules.exit_checks_incarnation && task.incarnation != report.incarnation;
            let is_held = self.rules.exit_keeps_held_leases && report.held.contains(&attempt);
            if task.node == node && !is_foreign && !is_held {
                self.database.reply(attempt, TaskState::Interrupted);
            }
        }
        if self.one_in(2) {
            self.nodes[node].exit_reports.push(report);
        }
    }
}
