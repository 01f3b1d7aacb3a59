//! Runs a scenario with all protections, and again without one of them, to show that the scenario needs it.

use std::cell::Cell;
use std::time::Duration;

use super::scenario::run_scenario;
use super::world::World;
use crate::guard::Protection;

const SEEDS: u64 = 3;

thread_local! {
    static DISABLED: Cell<Option<Protection>> = const { Cell::new(None) };
}

pub(crate) fn is_disabled(protection: Protection) -> bool {
    DISABLED.get() == Some(protection)
}

fn violations(seed: u64, scenario: &impl AsyncFn(&World)) -> Vec<String> {
    let outcome = run_scenario(seed, true, async |world| {
        // The last changes of the bootstrap are still being replicated.
        tokio::time::sleep(Duration::from_secs(3)).await;
        scenario(world).await;
    });
    outcome.violations
}

/// Checks that the scenario passes with every seed, and that each mutant fails it with some seed.
pub(super) fn check(mutants: &[Protection], scenario: impl AsyncFn(&World)) {
    for seed in 1..=SEEDS {
        let found = violations(seed, &scenario);
        assert!(found.is_empty(), "seed {seed}: {found:#?}");
    }
    for mutant in mutants {
        DISABLED.set(Some(*mutant));
        let caught = (1..=SEEDS).find_map(|seed| violations(seed, &scenario).pop());
        DISABLED.set(None);
        assert!(caught.is_some(), "the scenario passes without {mutant:?}");
        eprintln!("without {mutant:?}: {caught:?}");
    }
}
