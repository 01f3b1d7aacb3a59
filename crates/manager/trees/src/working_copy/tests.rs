//! Compares the scans of a watched working copy with full scans.

use std::cell::Cell;
use std::fs;
use std::io::{Read, Write};
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use conclave_cluster_state::files::FilePath;
use conclave_filesync::{ContentHash, FileSyncError};
use rand::SeedableRng;
use rand::seq::IndexedRandom;
use uuid::Uuid;

use super::{Capture, Quota, WorkingCopy, WorkingCopyOptions};
use crate::{ObjectReader, ObjectStore, ObjectWriter, Result};

thread_local! {
    pub(super) static STAMPS_READ: Cell<usize> = const { Cell::new(0) };
}

/// Changes that never need a full scan.
const PLAIN_CHANGES: &[&str] = &[
    "echo more >> 7",
    "echo more >> a/b/file",
    "echo new > a/new",
    "sed -i s/8/88/ 8",
    "chmod 600 9; chmod 700 a",
    "mv 10 a/b/moved",
    "rm 11",
    "ln -s 7 symlink",
    "echo line >> local.log",
];
/// Changes that need no full scan while each file has a watch.
const STRUCTURAL_CHANGES: &[&str] = &[
    "touch a/lock; rm a/lock",
    "mkdir -p c/d; echo new >> c/d/file",
    "mv a swap; mv c a; mv swap c",
    "echo more >> c/b/file",
    "rm -r a; echo file > a",
    "rm a; mv c a",
    "mv a/b ../outside; echo more >> ../outside/file; mv ../outside a/b",
    "ln 12 link; echo more >> link; rm link",
    "ln 13 link; echo more >> link; echo other > other; mv other link; rm link",
    "mkdir new; ln 14 new/link; echo more >> new/link; rm new/link",
    "ln 15 local.d/link; echo more >> local.d/link; rm local.d/link",
    "ln 16 link; echo more >> link; mv link ../gone; rm ../gone",
    "rm 17; mkfifo 17",
    "mv a local.moved; ln -s local.moved a",
    "rm a; mv local.moved a",
];
const HARD_LINK_CHANGES: &[&str] = &[
    "ln 20 a/second",
    "echo more >> a/second",
    "echo more >> 20",
    "echo more >> a/second; rm a/second",
    "ln 20 third; echo more >> third; rm third",
    "ln 21 local.link",
    "echo more >> local.link",
    "rm local.link",
];

/// A store that claims to have every object.
struct FullStore;

impl ObjectReader for FullStore {
    fn read(&self, _: &[ContentHash]) -> Result<Vec<Bytes>> {
        Err(FileSyncError::ContentMissing("an object".into()))
    }
}

impl ObjectStore for FullStore {
    fn reserve(&self, _: &[ContentHash]) -> Result<Vec<ContentHash>> {
        Ok(Vec::new())
    }

    fn write(&self, _: Vec<Bytes>) -> Result<()> {
        Ok(())
    }
}

struct Fixture {
    copy: WorkingCopy,
    _root: tempfile::TempDir,
}

impl Fixture {
    fn new(has_file_watches: bool) -> Self {
        let root = tempfile::tempdir().unwrap();
        let options = WorkingCopyOptions {
            directory: root.path().join("copy"),
            state_dir: root.path().join("state"),
            public_path: FilePath::new("files").unwrap(),
            owner: None,
            is_excluded: |name| name.starts_with(b"local."),
            node: "node1".into(),
        };
        fs::create_dir(&options.directory).unwrap();
        fs::create_dir(&options.state_dir).unwrap();
        let mut fixture = Self {
            copy: WorkingCopy::new(options),
            _root: root,
        };
        assert!(
            fixture.run("mkdir -p a/b local.d; touch a/b/file local.log; for n in $(seq 300); do echo $n > $n; done")
        );
        fixture.commit();
        if !has_file_watches {
            fixture.copy.watch.as_mut().unwrap().remove_file_watches();
            fixture.commit();
        }
        fixture
    }

    fn run(&self, script: &str) -> bool {
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).current_dir(&self.copy.options.directory);
        shell.output().unwrap().status.success()
    }

    /// Captures the changes, and saves the baseline of a commit that is not confirmed yet.
    fn prepare(&mut self) -> Uuid {
        let mut capture = Capture::start(&mut self.copy, Quota::UNLIMITED).unwrap();
        // Later writes must get a later timestamp.
        std::thread::sleep(Duration::from_millis(10));
        capture.store(&mut ObjectWriter::new(&FullStore)).unwrap();
        assert!(capture.rescan().unwrap());
        capture.finish();
        let id = Uuid::new_v4();
        self.copy.prepare(id, 1).unwrap();
        id
    }

    /// Returns the number of stamps that the commit has read.
    fn commit(&mut self) -> usize {
        STAMPS_READ.set(0);
        self.prepare();
        self.copy.confirm().unwrap();
        STAMPS_READ.get()
    }

    /// Asserts that a new process, which reads the saved baseline and every file, finds no change.
    fn assert_all_committed(&self, context: &str) {
        let mut restarted = WorkingCopy::new(self.copy.options.clone());
        let directory = restarted.open().unwrap();
        let changes = super::walk::Walk::new(&mut restarted, &directory, usize::MAX)
            .compare_all()
            .unwrap();
        assert!(changes.is_empty(), "{context}: the scan missed {changes:?}");
    }
}

