//! Simulation tests: random seeds, regression seeds and mutants.

use std::collections::BTreeSet;
use std::ops::Range;

use conclave_testkit_simulation::{replayed_seed, run_seeds};

use super::run;
use super::world::Mutant;

const SEEDS: u64 = 1000;
const TRACE_TAIL: usize = 150;
/// Events that must occur at least once across the seeds. Otherwise the runs prove nothing.
const REQUIRED_COVERAGE: [&str; 18] = [
    "query timed out",
    "bare majority",
    "member added at once",
    "node stepped aside",
    "early following",
    "hung disk",
    "rebuild",
    "choice",
    "clone",
    "election",
    "members changed",
    "partition",
    "promotion",
    "promotion died",
    "rewind",
    "rewind failed",
    "configuration committed",
    "switchover",
];

fn explain(seed: u64, mutant: Option<Mutant>, lines: usize) -> String {
    let outcome = run(seed, mutant, true);
    let from = outcome.trace.len().saturating_sub(lines);
    format!(
        "seed {seed}: {}\n{}\nreplay: CONCLAVE_SIM_SEED={seed} cargo test -p conclave-postgres simulation",
        outcome.violation.unwrap_or_else(|| "no violation".into()),
        outcome.trace[from..].join("\n"),
    )
}

#[test]
fn acknowledged_commits_survive_random_faults() {
    if let Some(seed) = replayed_seed() {
        println!("{}", explain(seed, None, usize::MAX));
    }
    let mut events = BTreeSet::new();
    let has_run_defaults = run_seeds(SEEDS, |seed| {
        let outcome = run(seed, None, false);
        assert!(outcome.violation.is_none(), "{}", explain(seed, None, TRACE_TAIL));
        events.extend(outcome.coverage.into_keys());
    });
    for name in REQUIRED_COVERAGE {
        assert!(
            !has_run_defaults || events.contains(name),
            "event did not occur in any run: {name}"
        );
    }
}

/// Seeds that exposed a bug in the past.
const REGRESSIONS: [(u64, &str); 7] = [
    (
        24388,
        "a claim decided before a candidate was chosen replaced that candidate's change",
    ),
    (
        26143,
        "a rewind chosen before the server caught up ran on its source's timeline",
    ),
    (
        30820,
        "the checks blamed a deposed primary for the late acknowledgement of a commit that survived",
    ),
    (61203, "as in 26143, and a later failover chose from the resulting WAL"),
    (
        77903,
        "WAL from a promotion that the configuration did not show yet was treated as diverged",
    ),
    (
        138_019,
        "the model lost a crashed server's WAL after recovery, although recovery flushes it",
    ),
    (
        212_521,
        "clients with a stale configuration reached its primary while that node was being promoted again",
    ),
];

#[test]
fn regression_seeds_pass() {
    for (seed, description) in REGRESSIONS {
        assert!(
            run(seed, None, false).violation.is_none(),
            "{description}: {}",
            explain(seed, None, TRACE_TAIL)
        );
    }
}

#[test]
fn same_seed_produces_same_trace() {
    for seed in 0..20 {
        let first = run(seed, None, true);
        let second = run(seed, None, true);
        assert!(!first.trace.is_empty());
        assert_eq!(first.trace, second.trace, "seed {seed}");
        assert_eq!(
            first.acknowledged,
            run(seed, None, false).acknowledged,
            "a trace changes nothing"
        );
    }
}

/// Asserts that the simulation detects `mutant` with one of `seeds`. Only a safety violation, such as lost or
/// duplicated work, counts, because a stalled cluster could have other causes.
fn assert_caught(mutant: Mutant, seeds: Range<u64>) {
    let unsafe_run = |seed| {
        let violation = run(seed, Some(mutant), false).violation?;
        (!violation.starts_with("the cluster")).then_some((seed, violation))
    };
    let caught = seeds.clone().find_map(unsafe_run);
    let Some((seed, description)) = caught else {
        panic!("{mutant:?} is not caught with the seeds {seeds:?}");
    };
    println!(
        "{mutant:?}: seed {seed}: {}",
        description.lines().next().unwrap_or_default()
    );
}

macro_rules! mutants {
    ($($name:ident: $mutant:ident in $seeds:expr;)*) => {
        $(#[test]
        fn $name() {
            assert_caught(Mutant::$mutant, $seeds);
        })*
    };
}

// The search for a bug that rarely has an effect starts at the seed that last found it.
mutants! {
    detects_promotion_of_least_advanced_standby: LeastAdvanced in 0..2000;
    detects_failover_with_promises_from_a_minority: MinorityPromises in 0..2000;
    detects_use_of_unsettled_wal_positions: IgnoreSettled in 887..6000;
    detects_commit_with_too_few_acknowledgements: FewerAcks in 0..2000;
    detects_early_following_without_comparison: FollowEarlyUnchecked in 0..2000;
    detects_serving_before_probe_commit: ServeBeforeProbe in 396..2000;
    detects_configuration_committed_before_primary_serves: CommitEarly in 379..2000;
    detects_probe_commit_before_quorum_is_reloaded: TrustReload in 542..6000;
    detects_client_access_after_server_crash: OpenAfterCrash in 243..2000;
    detects_positions_compared_without_timeline: IgnoreTimeline in 872..6000;
}
