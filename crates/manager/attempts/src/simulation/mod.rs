//! Runs the executions of one deployment on three simulated nodes under seeded faults.
//!
//! The decisions are the crate's real functions. The database, the managers, the workers and the disks are models. A
//! directory is one file to which every attempt appends lines, so any lost update is visible.

mod agents;
mod database;
mod faults;
mod manager;
mod manager_exit;
mod mutants;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::LeaseWatch;
use database::{Database, Status};
use manager_exit::ExitReport;
use mutants::Rules;
use worker::{Attempt, Proposal};

const NODES: [&str; 3] = ["node1", "node2", "node3"];
const TICK: Duration = Duration::from_millis(250);
const FAULTY_TICKS: u32 = 1200;
const MAX_TICKS: u32 = 5000;
const SEEDS: u64 = 300;

/// An execution and one of its operations.
type Operation = (usize, usize);
type AttemptId = u32;
/// The lines of the file, each with its writer and its tick.
type Lines = BTreeSet<(AttemptId, u32)>;
type Checked = Result<(), Violation>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Violation {
    /// Processes ran on two nodes, twice for one operation, or beside those of an execution that had ended.
    Overlap,
    /// An operation was repeated although its worker was not lost.
    NeedlessRepeat,
    /// The files of a recorded result, or an acknowledged upload, are missing.
    LostFiles,
    /// A result was recorded although a resume had undone its work.
    StaleResult,
    /// A clone got an agent's session, or the original host was refused.
    WrongHost,
    NeverEnded,
}

/// Each fault lasts until the tick that its field holds.
#[derive(Default)]
struct Node {
    manager_down: u32,
    cut_off: u32,
    drained: u32,
    worker_hung_since: Option<u32>,
    disk: Lines,
    baseline: Lines,
    /// The generation in which the directory was last idle.
    generation: i64,
    attempts: Vec<Attempt>,
    /// The commit in progress. The checkout's lock allows one.
    proposal: Option<Proposal>,
    task_watches: BTreeMap<(Operation, Option<AttemptId>), LeaseWatch>,
    lease_watches: BTreeMap<AttemptId, LeaseWatch>,
    last_read: u32,
    /// Increases with each manager process, which has its own worker.
    incarnation: u32,
    exit_reports: Vec<ExitReport>,
}

struct World {
    rules: Rules,
    random: StdRng,
    now: u32,
    database: Database,
    database_down: u32,
    nodes: [Node; 3],
    last_attempt: BTreeMap<Operation, AttemptId>,
    next_attempt: AttemptId,
    /// The attempts whose worker died, or was out of reach for a whole lease.
    lost: BTreeSet<AttemptId>,
    /// The lines of the attempts whose end was recorded.
    acknowledged: Lines,
    acknowledged_uploads: u32,
}

fn require(condition: bool, violation: Violation) -> Checked {
    if condition { Ok(()) } else { Err(violation) }
}

impl World {
    fn one_in(&mut self, count: u32) -> bool {
        self.random.random_ratio(1, count)
    }

    fn is_connected(&self, node: usize) -> bool {
        self.now >= self.nodes[node].cut_off && self.now >= self.database_down
    }

    fn has_live_manager(&self, node: usize) -> bool {
        self.is_connected(node) && self.now >= self.nodes[node].manager_down
    }

    fn check(&self) -> Checked {
        let mut operations = BTreeSet::new();
        let mut busy_nodes = BTreeSet::new();
        for (index, node) in self.nodes.iter().enumerate() {
            for attempt in node.attempts.iter().filter(|attempt| attempt.is_running()) {
                require(operations.insert(attempt.operation), Violation::Overlap)?;
                busy_nodes.insert(index);
            }
        }
        require(busy_nodes.len() <= 1, Violation::Overlap)?;
        let head = self.database.head()?;
        require(head.lines.is_superset(&self.acknowledged), Violation::LostFiles)?;
        require(head.uploads == self.acknowledged_uploads, Violation::LostFiles)
    }

    fn has_ended(&self) -> bool {
        let executions = &self.database.executions;
        executions.iter().all(|execution| execution.status == Status::Ended)
            && self.nodes.iter().all(|node| node.attempts.is_empty())
    }
}

fn run(seed: u64, rules: Rules) -> Checked {
    let mut random = StdRng::seed_from_u64(seed);
    let mut world = World {
        rules,
        database: Database::new(&mut random),
        random,
        now: 0,
        database_down: 0,
        nodes: Default::default(),
        last_attempt: BTreeMap::new(),
        next_attempt: 0,
        lost: BTreeSet::new(),
        acknowledged: Lines::new(),
        acknowledged_uploads: 0,
    };
    while !world.has_ended() {
        world.now += 1;
        require(world.now < MAX_TICKS, Violation::NeverEnded)?;
        if world.now < FAULTY_TICKS {
            world.inject_fault();
            world.act_as_user()?;
        }
        world.database.start_queued(world.now);
        let first = world.random.random_range(0..NODES.len());
        for node in (first..NODES.len()).chain(0..first) {
            world.step_worker(node)?;
            world.deliver_exit_report(node);
            world.step_manager(node)?;
        }
        world.check()?;
    }
    Ok(())
}

#[test]
fn attempts_never_overlap_or_lose_files_and_everything_ends() {
    conclave_testkit_simulation::run_seeds(SEEDS, |seed| {
        assert_eq!(run(seed, Rules::real()), Ok(()));
    });
}
