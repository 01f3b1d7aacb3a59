//! The model test of the orchestrator (docs/development/model-test.md). Several users act on generated blueprints
//! through the REST API, and a ledger that only the operations write judges the result.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod agreement;
mod blueprint;
mod client;
mod consent;
mod generate_nodes;
mod generate_steps;
mod history;
mod ledger;
mod manager;
mod operability;
mod options;
mod outputs;
mod requests;
mod run;
mod scenario;
mod settle;
mod shrink;
mod stand_in;
mod violation;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Instant;

use futures::StreamExt;

use crate::manager::Manager;
use crate::options::Options;
use crate::run::Failure;
use crate::scenario::Scenario;

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_users_keep_the_invariants() {
    let options = Options::read();
    let manager = Manager::start(options.program.as_deref()).await;
    let failures = run_scenarios(&manager, &options).await;

    let mut shrunk_invariants = BTreeSet::new();
    let mut summary = String::new();
    for (name, mut failure) in failures {
        if !options.shrink_time.is_zero() && shrunk_invariants.insert(failure.violation.invariant) {
            let deadline = Instant::now() + options.shrink_time;
            failure = shrink::shrink(&manager, failure, options.concurrency, deadline).await;
            print_failure(&format!("{name}, shrunk,"), &failure);
        }
        summary += &format!("\n# {name}: {}\n{}", failure.violation, failure.scenario);
    }
    // The manager's log would otherwise follow the summary.
    drop(manager);
    assert!(
        summary.is_empty(),
        "to replay a failure, save its lines to a file, and name that file in CONCLAVE_MODEL_REPLAY:\n{summary}"
    );
}

async fn run_scenarios(manager: &Manager, options: &Options) -> Vec<(String, Failure)> {
    let failure_count = Cell::new(0);
    let scenarios = options::scenarios().take_while(|_| failure_count.get() < options.max_failures);
    let runs = scenarios.map(|(name, scenario)| async move {
        let outcome = Box::pin(run::run(manager, &scenario)).await;
        (name, outcome)
    });
    let mut outcomes = futures::stream::iter(runs).buffer_unordered(options.concurrency);
    let mut failures = Vec::new();
    let mut passed = 0;
    while let Some((name, outcome)) = outcomes.next().await {
        match outcome {
            Ok(trace) => {
                passed += 1;
                println!("{name} passes");
                if options.prints_all_traces {
                    println!("{}\n", trace.join("\n"));
                }
            }
            Err(failure) => {
                print_failure(&name, &failure);
                failures.push((name, failure));
                failure_count.set(failures.len());
            }
        }
    }
    println!("{passed} scenarios passed, and {} failed", failures.len());
    failures
}

fn print_failure(name: &str, failure: &Failure) {
    let Failure {
        violation,
        scenario,
        trace,
    } = failure;
    println!(
        "{name} fails with {violation}\n{scenario}# Trace:\n{}\n",
        trace.join("\n")
    );
}

#[test]
fn a_printed_scenario_parses_to_the_same_lines() {
    for seed in 0..200 {
        let scenario = generate_steps::scenario(seed);
        assert_eq!(Scenario::parse(&scenario.to_string()), scenario, "seed {seed}");
    }
}
