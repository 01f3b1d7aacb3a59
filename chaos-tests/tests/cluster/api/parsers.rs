//! Runs the checks of the fuzz targets on their seeds, and on a fixed series of mutations.

use std::path::Path;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

#[path = "../../../../fuzz/src/manager.rs"]
pub(super) mod checks;

const MUTATIONS_PER_SEED: usize = 100;

fn mutate(target: &str, check: fn(&[u8]) -> bool) {
    let seeds = conclave_chaos_tests::package_dir().join(Path::new("../fuzz/seeds").join(target));
    for file in seeds.read_dir().unwrap().map(|entry| entry.unwrap().path()) {
        let seed = std::fs::read(&file).unwrap();
        assert!(check(&seed), "{} is rejected", file.display());
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..MUTATIONS_PER_SEED {
            let mut input = seed.clone();
            let position = random.random_range(0..seed.len());
            match random.random_range(0..3) {
                0 => input[position] = random.random(),
                1 => input.truncate(position),
                _ => drop(input.splice(position..position, seed[random.random_range(0..seed.len())..].to_vec())),
            }
            check(&input);
        }
    }
}

#[test]
fn a_damaged_archive_stays_inside_its_directory() {
    mutate("archive", checks::archive);
}

#[test]
fn a_damaged_wagon_stays_inside_its_directory() {
    mutate("wagon", checks::wagon);
}

#[test]
fn damaged_ctx_requests_leave_properties_that_can_be_stored() {
    mutate("ctx", checks::ctx);
}
