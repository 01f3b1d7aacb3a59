//! Turns a drill's observations into figures, and judges them. This module does no I/O.
//!
//! All times are in seconds since the start of the drill.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_config::NodeConfig;
use conclave_status::{FailedWrites, LatencySample, Objective, Phase, StepReport, UserWrites};

/// Interval between the writes of each client.
pub(crate) const WRITE_INTERVAL: Duration = Duration::from_millis(50);
/// A shorter time between two writes does not count towards the total pause.
const MIN_PAUSE_SECONDS: f64 = 1.0;
/// A shorter time between two writes through any node explains no failure.
const MIN_FAILOVER_SECONDS: f64 = 0.25;
/// Number of latency samples above which their interval grows, to keep a report small.
const MAX_LATENCY_SAMPLES: f64 = 400.0;
const MIN_LATENCY_INTERVAL: f64 = 0.2;

/// The limits with which a drill passes. No acknowledged write may ever be lost.
#[derive(Debug, Clone, Copy)]
pub struct Objectives {
    pub max_pause_seconds: f64,
    pub max_healing_seconds: f64,
}

impl Objectives {
    pub fn from_config(config: &NodeConfig) -> Self {
        let default_ms = 5_000 * u64::from(config.timeout_scale);
        Self {
            max_pause_seconds: config.drills.max_pause_ms.unwrap_or(default_ms) as f64 / 1000.0,
            max_healing_seconds: 120.0,
        }
    }

    /// Compares the worst value of the steps with each limit.
    pub(crate) fn judge(self, steps: &[StepReport]) -> Vec<Objective> {
        let worst = |name: &str, limit, value: fn(&StepReport) -> Option<f64>| {
            let values: Vec<_> = steps.iter().map(value).collect();
            objective(name, limit, &values, f64::max)
        };
        let total = |name: &str, count: fn(&StepReport) -> Option<usize>| {
            let values: Vec<_> = steps.iter().map(|step| Some(count(step)? as f64)).collect();
            objective(name, 0.0, &values, |sum, value| sum + value)
        };
        vec![
            worst("pause_seconds", self.max_pause_seconds, |step| step.pause_seconds),
            worst("lost_writes", 0.0, |step| step.lost.map(|lost| lost as f64)),
            worst("healing_seconds", self.max_healing_seconds, |step| step.healing_seconds),
            total("faults_without_effect", |step| Some(usize::from(!step.took_effect?))),
            total("faults_without_service", |step| {
                step.pause_seconds.map(|_| usize::from(step.was_served == Some(false)))
            }),
            total("unexpected_failures", |step| Some(step.failures?.unexpected)),
        ]
    }
}

/// Combines the values of all steps. If one is unknown, so is the result, unless the others already exceed the limit.
pub(crate) fn objective(name: &str, limit: f64, values: &[Option<f64>], combine: fn(f64, f64) -> f64) -> Objective {
    let known = values.iter().flatten().copied().reduce(combine);
    let measured = known.filter(|value| *value > limit || !values.contains(&None));
    Objective {
        name: name.to_owned(),
        limit,
        measured,
        passed: measured.is_some_and(|value| value <= limit),
    }
}

/// The probe writes of one step.
pub(crate) struct StepWrites {
    /// The writes through the nodes' own addresses.
    pub(crate) nodes: Vec<Write>,
    /// The writes through the users' address, if there is one.
    pub(crate) users: Option<Vec<Write>>,
}

impl StepWrites {
    /// Returns the writes whose pauses the objective limits.
    pub(crate) fn measured(&self) -> &[Write] {
        self.users.as_ref().unwrap_or(&self.nodes)
    }

    fn all(&self) -> impl Iterator<Item = &Write> {
        self.nodes.iter().chain(self.users.iter().flatten())
    }

    pub(crate) fn acknowledged_numbers(&self) -> Vec<i64> {
        let acknowledged = self.all().filter(|write| write.is_acknowledged);
        acknowledged.map(|write| write.number).collect()
    }

