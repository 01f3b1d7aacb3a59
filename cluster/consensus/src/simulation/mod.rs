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
//! `CONCLAVE_SIM_SEED=42` runs one seed and prints its events to stderr.

#![allow(
    clippy::disallowed_methods,
    reason = "simulated messages are delivered by detached tasks"
)]

mod large_messages;
mod linearizability;
mod member_changes;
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
    use std::collections::BTreeSet;

    use conclave_testkit_simulation::{replayed_seed, run_seeds};

    use super::scenario::run_seed;

    /// Events that must occur in at least one run, to show that the simulation covers them.
    const REQUIRED_EVENTS: [&str; 13] = [
        "voters exchanged",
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
        let is_replay = replayed_seed().is_some();
        if is_replay {
            init_tracing();
        }
        let mut events = BTreeSet::new();
        let has_run_defaults = run_seeds(100, |seed| {
            let outcome = run_seed(seed, is_replay);
            assert!(
                outcome.violations.is_empty(),
                "seed {}: {:#?}",
                outcome.seed,
                outcome.violations
            );
            events.extend(outcome.counters.into_keys());
        });
        for name in REQUIRED_EVENTS {
            assert!(
                !has_run_defaults || events.contains(name),
                "event did not occur in any run: {name}"
            );
        }
    }

    #[test]
    fn same_seed_produces_same_trace() {
        run_seeds(5, |seed| {
            assert_eq!(run_seed(seed, false).trace, run_seed(seed, false).trace)
        });
    }
}
