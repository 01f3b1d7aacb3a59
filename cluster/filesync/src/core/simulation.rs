//! A deterministic simulation of nodes that follow the manifest while they crash and while chunks are lost, delayed or
//! corrupted.
//!
//! One seed determines each run. `CONCLAVE_SIM_SEED=N` repeats one run, and `CONCLAVE_SIM_SEEDS=N` sets the number of
//! runs.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_cluster_state::files::{
    ContentHash, Entry, Expected, FileEntry, FilePath, FilesCommand, Layout, LiveEntry, Manifest, Modified, Origin,
    Step,
};

use super::fetch::{ChunkRequest, FetchEvent, FetchScheduler};
use super::plan::{Job, MaterializedTree, invalidate_incomplete_trees, plan};

const NODES: u64 = 3;
const CHANGES: u64 = 40;
/// Maximum number of steps for the nodes to converge once changes and faults have stopped.
const MAX_CONVERGENCE_STEPS: usize = 4000;

/// A SplitMix64 random number generator, which is short and gives the same sequence on every machine.
struct SplitMix64(u64);

impl SplitMix64 {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }

    fn one_in(&mut self, bound: u64) -> bool {
        self.below(bound) == 0
    }
}

type Disk = BTreeMap<FilePath, Entry>;

/// A response in transit.
struct PendingResponse {
    due: u64,
    to: usize,
    request: ChunkRequest,
}

struct Node {
    known: Manifest,
    disk: Disk,
    materialized: MaterializedTree,
    chunks: BTreeSet<ContentHash>,
    scheduler: FetchScheduler,
}

struct World {
    rng: SplitMix64,
    now: u64,
    history: Vec<Manifest>,
    /// Every state that each atomically replaced subtree has had, including its absence.
    trees: HashMap<FilePath, Vec<Disk>>,
    nodes: Vec<Node>,
    responses: Vec<PendingResponse>,
    faults: bool,
}

fn path(text: &str) -> FilePath {
    FilePath::new(text).unwrap()
}

fn within(disk: &Disk, root: &FilePath) -> Vec<FilePath> {
    disk.keys().filter(|at| at.is_within(root)).cloned().collect()
}

fn subtree(disk: &Disk, root: &FilePath) -> Disk {
    let all = disk.iter().filter(|(at, _)| at.is_within(root));
    all.map(|(at, entry)| (at.clone(), entry.clone())).collect()
}

fn manifest_disk(manifest: &Manifest) -> Disk {
    let live = manifest.live().iter();
    live.map(|(at, live)| (at.clone(), live.entry.clone())).collect()
}

impl World {
    fn new(seed: u64) -> Self {
        let node = || Node {
            known: Manifest::default(),
            disk: Disk::new(),
            materialized: MaterializedTree::new(),
            chunks: BTreeSet::new(),
            scheduler: FetchScheduler::default(),
        };
        Self {
            rng: SplitMix64(seed),
            now: 0,
            history: vec![Manifest::default()],
            trees: HashMap::new(),
            nodes: (0..NODES).map(|_| node()).collect(),
            responses: Vec::new(),
            faults: true,
        }
    }

    fn file(&mut self) -> Entry {
        let mut content = [0; 32];
        content[0] = u8::try_from(self.rng.below(24)).unwrap();
        let content = ContentHash(content);
        // As in a real upload, a majority stores the chunk before the manifest references it.
        let skipped_node = usize::try_from(self.rng.below(NODES)).unwrap();
        for (number, node) in self.nodes.iter_mut().enumerate() {
            if number != skipped_node {
                node.chunks.insert(content);
            }
        }
        Entry::File(FileEntry {
            content,
            layout: Layout::Whole,
            size: content.0[0].into(),
            mode: if self.rng.one_in(4) { 0o600 } else { 0o644 },
            modified: Modified::default(),
        })
    }

