//! The last result of each kind of drill, so that frequent switchovers do not hide an old or failed test of a fault.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::{DrillOutcome, DrillReport};

/// The last drill that tried one kind of fault.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct DrillResult {
    /// `switchover`, `kill`, `kill-database`, `freeze`, `cut`, `loss`, or `restore` for the trial restore.
    pub kind: String,
    /// The ID of the drill's report.
    pub drill: u64,
    /// The time at which the drill last tried this kind.
    pub at: Timestamp,
    /// Whether all of the drill's steps of this kind passed.
    pub passed: bool,
}

impl DrillResult {
    /// Returns the last result of each kind in reports that are sorted from newest to oldest.
    pub fn latest_of(reports: &[DrillReport]) -> Vec<Self> {
        let mut latest: BTreeMap<String, Self> = BTreeMap::new();
        for report in reports.iter().filter(|report| report.outcome != DrillOutcome::Running) {
            for result in report.results().into_iter().rev() {
                let has_passed = result.passed;
                let known = latest.entry(result.kind.clone()).or_insert(result);
                if known.drill == report.id {
                    known.passed &= has_passed;
                }
            }
        }
        latest.into_values().collect()
    }

    /// Describes the result in a few words.
    pub fn describe(&self) -> String {
        let outcome = if self.passed { "passed" } else { "failed" };
        format!("{} {outcome} on {}", self.kind, self.at.strftime("%Y-%m-%d"))
    }
}

impl DrillReport {
    /// Returns the result of each step that has begun, in order.
    fn results(&self) -> Vec<DrillResult> {
        let result = |kind: &str, seconds: f64, passed| {
            let offset = SignedDuration::try_from_secs_f64(seconds).unwrap_or_default();
            DrillResult {
                kind: kind.to_owned(),
                drill: self.id,
                at: self.started_at.checked_add(offset).unwrap_or(self.started_at),
                passed,
            }
        };
        let mut results = Vec::new();
        for step in &self.steps {
            results.push(result(fault_kind(&step.step), step.start_seconds, step.passed));
        }
        let restore = self.objectives.iter().find(|limit| limit.name == "failed_restores");
        if let Some(restore) = restore.filter(|restore| restore.measured.is_some()) {
            results.push(result("restore", self.duration_seconds, restore.passed));
        }
        results
    }
}

/// Returns the kind of fault in a step such as `kill:primary`.
pub fn fault_kind(step: &str) -> &str {
    match step.split_once(':').map_or(step, |(fault, _)| fault) {
        "partition" => "cut",
        "packet-loss" => "loss",
        fault => fault,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Objective, StepReport};

    fn report(id: u64, steps: &[(&str, bool)]) -> DrillReport {
        let step = |(step, passed): &(&str, bool)| StepReport {
            step: (*step).into(),
            passed: *passed,
            ..StepReport::default()
        };
        DrillReport {
            id,
            started_at: Timestamp::from_second(id.cast_signed() * 86_400).unwrap(),
            steps: steps.iter().map(step).collect(),
            ..DrillReport::default()
        }
    }

    #[test]
    fn a_later_switchover_hides_neither_the_time_nor_the_result_of_a_fault() {
        let mut running = report(5, &[("kill:primary", false)]);
        running.outcome = DrillOutcome::Running;
        let refused = report(4, &[]);
        let mut first = report(1, &[("kill:primary", true), ("cut:leader", true)]);
        first.objectives.push(Objective {
            name: "failed_restores".into(),
            limit: 0.0,
            measured: Some(0.0),
            passed: true,
        });
        let reports = [
            running,
            refused,
            report(3, &[("switchover:standby", true)]),
            report(2, &[("partition:leader", false), ("cut:standby", true)]),
            first,
        ];
        let texts: Vec<String> = DrillResult::latest_of(&reports)
            .iter()
            .map(DrillResult::describe)
            .collect();
        let expected = [
            "cut failed on 1970-01-03",
            "kill passed on 1970-01-02",
            "restore passed on 1970-01-02",
            "switchover passed on 1970-01-04",
        ];
        assert_eq!(texts, expected);
    }
}
