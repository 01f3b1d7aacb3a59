//! Runs the seeds of a simulation (docs/development/testing.md#seeds).

use std::hash::{BuildHasher, RandomState};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

/// A run continues after a failure, until this many seeds have failed.
const MAX_FAILURES: usize = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Seeds {
    One(u64),
    Count(u64),
    /// Seeds from a random start, for this long.
    New(Duration),
}

fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    let number = text.parse().ok();
    assert!(number.is_some(), "{variable} must be a number, not {text:?}");
    number
}

/// Returns the seed that `CONCLAVE_SIM_SEED` selects. A simulation may then print its whole trace.
///
/// # Panics
/// Panics if the variable is not a number.
pub fn replayed_seed() -> Option<u64> {
    number("CONCLAVE_SIM_SEED")
}

/// Calls `simulate` with the seeds that the environment selects, or with the first `default_count`. Returns whether
/// all of those default seeds ran, so that the caller can rely on the events that they cover.
///
/// # Panics
/// Panics with the list of the seeds for which `simulate` has panicked.
pub fn run_seeds(default_count: u64, simulate: impl FnMut(u64)) -> bool {
    let seeds = match (replayed_seed(), number("CONCLAVE_SIM_SECONDS")) {
        (Some(seed), _) => Seeds::One(seed),
        (None, Some(seconds)) => Seeds::New(Duration::from_secs(seconds)),
        (None, None) => Seeds::Count(number("CONCLAVE_SIM_SEEDS").unwrap_or(default_count)),
    };
    let failed = failing_seeds(seeds, simulate);
    assert!(
        failed.is_empty(),
        "the seeds {failed:?} fail; replay one with CONCLAVE_SIM_SEED"
    );
    matches!(seeds, Seeds::Count(count) if count >= default_count)
}

fn failing_seeds(seeds: Seeds, mut simulate: impl FnMut(u64)) -> Vec<u64> {
    let (first, count, time_limit) = match seeds {
        Seeds::One(seed) => (seed, 1, Duration::MAX),
        Seeds::Count(count) => (0, count, Duration::MAX),
        Seeds::New(time_limit) => (RandomState::new().hash_one(0) >> 24, u64::MAX, time_limit),
    };
    let started = Instant::now();
    let mut failed = Vec::new();
    let mut finished = 0;
    while finished < count && failed.len() < MAX_FAILURES {
        let seed = first + finished;
        if catch_unwind(AssertUnwindSafe(|| simulate(seed))).is_err() {
            eprintln!("CONCLAVE_SIM_SEED={seed} fails");
            failed.push(seed);
        }
        finished += 1;
        if started.elapsed() >= time_limit {
            break;
        }
    }
    eprintln!("{finished} seeds ran, starting at {first}");
    failed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_continues_after_a_failure() {
        assert_eq!(failing_seeds(Seeds::Count(5), |seed| assert_eq!(seed % 2, 0)), [1, 3]);
        assert_eq!(failing_seeds(Seeds::One(7), |seed| assert_ne!(seed, 7)), [7]);
    }

    #[test]
    fn each_timed_run_tries_other_seeds() {
        let mut tried = Vec::new();
        for _ in 0..2 {
            failing_seeds(Seeds::New(Duration::ZERO), |seed| tried.push(seed));
        }
        assert_eq!(tried.len(), 2);
        assert_ne!(tried[0], tried[1]);
    }
}