#[test]
fn rescan_reads_only_the_changed_paths_and_misses_none() {
    // Every change causes a full scan while some process of this account hides its mappings.
    let sees_mappings = super::mappings::shared_inodes(rustix::process::geteuid().as_raw()).is_ok();
    for has_file_watches in [true, false] {
        let mut fixture = Fixture::new(has_file_watches);
        for (scripts, is_cheap) in [
            (PLAIN_CHANGES, true),
            (STRUCTURAL_CHANGES, has_file_watches),
            (HARD_LINK_CHANGES, false),
        ] {
            for script in scripts {
                let context = format!("{script} (file watches: {has_file_watches})");
                assert!(fixture.run(script), "{context}");
                let stamps = fixture.commit();
                fixture.assert_all_committed(&context);
                assert!(
                    stamps < 50 || !is_cheap || !sees_mappings,
                    "{context}: read {stamps} stamps"
                );
            }
        }
    }
}

#[test]
fn rescan_misses_no_change_in_random_sequences() {
    let scripts = [PLAIN_CHANGES, STRUCTURAL_CHANGES, HARD_LINK_CHANGES].concat();
    for seed in 0..4 {
        let mut random = rand::rngs::StdRng::seed_from_u64(seed);
        let mut fixture = Fixture::new(seed % 2 == 0);
        for round in 0..30 {
            let chosen = [(); 3].map(|()| *scripts.choose(&mut random).unwrap());
            fixture.run(chosen[0]);
            // A scan without a commit must not lose the events that it has read.
            fixture.copy.has_changes().unwrap();
            fixture.run(chosen[1]);
            fixture.run(chosen[2]);
            fixture.commit();
            fixture.assert_all_committed(&format!("seed {seed}, round {round}: {chosen:?}"));
        }
    }
}

#[test]
fn rescan_finds_a_change_after_the_event_queue_has_overflowed() {
    let mut fixture = Fixture::new(true);
    assert!(fixture.run("for n in $(seq 10000); do echo >> 1; echo >> 2; done; echo late >> a/b/file"));
    fixture.commit();
    fixture.assert_all_committed("overflow");
}

#[test]
fn rescan_includes_the_files_that_a_service_has_mapped() {
    let mut fixture = Fixture::new(true);
    let script = "import mmap; f = open('7', 'r+b'); m = mmap.mmap(f.fileno(), 0); m[0] = 65; input('ready')";
    let mut python = Command::new("python3");
    python.args(["-c", script]).current_dir(&fixture.copy.options.directory);
    let mut service = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    service.stdout.as_mut().unwrap().read_exact(&mut [0; 5]).unwrap();
    assert!(fixture.run("echo more >> a/b/file"));
    fixture.commit();
    fixture.assert_all_committed("mapping");
    service.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
    assert!(service.wait().unwrap().success());
}

#[test]
fn baseline_patch_applies_only_if_its_commit_was_accepted() {
    let mut fixture = Fixture::new(true);
    let state_dir = fixture.copy.options.state_dir.clone();
    let full_file = || fs::read(state_dir.join("baseline")).unwrap();
    let before = full_file();
    assert!(fixture.run("echo more >> 7; rm 8"));
    fixture.prepare();
    fixture.copy.resolve_pending_commit(Some(Uuid::new_v4())).unwrap();
    assert!(fixture.copy.has_changes().unwrap());
    let id = fixture.prepare();
    fixture.copy.resolve_pending_commit(Some(id)).unwrap();
    fixture.assert_all_committed("patch");
    assert!(full_file() == before, "a small commit rewrote the whole baseline");

    // A large commit rewrites the baseline. A crash after that write would leave the old patch.
    let leftover = fs::read(state_dir.join("baseline-patch")).unwrap();
    assert!(fixture.run("for n in $(seq 300); do echo more >> $n; done"));
    fixture.commit();
    assert!(full_file() != before);
    fs::write(state_dir.join("baseline-patch"), leftover).unwrap();
    fixture.assert_all_committed("leftover patch");
}
