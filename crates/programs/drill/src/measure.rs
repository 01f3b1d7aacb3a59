//! Turns a drill's observations into figures, and judges them. This module does no I/O.
//!
//! All times are in seconds since the start of the drill.

use conclave_config::NodeConfig;
use conclave_status::{LatencySample, Objective, Phase, StepReport};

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
        let objective = |name: &str, limit, value: fn(&StepReport) -> f64| {
            let measured = steps.iter().map(value).fold(0.0, f64::max);
            Objective {
                name: name.to_owned(),
                limit,
                measured,
                passed: measured <= limit,
            }
        };
        vec![
            objective("pause_seconds", self.max_pause_seconds, |step| step.pause_seconds),
            objective("lost_writes", 0.0, |step| step.lost as f64),
            objective("healing_seconds", self.max_healing_seconds, |step| step.healing_seconds),
        ]
    }
}

/// One probe write.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Write {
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
pub(crate) fn longest_pause(writes: &[Write], start: f64, end: f64) -> f64 {
    let mut times: Vec<f64> = acknowledged(writes)
        .map(|write| write.finished)
        .filter(|at| (start..end).contains(at))
        .collect();
    times.extend([start, end]);
    times.sort_by(f64::total_cmp);
    round(times.windows(2).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max))
}

/// Returns the phases of a step, relative to its fault. A step that moved no primary has only the recovery.
pub(crate) fn phases(writes: &[Write], milestones: Milestones, fault_start: f64, recovery: (f64, f64)) -> Vec<Phase> {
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
    let spans = [
        ("detection", Some(fault_start), milestones.detected),
        ("election", milestones.detected, milestones.chosen),
        ("promotion", milestones.chosen, milestones.promoted),
        ("first_write", milestones.promoted, first_write),
        ("recovery", Some(recovery.0), Some(recovery.1)),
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

/// Returns the slowest acknowledged write of each interval.
pub(crate) fn latency(writes: &[Write], duration: f64) -> Vec<LatencySample> {
    let interval = (duration / MAX_LATENCY_SAMPLES).max(MIN_LATENCY_INTERVAL);
    let empty = |index| LatencySample {
        at_seconds: round(index as f64 * interval),
        max_ms: None,
    };
    let mut samples: Vec<LatencySample> = (0..(duration / interval) as usize).map(empty).collect();
    for write in acknowledged(writes) {
        if let Some(sample) = samples.get_mut((write.finished / interval) as usize) {
            sample.max_ms = sample
                .max_ms
                .max(Some(((write.finished - write.sent) * 1000.0).round() as u32));
        }
    }
    samples
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns writes around a failover that stops them from 1.1 s to 2.5 s.
    fn writes() -> Vec<Write> {
        let write = |(sent, finished, is_acknowledged)| Write {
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
    fn pause_ignores_failed_writes_and_includes_an_outage_at_the_end() {
        assert_eq!(longest_pause(&writes(), 1.0, 3.0), 1.4);
        assert_eq!(longest_pause(&writes(), 1.0, 9.0), 6.35);
    }

    #[test]
    fn phases_are_relative_to_the_fault() {
        let spans = |milestones| {
            let phases = phases(&writes(), milestones, 1.0, (5.0, 7.0)).into_iter();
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
        let samples = latency(&writes(), 3.0);
        assert_eq!(
            (samples[5].max_ms, samples[9].max_ms, samples[12].max_ms),
            (Some(100), None, Some(1300))
        );
    }

    #[test]
    fn one_lost_write_or_one_long_pause_misses_its_objective() {
        let steps = [
            StepReport {
                lost: 1,
                ..StepReport::default()
            },
            StepReport {
                pause_seconds: 3.4,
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
        assert_eq!(results, [(3.4, false), (1.0, false), (0.0, true)]);
    }
}
