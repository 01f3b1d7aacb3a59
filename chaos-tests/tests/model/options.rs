//! The environment variables that select what the test runs (docs/development/model-test.md).

use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::generate_steps;
use crate::scenario::Scenario;

/// The seeds below this number run by default.
const DEFAULT_SEEDS: u64 = 16;

pub struct Options {
    pub program: Option<PathBuf>,
    pub concurrency: usize,
    /// The time for shrinking the first failure of each invariant.
    pub shrink_time: Duration,
    pub max_failures: usize,
    pub prints_all_traces: bool,
}

fn variable(name: &str) -> Option<String> {
    std::env::var(format!("CONCLAVE_MODEL_{name}")).ok()
}

fn number(text: &str) -> u64 {
    text.parse().unwrap_or_else(|_| panic!("{text:?} is not a number"))
}

fn number_or(name: &str, default: u64) -> u64 {
    variable(name).map_or(default, |text| number(&text))
}

impl Options {
    pub fn read() -> Self {
        Self {
            program: variable("PROGRAM").map(PathBuf::from),
            concurrency: number_or("CONCURRENCY", 8) as usize,
            shrink_time: Duration::from_secs(number_or("SHRINK_SECONDS", 90)),
            max_failures: number_or("MAX_FAILURES", 3) as usize,
            prints_all_traces: variable("TRACE").is_some(),
        }
    }
}

/// Returns the selected scenarios, each with the name under which it is reported.
pub fn scenarios() -> Box<dyn Iterator<Item = (String, Scenario)>> {
    let from_seed = |seed| (format!("seed {seed}"), generate_steps::scenario(seed));
    if let Some(files) = variable("REPLAY") {
        let files = Vec::from_iter(files.split(',').map(PathBuf::from));
        return Box::new(files.into_iter().map(from_file));
    }
    if let Some(seconds) = variable("SECONDS") {
        let deadline = Instant::now() + Duration::from_secs(number(&seconds));
        let first = RandomState::new().hash_one(0) >> 24;
        return Box::new((first..).take_while(move |_| Instant::now() < deadline).map(from_seed));
    }
    if let Some(list) = variable("SEEDS") {
        return Box::new(parse_seeds(&list).into_iter().map(from_seed));
    }
    Box::new(
        kept_replays()
            .into_iter()
            .map(from_file)
            .chain((0..DEFAULT_SEEDS).map(from_seed)),
    )
}

fn from_file(file: PathBuf) -> (String, Scenario) {
    let text = std::fs::read_to_string(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    (file.display().to_string(), Scenario::parse(&text))
}

/// Returns the shrunk scenarios of the faults that the test has found.
fn kept_replays() -> Vec<PathBuf> {
    let directory = conclave_chaos_tests::package_dir().join("tests/model/replays");
    let entries = std::fs::read_dir(directory).unwrap();
    let mut files = Vec::from_iter(entries.map(|entry| entry.unwrap().path()));
    files.sort();
    files
}

/// Parses a list such as `3,10..20`.
fn parse_seeds(list: &str) -> Vec<u64> {
    let mut seeds = Vec::new();
    for item in list.split(',') {
        match item.split_once("..") {
            Some((first, end)) => seeds.extend(number(first)..number(end)),
            None => seeds.push(number(item)),
        }
    }
    seeds
}
