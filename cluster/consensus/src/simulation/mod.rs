//! Deterministic simulation of complete members (log, snapshots, state machine, membership, leader watch, and the
//! handle's proposals and reads) on simulated disks, clocks and network.
//!
//! A run uses one thread and virtual time, and derives every random number from its seed, so a seed always produces the
//! same run ([`tests::same_seed_produces_same_trace`] checks this). A run has a fault injection phase and a healing
//! phase. It checks these invariants:
//! - Each term has at most one leader.
//! - No index is applied with two different entries.
//! - The reads and writes of each key are linearizable.
//! - Every acknowledged proposal is applied.
//! - After healing, all nodes reach the same state within a time limit.
//!
//! `CONCLAVE_SEEDS=100000 cargo test --release -p conclave-consensus --lib
//! simulation` runs more seeds. `CONCLAVE_SEED=42` runs one seed and prints its events to stderr.

#![allow(
    clippy::disallowed_methods,
    reason = "simulated messages are delivered by detached tasks"
)]

mod large_messages;
mod linearizability;
mod mutants;
mod network;
mod node;
mod reverted_nodes;
mod runtime;
mod scenario;
mod single_faults;
mod world;

pub(crate) use mutants::is_disabled;
pub(crate) use runtime::SimRuntime;
pub(crate) use world::{applied, count};

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::panic;

    use super::scenario::{Outcome, run_seed};

    fn env_number(name: &str) -> Option<u64> {
        std::env::var(name).ok()?.parse().ok()
    }

    fn check(outcome: &Outcome) {
        assert!(
            outcome.violations.is_empty(),
            "seed {}: {:#?}\nreplay with CONCLAVE_SEED={}",
            outcome.seed,
            outcome.violations,
            outcome.seed
        );
    }

    /// Events that must occur in at least one run, to show that the simulation covers them.
    const REQUIRED_EVENTS: [&str; 12] = [
        "leader elected",
        "started an election because the leader's process exited",
        "log truncated",
        "incomplete tail truncated",
        "snapshot installed",
        "crash",
        "one-way cut",
        "blocked port",
        "large message lost",
        "leadership handed over",
        "node replaced",
        "write of unknown outcome",
    ];

    /// Aggregated results of many runs.
    #[derive(Default)]
    struct Tally {
        counters: BTreeMap<&'static str, u64>,
        failed: BTreeMap<u64, Vec<String>>,
    }

    impl Tally {
        fn add(&mut self, other: Self) {
            for (name, count) in other.counters {
                *self.counters.entry(name).or_insert(0) += count;
            }
            self.failed.extend(other.failed);
        }
    }

    /// Number of seeds between a worker's progress messages.
    const PROGRESS_INTERVAL: usize = 1000;

    /// Runs the given seeds. It continues after a failure, so that a long run finds all failing seeds.
    fn run_seeds(seeds: impl Iterator<Item = u64>) -> Tally {
        let mut tally = Tally::default();
        for (done, seed) in seeds.enumerate() {
            if done > 0 && done % PROGRESS_INTERVAL == 0 {
                eprintln!("this worker has finished {done} seeds, up to {seed}");
            }
            let outcome = panic::catch_unwind(|| run_seed(seed, false)).unwrap_or_else(|_| Outcome {
                seed,
                violations: vec!["panicked".into()],
                counters: BTreeMap::new(),
                trace: 0,
            });
            let mut failed = BTreeMap::new();
            if !outcome.violations.is_empty() {
                eprintln!("seed {seed} fails: {:?}", outcome.violations);
                failed.insert(seed, outcome.violations);
            }
            tally.add(Tally {
                counters: outcome.counters,
                failed,
            });
        }
        tally
    }

    /// Logs the tracing events of the replayed seed, including openraft's, filtered by `RUST_LOG`.
    fn init_tracing() {
        let filter = tracing_subscriber::EnvFilter::from_default_env();
        let _set_before = tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_writer(std::io::stderr)
            .try_init();
    }

    #[test]
    fn invariants_hold_for_all_seeds() {
        if let Some(seed) = env_number("CONCLAVE_SEED") {
            init_tracing();
            let outcome = run_seed(seed, true);
            eprintln!("{:#?}", outcome.counters);
            return check(&outcome);
        }
        let first = env_number("CONCLAVE_FIRST_SEED").unwrap_or(1);
        let seeds = env_number("CONCLAVE_SEEDS").unwrap_or(100);
        let workers = env_number("CONCLAVE_WORKERS").unwrap_or(2);
        let started = std::time::Instant::now();
        let mut tally = Tally::default();
        std::thread::scope(|scope| {
            let running: Vec<_> = (0..workers)
                .map(|worker| {
                    scope.spawn(move || run_seeds((first..first + seeds).filter(|seed| seed % workers == worker)))
                })
                .collect();
            for worker in running {
                tally.add(worker.join().expect("the worker does not panic"));
            }
        });
        let Tally {
            counters: total,
            failed,
        } = tally;
        let took = started.elapsed().as_secs_f64();
        eprintln!(
            "{seeds} seeds in {took:.1} s, {:.0} a second: {total:#?}",
            f64::from(u32::try_from(seeds).unwrap_or(u32::MAX)) / took
        );
        assert!(
            failed.is_empty(),
            "{} of {seeds} seeds fail: {failed:#?}\nreplay one with CONCLAVE_SEED",
            failed.len()
        );
        if seeds >= 100 {
            for name in REQUIRED_EVENTS {
                assert!(total.contains_key(name), "event did not occur in any run: {name}");
            }
        }
    }

    #[test]
    fn same_seed_produces_same_trace() {
        for seed in 1..=env_number("CONCLAVE_TWICE").unwrap_or(5) {
            let first = run_seed(seed, false);
            let second = run_seed(seed, false);
            assert_eq!(first.trace, second.trace, "seed {seed} produced two different traces");
        }
    }
}
