//! Removes lines from a failing scenario for as long as it violates the same invariant.

use std::time::Instant;

use futures::future::join_all;

use crate::manager::Manager;
use crate::run::{Failure, run};
use crate::scenario::Scenario;

/// Tries to remove ever smaller ranges of lines, `concurrency` of them at a time, until the deadline.
pub async fn shrink(manager: &Manager, mut failure: Failure, concurrency: usize, deadline: Instant) -> Failure {
    let mut size = failure.scenario.lines.len().div_ceil(4).max(1);
    loop {
        // The search begins at the end, because later lines depend on earlier ones.
        let mut end = failure.scenario.lines.len();
        while end > 0 && Instant::now() < deadline {
            let ends = Vec::from_iter((1..=end).rev().step_by(size).take(concurrency));
            let candidates = Vec::from_iter(ends.iter().map(|end| without(&failure.scenario, *end, size)));
            let outcomes = join_all(candidates.iter().map(|candidate| run(manager, candidate))).await;
            for (tried_end, outcome) in ends.into_iter().zip(outcomes) {
                end = tried_end.saturating_sub(size);
                if let Err(smaller) = outcome
                    && smaller.violation.invariant == failure.violation.invariant
                {
                    failure = smaller;
                    end = end.min(failure.scenario.lines.len());
                    break;
                }
            }
        }
        if size == 1 {
            return failure;
        }
        size = size.div_ceil(3);
    }
}

fn without(scenario: &Scenario, end: usize, size: usize) -> Scenario {
    let mut smaller = scenario.clone();
    smaller.lines.drain(end.saturating_sub(size)..end);
    smaller
}