    /// Sorts the failed writes by their reason.
    pub(crate) fn explain_failures(&self, disturbance: &Disturbance) -> FailedWrites {
        let mut commits: Vec<f64> = acknowledged(&self.nodes).map(|write| write.finished).collect();
        commits.extend([0.0, f64::INFINITY]);
        commits.sort_by(f64::total_cmp);
        let is_pause = |pair: &&[f64]| pair[1] - pair[0] >= MIN_FAILOVER_SECONDS;
        let pauses: Vec<&[f64]> = commits.windows(2).filter(is_pause).collect();
        let mut failures = FailedWrites::default();
        for write in self.all().filter(|write| !write.is_acknowledged) {
            let overlaps = |from: f64, until: f64| write.finished >= from && write.sent <= until;
            let is_disturbed = overlaps(disturbance.start, disturbance.healthy_at);
            let is_early = overlaps(disturbance.start, disturbance.start + disturbance.max_pause);
            if is_disturbed && write.node.is_some() && write.node == disturbance.node {
                failures.at_faulty_node += 1;
            } else if is_early || (is_disturbed && pauses.iter().any(|pause| overlaps(pause[0], pause[1]))) {
                failures.during_failover += 1;
            } else {
                failures.unexpected += 1;
            }
        }
        failures
    }

    /// Adds the counts, and the pauses between `start` and `end`, to a report.
    pub(crate) fn summarize(&self, start: f64, end: f64, report: &mut StepReport) {
        let longest = longest_pause(self.measured(), start, end);
        let all_pauses = pauses(self.measured(), start, end).into_iter();
        let total: f64 = all_pauses.filter(|pause| *pause >= MIN_PAUSE_SECONDS).sum();
        report.pause_seconds = Some(longest);
        report.total_pause_seconds = Some(round(total).max(longest));
        report.node_pause_seconds = Some(longest_pause(&self.nodes, start, end));
        report.acknowledged = Some(self.all().filter(|write| write.is_acknowledged).count());
        report.failed = Some(self.all().filter(|write| !write.is_acknowledged).count());
        report.user_writes = self.users.as_ref().map(|writes| UserWrites {
            acknowledged: acknowledged(writes).count(),
            failed: writes.len() - acknowledged(writes).count(),
        });
    }
}

/// The time in which a fault can make writes fail.
pub(crate) struct Disturbance {
    /// The node that has the fault. A switchover has none.
    pub(crate) node: Option<NodeId>,
    pub(crate) start: f64,
    pub(crate) healthy_at: f64,
    /// The time after the start in which the cluster and a load balancer may still send requests to the node.
    pub(crate) max_pause: f64,
}

/// The latest times at which an acknowledged write of the users was sent, and at which one finished.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LastWrite {
    pub(crate) sent: f64,
    pub(crate) finished: f64,
}

/// One probe write.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Write {
    /// The node to which it was sent. It is absent for the users' address of several nodes.
    pub(crate) node: Option<NodeId>,
    pub(crate) number: i64,
    pub(crate) sent: f64,
    pub(crate) finished: f64,
    pub(crate) is_acknowledged: bool,
}

/// The times at which a witness first saw each stage of a change of the primary, or a later stage.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Milestones {
    pub(crate) detected: Option<f64>,
    pub(crate) chosen: Option<f64>,
    pub(crate) promoted: Option<f64>,
}

pub(crate) fn round(seconds: f64) -> f64 {
    (seconds * 1000.0).round() / 1000.0
}

fn acknowledged(writes: &[Write]) -> impl Iterator<Item = &Write> {
    writes.iter().filter(|write| write.is_acknowledged)
}

/// Returns the longest time between `start` and `end` in which no write was acknowledged.
fn longest_pause(writes: &[Write], start: f64, end: f64) -> f64 {
    round(pauses(writes, start, end).into_iter().fold(0.0, f64::max))
}

fn pauses(writes: &[Write], start: f64, end: f64) -> Vec<f64> {
    let mut times: Vec<f64> = acknowledged(writes)
        .map(|write| write.finished)
        .filter(|at| (start..end).contains(at))
        .collect();
    times.extend([start, end]);
    times.sort_by(f64::total_cmp);
    times.windows(2).map(|pair| pair[1] - pair[0]).collect()
}