    fn random_atomic_root(&mut self) -> FilePath {
        path(&format!("whole/{}", self.rng.below(3)))
    }

    fn random_plain_path(&mut self) -> FilePath {
        let names = [
            "loose/a",
            "loose/a/b",
            "loose/a/b/c",
            "loose/a-b",
            "loose/d",
            "loose/d/e",
        ];
        path(names[usize::try_from(self.rng.below(6)).unwrap()])
    }

    fn change(&mut self) {
        let expected = Expected::Anything;
        let directory = Entry::Directory { mode: 0o755 };
        let steps = match self.rng.below(8) {
            0..=2 => {
                let root = self.random_atomic_root();
                let mut entries = vec![(root.clone(), directory)];
                for name in ["x", "y", "z"] {
                    if !self.rng.one_in(3) {
                        entries.push((root.join(name).unwrap(), self.file()));
                    }
                }
                vec![Step::ReplaceTree {
                    root,
                    entries,
                    expected,
                }]
            }
            3 => vec![Step::Rename {
                from: self.random_atomic_root(),
                to: self.random_atomic_root(),
                expected,
            }],
            4 => vec![Step::Rename {
                from: self.random_plain_path(),
                to: self.random_plain_path(),
                expected,
            }],
            5 => vec![Step::Remove {
                root: if self.rng.one_in(2) {
                    self.random_atomic_root()
                } else {
                    self.random_plain_path()
                },
                expected,
            }],
            6 => vec![Step::Put {
                path: self.random_plain_path(),
                entry: directory,
                expected,
            }],
            _ => {
                let first = self.file();
                let second = self.file();
                let put = |path, entry| Step::Put { path, entry, expected };
                vec![
                    put(self.random_plain_path(), first),
                    put(self.random_plain_path(), second),
                ]
            }
        };
        let mut next = self.history.last().unwrap().clone();
        let index = u64::try_from(self.history.len()).unwrap();
        // A conflicting change has no effect, as in Raft.
        let _fits = next.apply(
            index,
            FilesCommand::Change {
                set: None,
                steps,
                unix_ms: None,
            },
        );
        for number in 0..3 {
            let root = path(&format!("whole/{number}"));
            let state = subtree(&manifest_disk(&next), &root);
            let states = self.trees.entry(root).or_insert_with(|| vec![Disk::new()]);
            if !states.contains(&state) {
                states.push(state);
            }
        }
        self.history.push(next);
    }

    fn follow(&mut self, number: usize) {
        let at = self.nodes[number].known.version();
        let newest = u64::try_from(self.history.len()).unwrap() - 1;
        let ahead = newest.saturating_sub(at);
        if ahead > 0 {
            let to = at + 1 + self.rng.below(ahead);
            let to = if self.faults { to } else { newest };
            self.nodes[number].known = self.history[usize::try_from(to).unwrap()].clone();
        }
    }

    /// Runs one reconciliation pass, which a crash between two jobs may interrupt.
    fn pass(&mut self, number: usize) {
        let jobs_done = if self.faults && self.rng.one_in(3) {
            usize::try_from(self.rng.below(3)).unwrap()
        } else {
            usize::MAX
        };
        let now = Duration::from_millis(self.now);
        let node = &mut self.nodes[number];
        let plan = plan(&node.materialized, &node.known);
        for (at, live) in plan.unchanged {
            node.materialized.insert(at, live);
        }
        let mut needed_chunks = Vec::new();
        let mut done = 0;
        let mut complete = true;
        for unit in plan.units {
            let needed_files: Vec<&FileEntry> = unit.jobs.iter().flat_map(Job::needed_files).collect();
            let chunks = &self.nodes[number].chunks;
            let missing = needed_files.iter().filter(|file| !chunks.contains(&file.content));
            let missing: Vec<_> = missing.map(|file| (file.content, file.size)).collect();
            if !missing.is_empty() {
                needed_chunks.extend(missing);
                complete = false;
                continue;
            }
            for job in unit.jobs {
                if done == jobs_done {
                    self.crash(number);
                    return;
                }
                let node = &mut self.nodes[number];
                apply_job(&mut node.disk, &job, &node.known);
                job.record_applied(&mut node.materialized, &node.known);
                done += 1;
                self.check_atomic_trees(number);
            }
        }
        let node = &mut self.nodes[number];
        if complete {
            assert_eq!(
                node.disk,
                manifest_disk(&node.known),
                "a complete pass has done everything"
            );
            node.materialized = node.known.live().clone();
        }
        let requests = node.scheduler.step(now, FetchEvent::Needed(needed_chunks));
        self.send(number, requests);
    }

