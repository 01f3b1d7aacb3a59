//! Tests that the watcher reports new files, even while their directories are created, renamed or deleted.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use super::*;

struct TestTree {
    _dir: tempfile::TempDir,
    root: PathBuf,
}

impl TestTree {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().to_owned();
        for editable_dir in EDITABLE_DIRS {
            fs::create_dir(root.join(std::str::from_utf8(editable_dir).unwrap())).unwrap();
        }
        Self { _dir: dir, root }
    }

    fn at(&self, path: &str) -> PathBuf {
        self.root.join("tenant-resources").join(path)
    }

    /// Returns the events of all changes so far. Events arrive in order, so this creates a marker file and reads up to
    /// its event.
    fn drain(&self, watch: &mut Watch) -> Vec<WatchEvent> {
        const MARKER_DIR: &str = "global-resources";
        let mut all = Vec::new();
        loop {
            let marker = tempfile::NamedTempFile::new_in(self.root.join(MARKER_DIR)).unwrap();
            let name = marker.path().strip_prefix(&self.root).unwrap().to_str().unwrap();
            loop {
                match next_event(watch) {
                    WatchEvent::Changed(path, _) if path.to_string() == name => return all,
                    WatchEvent::Changed(path, _) if path.first_component() == MARKER_DIR.as_bytes() => {}
                    WatchEvent::Lost => break all.push(WatchEvent::Lost),
                    event => all.push(event),
                }
            }
        }
    }
}

fn next_event(watch: &mut Watch) -> WatchEvent {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        if let Ok(event) = watch.events.try_recv() {
            return event;
        }
        assert!(Instant::now() < deadline, "timed out waiting for an event");
        std::thread::yield_now();
    }
}

fn changed_paths(events: &[WatchEvent]) -> BTreeSet<String> {
    let paths = events.iter().filter_map(|event| match event {
        WatchEvent::Changed(path, _) => path.to_string().strip_prefix("tenant-resources/").map(str::to_owned),
        _ => None,
    });
    paths.collect()
}

#[test]
fn files_in_new_and_renamed_dirs_are_reported() {
    let tree = TestTree::new();
    let mut watch = Watch::start(&tree.root).unwrap();
    let mut expected = BTreeSet::new();
    for round in 0..200 {
        fs::create_dir_all(tree.at(&format!("{round}/a/b"))).unwrap();
        fs::write(tree.at(&format!("{round}/a/b/first")), "x").unwrap();
        fs::rename(tree.at(&format!("{round}")), tree.at(&format!("r{round}"))).unwrap();
        fs::write(tree.at(&format!("r{round}/a/b/second")), "x").unwrap();
        fs::rename(tree.at(&format!("r{round}/a")), tree.at(&format!("r{round}/c"))).unwrap();
        fs::write(tree.at(&format!("r{round}/c/b/third")), "x").unwrap();
        expected.extend(["first", "second", "third"].map(|name| format!("r{round}/c/b/{name}")));
    }
    let found = changed_paths(&tree.drain(&mut watch));
    let missed: Vec<_> = expected.difference(&found).collect();
    assert!(missed.is_empty(), "{missed:?}");
    // The directories are watched under their new names.
    fs::write(tree.at("r7/c/b/later"), "x").unwrap();
    fs::remove_file(tree.at("r9/c/b/third")).unwrap();
    let found = changed_paths(&tree.drain(&mut watch));
    assert_eq!(
        found,
        BTreeSet::from(["r7/c/b/later".to_owned(), "r9/c/b/third".to_owned()])
    );
}

#[test]
fn recreated_editable_dir_is_watched_and_other_dirs_are_not() {
    let tree = TestTree::new();
    let mut watch = Watch::start(&tree.root).unwrap();
    fs::remove_dir(tree.at("")).unwrap();
    fs::create_dir(tree.root.join("blueprints")).unwrap();
    fs::write(tree.root.join("blueprints/x"), "x").unwrap();
    fs::create_dir(tree.at("")).unwrap();
    fs::write(tree.at("a"), "x").unwrap();
    let events = tree.drain(&mut watch);
    assert!(changed_paths(&events).contains("a"), "{events:?}");
    assert!(!format!("{events:?}").contains("blueprints"), "{events:?}");
    // Links are not followed, so changes behind a link are not reported.
    std::os::unix::fs::symlink("../blueprints", tree.at("link")).unwrap();
    tree.drain(&mut watch);
    fs::write(tree.root.join("blueprints/y"), "y").unwrap();
    assert_eq!(tree.drain(&mut watch), []);
}

#[test]
fn queue_overflow_is_reported_and_all_dirs_are_watched_again() {
    let tree = TestTree::new();
    let mut watch = Watch::start(&tree.root).unwrap();
    // The test reads no events meanwhile. The event queue fills first, then the message queue, then the kernel's queue.
    // Each file causes two events.
    for number in 0..EVENT_QUEUE_CAPACITY + MESSAGE_QUEUE_CAPACITY {
        fs::write(tree.at(&format!("f{number}")), "").unwrap();
    }
    fs::create_dir_all(tree.at("unseen/below")).unwrap();
    assert!(tree.drain(&mut watch).contains(&WatchEvent::Lost));
    fs::write(tree.at("unseen/below/file"), "x").unwrap();
    let path = FilePath::new(b"tenant-resources/unseen/below/file").unwrap();
    assert!(
        tree.drain(&mut watch)
            .contains(&WatchEvent::Changed(path, FileEventKind::Created))
    );
}

#[test]
fn watch_limit_is_reported_once() {
    let tree = TestTree::new();
    // The directories are in the editable directory that is watched last, so that both editable directories get a
    // watch.
    for number in 0..10 {
        fs::create_dir_all(tree.root.join(format!("global-resources/{number}"))).unwrap();
    }
    let limits = Limits {
        watches: 5,
        ..Limits::default()
    };
    let mut watch = Watch::start_with_limits(&tree.root, limits).unwrap();
    let events = tree.drain(&mut watch);
    let [WatchEvent::Degraded(reason)] = events.as_slice() else {
        panic!("{events:?}")
    };
    assert!(reason.contains("fs.inotify.max_user_watches"), "{reason}");
    // The limit is reported only once, and watched directories still produce events.
    fs::create_dir(tree.at("another")).unwrap();
    let events = tree.drain(&mut watch);
    assert_eq!(changed_paths(&events), BTreeSet::from(["another".to_owned()]));
    assert!(
        !events.iter().any(|event| matches!(event, WatchEvent::Degraded(_))),
        "{events:?}"
    );
}

#[test]
fn watcher_restarts_after_many_dirs_are_deleted() {
    let tree = TestTree::new();
    fs::create_dir_all(tree.at("stays/below")).unwrap();
    fs::create_dir(tree.at("goes")).unwrap();
    let limits = Limits {
        deleted: 0,
        ..Limits::default()
    };
    let mut watch = Watch::start_with_limits(&tree.root, limits).unwrap();
    fs::remove_dir(tree.at("goes")).unwrap();
    // The restart is immediate. It needs no further event and drops none.
    while next_event(&mut watch) != WatchEvent::Lost {}
    tree.drain(&mut watch);
    fs::write(tree.at("stays/below/file"), "x").unwrap();
    assert!(changed_paths(&tree.drain(&mut watch)).contains("stays/below/file"));
}