/// Returns the phases of a step, relative to its fault. A step that moved no primary has only the recovery.
pub(crate) fn phases(
    writes: &[Write],
    milestones: Milestones,
    fault_start: f64,
    recovery: Option<(f64, f64)>,
) -> Vec<Phase> {
    // A write may be acknowledged just before the witness sees the new primary.
    let first_write = milestones
        .chosen
        .zip(milestones.promoted)
        .and_then(|(chosen, promoted)| {
            let after_choice = acknowledged(writes)
                .map(|write| write.finished)
                .filter(|at| *at >= chosen);
            Some(after_choice.min_by(f64::total_cmp)?.max(promoted))
        });
    let (fault_end, healthy_at) = recovery.unzip();
    let spans = [
        ("detection", Some(fault_start), milestones.detected),
        ("election", milestones.detected, milestones.chosen),
        ("promotion", milestones.chosen, milestones.promoted),
        ("first_write", milestones.promoted, first_write),
        ("recovery", fault_end, healthy_at),
    ];
    let relative = |at: f64| round((at - fault_start).max(0.0));
    let to_phase = |(name, start, end): (&str, Option<f64>, Option<f64>)| {
        Some(Phase {
            name: name.to_owned(),
            start_seconds: relative(start?),
            end_seconds: relative(end?),
        })
    };
    spans.into_iter().filter_map(to_phase).collect()
}

/// The writes from which a step's pauses were measured, and the time in which all of its clients were writing.
pub(crate) struct MeasuredWrites {
    pub(crate) start: f64,
    pub(crate) end: f64,
    pub(crate) writes: Vec<Write>,
}