    /// Asserts that a subtree that is only replaced atomically never contains a mixture of versions.
    fn check_atomic_trees(&self, number: usize) {
        for (root, states) in &self.trees {
            let seen = subtree(&self.nodes[number].disk, root);
            assert!(
                states.contains(&seen),
                "node {number} has a mixture of versions at {root}: {seen:#?}"
            );
        }
    }

    /// Discards the node's in-memory state and rescans its disk, as at startup.
    fn crash(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        let mut materialized = MaterializedTree::new();
        for (at, entry) in &node.disk {
            let live = node
                .known
                .get(at)
                .filter(|live| live.entry == *entry || (live.entry.is_directory() && entry.is_directory()));
            let past = || {
                node.known
                    .past(at)
                    .find(|past| past.entry == *entry)
                    .map(|past| past.version)
            };
            let live = match live {
                Some(live) => LiveEntry {
                    entry: entry.clone(),
                    ..live.clone()
                },
                None => {
                    let known = entry.is_directory() || past().is_some();
                    assert!(known, "node {number} mistakes its own file {at} for a local edit");
                    LiveEntry {
                        entry: entry.clone(),
                        version: past().unwrap_or_default(),
                        origin: Origin::Put,
                    }
                }
            };
            materialized.insert(at.clone(), live);
        }
        invalidate_incomplete_trees(&mut materialized, &node.known);
        node.materialized = materialized;
        node.scheduler = FetchScheduler::default();
        self.responses.retain(|response| response.to != number);
        let peers = (0..NODES).filter(|id| *id != number as u64).map(NodeId).collect();
        let requests = self.nodes[number]
            .scheduler
            .step(Duration::from_millis(self.now), FetchEvent::Peers(peers));
        self.send(number, requests);
    }

    fn send(&mut self, to: usize, requests: Vec<ChunkRequest>) {
        for request in requests {
            let due = self.now + 1 + self.rng.below(50);
            self.responses.push(PendingResponse { due, to, request });
        }
    }

    /// Delivers one response, which may be complete, partial, corrupt or lost.
    fn deliver(&mut self) {
        self.now += 1 + self.rng.below(20);
        let due: Vec<usize> = (0..self.responses.len())
            .filter(|at| self.responses[*at].due <= self.now)
            .collect();
        let now = Duration::from_millis(self.now);
        if due.is_empty() {
            for number in 0..self.nodes.len() {
                let requests = self.nodes[number].scheduler.step(now, FetchEvent::Tick);
                self.send(number, requests);
            }
            return;
        }
        let chosen = due[usize::try_from(self.rng.below(due.len() as u64)).unwrap()];
        let PendingResponse { to, request, .. } = self.responses.swap_remove(chosen);
        let peer = usize::try_from(request.peer.0).unwrap();
        let fails = self.faults && self.rng.one_in(5);
        let mut inputs = Vec::new();
        for hash in &request.hashes {
            if fails && self.rng.one_in(2) {
                break;
            }
            if !self.nodes[peer].chunks.contains(hash) {
                continue;
            }
            if self.faults && self.rng.one_in(20) {
                inputs.push(FetchEvent::Corrupt(request.peer, *hash));
                continue;
            }
            self.nodes[to].chunks.insert(*hash);
            inputs.push(FetchEvent::Received(*hash));
        }
        inputs.push(if fails {
            FetchEvent::Failed(request.id)
        } else {
            FetchEvent::Completed(request.id)
        });
        for input in inputs {
            let requests = self.nodes[to].scheduler.step(now, input);
            self.send(to, requests);
        }
    }

