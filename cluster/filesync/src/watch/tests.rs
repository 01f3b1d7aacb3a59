//! What is made on disk is seen, whatever happens to the folders that it is in.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use super::*;

struct Place {
    _dir: tempfile::TempDir,
    root: PathBuf,
}

impl Place {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().to_owned();
        for area in EDITABLE {
            fs::create_dir(root.join(std::str::from_utf8(area).unwrap())).unwrap();
        }
        Self { _dir: dir, root }
    }

    fn at(&self, path: &str) -> PathBuf {
        self.root.join("tenant-resources").join(path)
    }

    /// The events of all that was done so far: they come in order, so up to that of a file that is made now.
    fn drain(&self, watch: &mut Watch) -> Vec<Event> {
        const MARKS: &str = "global-resources";
        let mut all = Vec::new();
        loop {
            let mark = tempfile::NamedTempFile::new_in(self.root.join(MARKS)).unwrap();
            let name = mark.path().strip_prefix(&self.root).unwrap().to_str().unwrap();
            loop {
                match next(watch) {
                    Event::Seen(path, _) if path.to_string() == name => return all,
                    Event::Seen(path, _) if path.area() == MARKS.as_bytes() => {}
                    Event::Lost => break all.push(Event::Lost),
                    event => all.push(event),
                }
            }
        }
    }
}

fn next(watch: &mut Watch) -> Event {
    let end = Instant::now() + Duration::from_secs(60);
    loop {
        if let Ok(event) = watch.events.try_recv() {
            return event;
        }
        assert!(Instant::now() < end, "no event comes");
        std::thread::yield_now();
    }
}

fn seen(events: &[Event]) -> BTreeSet<String> {
    let paths = events.iter().filter_map(|event| match event {
        Event::Seen(path, _) => path.to_string().strip_prefix("tenant-resources/").map(str::to_owned),
        _ => None,
    });
    paths.collect()
}

#[test]
fn whatever_is_made_in_new_folders_is_seen() {
    let place = Place::new();
    let mut watch = Watch::begin(&place.root).unwrap();
    let mut wanted = BTreeSet::new();
    for round in 0..200 {
        fs::create_dir_all(place.at(&format!("{round}/a/b"))).unwrap();
        fs::write(place.at(&format!("{round}/a/b/first")), "x").unwrap();
        fs::rename(place.at(&format!("{round}")), place.at(&format!("r{round}"))).unwrap();
        fs::write(place.at(&format!("r{round}/a/b/second")), "x").unwrap();
        fs::rename(place.at(&format!("r{round}/a")), place.at(&format!("r{round}/c"))).unwrap();
        fs::write(place.at(&format!("r{round}/c/b/third")), "x").unwrap();
        wanted.extend(["first", "second", "third"].map(|name| format!("r{round}/c/b/{name}")));
    }
    let found = seen(&place.drain(&mut watch));
    let missed: Vec<_> = wanted.difference(&found).collect();
    assert!(missed.is_empty(), "{missed:?}");
    // And they are watched where they are now.
    fs::write(place.at("r7/c/b/later"), "x").unwrap();
    fs::remove_file(place.at("r9/c/b/third")).unwrap();
    let found = seen(&place.drain(&mut watch));
    assert_eq!(
        found,
        BTreeSet::from(["r7/c/b/later".to_owned(), "r9/c/b/third".to_owned()])
    );
}

#[test]
fn an_area_that_comes_anew_is_watched_and_nothing_else_is() {
    let place = Place::new();
    let mut watch = Watch::begin(&place.root).unwrap();
    fs::remove_dir(place.at("")).unwrap();
    fs::create_dir(place.root.join("blueprints")).unwrap();
    fs::write(place.root.join("blueprints/x"), "x").unwrap();
    fs::create_dir(place.at("")).unwrap();
    fs::write(place.at("a"), "x").unwrap();
    let events = place.drain(&mut watch);
    assert!(seen(&events).contains("a"), "{events:?}");
    assert!(!format!("{events:?}").contains("blueprints"), "{events:?}");
    // Links are not followed: what is behind one is nobody's.
    std::os::unix::fs::symlink("../blueprints", place.at("link")).unwrap();
    place.drain(&mut watch);
    fs::write(place.root.join("blueprints/y"), "y").unwrap();
    assert_eq!(place.drain(&mut watch), []);
}

#[test]
fn events_that_were_lost_are_told_and_all_folders_are_watched_again() {
    let place = Place::new();
    let mut watch = Watch::begin(&place.root).unwrap();
    // Nobody takes events meanwhile: first ours wait, then the queue is full, then the system's own, and each file is two.
    for number in 0..WAITING + QUEUED {
        fs::write(place.at(&format!("f{number}")), "").unwrap();
    }
    fs::create_dir_all(place.at("unseen/below")).unwrap();
    assert!(place.drain(&mut watch).contains(&Event::Lost));
    fs::write(place.at("unseen/below/file"), "x").unwrap();
    let path = FilePath::new(b"tenant-resources/unseen/below/file").unwrap();
    assert!(place.drain(&mut watch).contains(&Event::Seen(path, Seen::Made)));
}

#[test]
fn a_limit_is_told() {
    let place = Place::new();
    // In the area that is watched last, so that the areas themselves are.
    for number in 0..10 {
        fs::create_dir_all(place.root.join(format!("global-resources/{number}"))).unwrap();
    }
    let limits = Limits {
        watches: 5,
        ..Limits::default()
    };
    let mut watch = Watch::begin_with(&place.root, limits).unwrap();
    let events = place.drain(&mut watch);
    let [Event::Blind(reason)] = events.as_slice() else {
        panic!("{events:?}")
    };
    assert!(reason.contains("fs.inotify.max_user_watches"), "{reason}");
    // Told once, and what is watched is still told.
    fs::create_dir(place.at("another")).unwrap();
    let events = place.drain(&mut watch);
    assert_eq!(seen(&events), BTreeSet::from(["another".to_owned()]));
    assert!(
        !events.iter().any(|event| matches!(event, Event::Blind(_))),
        "{events:?}"
    );
}

#[test]
fn it_begins_anew_when_many_folders_were_deleted() {
    let place = Place::new();
    fs::create_dir_all(place.at("stays/below")).unwrap();
    fs::create_dir(place.at("goes")).unwrap();
    let limits = Limits {
        deleted: 0,
        ..Limits::default()
    };
    let mut watch = Watch::begin_with(&place.root, limits).unwrap();
    fs::remove_dir(place.at("goes")).unwrap();
    // At once: no later event is needed for it, and none is lost to it.
    while next(&mut watch) != Event::Lost {}
    place.drain(&mut watch);
    fs::write(place.at("stays/below/file"), "x").unwrap();
    assert!(seen(&place.drain(&mut watch)).contains("stays/below/file"));
}