/// Returns the slowest acknowledged write of each interval. It omits the intervals in which the drill was not writing.
pub(crate) fn latency(steps: &[MeasuredWrites], duration: f64) -> Vec<LatencySample> {
    let interval = (duration / MAX_LATENCY_SAMPLES).max(MIN_LATENCY_INTERVAL);
    let index_of = |seconds: f64| (seconds / interval) as usize;
    let mut slowest = BTreeMap::<usize, Option<u32>>::new();
    for step in steps {
        // The intervals in which a step begins and ends are incomplete, so they do not count as pauses.
        for index in index_of(step.start) + 1..index_of(step.end) {
            slowest.entry(index).or_default();
        }
        for write in acknowledged(&step.writes) {
            let milliseconds = ((write.finished - write.sent) * 1000.0).round() as u32;
            let max_ms = slowest.entry(index_of(write.finished)).or_default();
            *max_ms = (*max_ms).max(Some(milliseconds));
        }
    }
    let to_sample = |(index, max_ms): (usize, _)| LatencySample {
        at_seconds: round(index as f64 * interval),
        max_ms,
    };
    slowest.into_iter().map(to_sample).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns writes around a failover that stops them from 1.1 s to 2.5 s.
    fn writes() -> Vec<Write> {
        let write = |(sent, finished, is_acknowledged)| Write {
            node: None,
            number: 0,
            sent,
            finished,
            is_acknowledged,
        };
        [(1.2, 2.5, true), (1.0, 1.1, true), (1.2, 1.8, false), (2.6, 2.65, true)]
            .map(write)
            .to_vec()
    }

    #[test]
    fn pauses_are_those_of_the_users_address() {
        let writes = StepWrites {
            nodes: writes(),
            users: Some(writes()[2..].to_vec()),
        };
        let mut report = StepReport::default();
        writes.summarize(1.0, 4.0, &mut report);
        assert_eq!(report.pause_seconds, Some(1.65));
        assert_eq!(report.total_pause_seconds, Some(3.0));
        assert_eq!(report.node_pause_seconds, Some(1.4));
        assert_eq!((report.acknowledged, report.failed), (Some(4), Some(2)));
    }

    #[test]
    fn failures_are_explained_by_the_fault_or_count_as_unexpected() {
        let write = |node: u64, sent: f64, is_acknowledged| Write {
            node: Some(NodeId(node)),
            number: 0,
            sent,
            finished: sent + 0.01,
            is_acknowledged,
        };
        // Node 2 commits ten times a second, except for a second election from 20 s to 21 s.
        let commit_times = (0..400).filter(|tick| !(200..210).contains(tick));
        let mut nodes: Vec<Write> = commit_times
            .map(|tick| write(2, f64::from(tick) / 10.0, true))
            .collect();
        let failed = [(1, 2.0), (1, 29.0), (3, 2.0), (3, 20.5), (3, 0.5), (3, 10.0), (1, 31.0)];
        nodes.extend(failed.map(|(node, sent)| write(node, sent, false)));
        let disturbance = Disturbance {
            node: Some(NodeId(1)),
            start: 1.0,
            healthy_at: 30.0,
            max_pause: 5.0,
        };
        let expected = FailedWrites {
            at_faulty_node: 2,
            during_failover: 2,
            unexpected: 3,
        };
        assert_eq!(
            StepWrites { nodes, users: None }.explain_failures(&disturbance),
            expected
        );
    }

    #[test]
    fn pause_ignores_failed_writes_and_includes_an_outage_at_the_end() {
        assert_eq!(longest_pause(&writes(), 1.0, 3.0), 1.4);
        assert_eq!(longest_pause(&writes(), 1.0, 9.0), 6.35);
    }

    #[test]
    fn phases_are_relative_to_the_fault() {
        let spans = |milestones| {
            let phases = phases(&writes(), milestones, 1.0, Some((5.0, 7.0))).into_iter();
            phases
                .map(|phase| (phase.start_seconds, phase.end_seconds))
                .collect::<Vec<_>>()
        };
        let failover = Milestones {
            detected: Some(2.0),
            chosen: Some(2.1),
            promoted: Some(2.4),
        };
        assert_eq!(
            spans(failover),
            [(0.0, 1.0), (1.0, 1.1), (1.1, 1.4), (1.4, 1.5), (4.0, 6.0)]
        );
        assert_eq!(spans(Milestones::default()), [(4.0, 6.0)]);
    }

    #[test]
    fn latency_has_gaps_while_writes_pause() {
        let step = MeasuredWrites {
            start: 1.0,
            end: 2.65,
            writes: writes(),
        };
        let samples = latency(&[step], 3.0);
        assert_eq!(
            (samples[0].max_ms, samples[4].max_ms, samples[7].max_ms),
            (Some(100), None, Some(1300))
        );
    }

    #[test]
    fn latency_ends_in_a_gap_only_if_the_step_ends_in_a_pause() {
        let last_sample = |end: f64| {
            let mut writes = writes();
            writes.push(Write {
                node: None,
                number: 0,
                sent: 2.6,
                finished: 4.6,
                is_acknowledged: false,
            });
            let samples = latency(
                &[MeasuredWrites {
                    start: 1.0,
                    end,
                    writes,
                }],
                5.0,
            );
            let last = samples.last().unwrap();
            (last.at_seconds, last.max_ms)
        };
        // The request to a dead node times out after the other clients have stopped.
        assert_eq!(last_sample(2.65), (2.6, Some(50)));
        assert_eq!(last_sample(2.85), (2.6, Some(50)));
        assert_eq!(last_sample(3.5), (3.2, None));
    }

    #[test]
    fn a_lost_write_a_long_pause_or_an_unknown_value_misses_its_objective() {
        let steps = [
            StepReport {
                lost: Some(1),
                healing_seconds: Some(2.0),
                ..StepReport::default()
            },
            StepReport {
                pause_seconds: Some(3.4),
                ..StepReport::default()
            },
        ];
        let objectives = Objectives {
            max_pause_seconds: 3.0,
            max_healing_seconds: 30.0,
        }
        .judge(&steps);
        let results: Vec<_> = objectives
            .iter()
            .map(|objective| (objective.measured, objective.passed))
            .collect();
        assert_eq!(results[..3], [(Some(3.4), false), (Some(1.0), false), (None, false)]);
    }
}