    fn run(&mut self) {
        for number in 0..self.nodes.len() {
            self.crash(number);
        }
        let mut changes = 0;
        while changes < CHANGES {
            let number = usize::try_from(self.rng.below(NODES)).unwrap();
            match self.rng.below(10) {
                0 => {
                    self.change();
                    changes += 1;
                }
                1..=2 => self.follow(number),
                3..=5 => self.pass(number),
                6 if self.rng.one_in(3) => self.crash(number),
                _ => self.deliver(),
            }
        }
        self.faults = false;
        for step in 0.. {
            assert!(step < MAX_CONVERGENCE_STEPS, "the nodes did not converge");
            for number in 0..self.nodes.len() {
                self.follow(number);
                self.pass(number);
            }
            let expected = manifest_disk(self.history.last().unwrap());
            if self.nodes.iter().all(|node| node.disk == expected) {
                return;
            }
            self.deliver();
        }
    }
}

/// Applies a job to a simulated disk.
fn apply_job(disk: &mut Disk, job: &Job, manifest: &Manifest) {
    let clear = |disk: &mut Disk, root: &FilePath| {
        for at in within(disk, root) {
            disk.remove(&at);
        }
    };
    let create_parents = |disk: &mut Disk, to: &FilePath| {
        for ancestor in to.ancestors() {
            if disk.get(&ancestor).is_none_or(|entry| !entry.is_directory()) {
                let entry = match manifest.get(&ancestor).map(|live| &live.entry) {
                    Some(entry) if entry.is_directory() => entry.clone(),
                    _ => Entry::Directory { mode: 0o755 },
                };
                disk.insert(ancestor, entry);
            }
        }
    };
    match job {
        Job::Tree { root, entries, keep } => {
            for at in keep {
                let kept = entries.iter().find(|(other, _)| other == at).map(|(_, entry)| entry);
                assert_eq!(disk.get(at), kept, "a reused file must exist");
            }
            clear(disk, root);
            create_parents(disk, root);
            disk.extend(entries.iter().cloned());
        }
        Job::Move { from, to } => {
            assert!(!disk.contains_key(to), "nothing is in the way of a move");
            let moved = subtree(disk, from);
            assert!(!moved.is_empty(), "there is something to move");
            clear(disk, from);
            create_parents(disk, to);
            disk.extend(
                moved
                    .into_iter()
                    .map(|(at, entry)| (at.replace_prefix(from, to).unwrap(), entry)),
            );
        }
        Job::Directory { path, mode } => {
            create_parents(disk, path);
            if disk.get(path).is_some_and(|entry| !entry.is_directory()) {
                clear(disk, path);
            }
            disk.insert(path.clone(), Entry::Directory { mode: *mode });
        }
        Job::File {
            path,
            file,
            metadata_only,
        } => {
            if *metadata_only {
                let same = disk.get(path).and_then(Entry::file).map(|existing| existing.content);
                assert_eq!(same, Some(file.content), "the content must already be on disk");
            }
            clear(disk, path);
            create_parents(disk, path);
            disk.insert(path.clone(), Entry::File(file.clone()));
        }
        Job::Link { path, target } => {
            clear(disk, path);
            create_parents(disk, path);
            let target = target.clone();
            disk.insert(path.clone(), Entry::Symlink { target });
        }
        Job::Remove { root } => clear(disk, root),
    }
}

#[test]
fn nodes_converge_to_the_manifest_despite_faults() {
    conclave_testkit_simulation::run_seeds(1000, |seed| World::new(seed).run());
}
