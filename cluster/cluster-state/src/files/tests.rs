//! Unit tests and property tests of the manifest.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

fn path(text: &str) -> FilePath {
    FilePath::new(text).unwrap()
}

fn file(number: u8) -> Entry {
    Entry::File(FileEntry {
        content: ContentHash([number; 32]),
        layout: Layout::Whole,
        size: u64::from(number),
        mode: 0o644,
        modified: Modified::default(),
    })
}

fn dir() -> Entry {
    Entry::Directory { mode: 0o755 }
}

fn link(target: &str) -> Entry {
    Entry::Symlink {
        target: LinkTarget::new(target),
    }
}

fn change(steps: Vec<Step>) -> FilesCommand {
    FilesCommand::Change {
        set: None,
        steps,
        unix_ms: None,
    }
}

fn put(at: &str, entry: Entry) -> Step {
    Step::Put {
        path: path(at),
        entry,
        expected: Expected::Anything,
    }
}

fn tree(root: &str, entries: &[(&str, Entry)]) -> Step {
    Step::ReplaceTree {
        root: path(root),
        entries: entries.iter().map(|(at, entry)| (path(at), entry.clone())).collect(),
        expected: Expected::Anything,
    }
}

fn remove(at: &str) -> Step {
    Step::Remove {
        root: path(at),
        expected: Expected::Anything,
    }
}

fn rename(from: &str, to: &str) -> Step {
    Step::Rename {
        from: path(from),
        to: path(to),
        expected: Expected::Anything,
    }
}

fn names(manifest: &Manifest) -> Vec<String> {
    manifest.live().keys().map(ToString::to_string).collect()
}

#[test]
fn bad_paths_are_rejected() {
    let long = "x".repeat(256);
    for (bytes, error) in [
        ("", InvalidPath::Empty),
        ("/etc/passwd", InvalidPath::Empty),
        ("a//b", InvalidPath::Empty),
        ("a/", InvalidPath::Empty),
        ("a/../b", InvalidPath::Dots),
        ("./a", InvalidPath::Dots),
        ("a\0b", InvalidPath::ZeroByte),
        (long.as_str(), InvalidPath::ComponentTooLong),
        ("a/.conclave-new.1", InvalidPath::Reserved),
    ] {
        assert_eq!(FilePath::new(bytes), Err(error), "{bytes:?}");
    }
    let deep = vec!["d"; 2000].join("/");
    assert_eq!(FilePath::new(&deep), Err(InvalidPath::TooLong));
    for unusual in [" ", "\n", "-rf", "~", "dot.", ".syncthing.x.tmp", "...", "ä\u{308}"] {
        FilePath::new(unusual).unwrap();
    }
}

#[test]
fn symlinks_must_stay_inside_tree() {
    for (at, target, inside) in [
        ("a", "b", true),
        ("a", "..", false),
        ("a/b", "../c", true),
        ("a/b", "../../c", false),
        ("a/b/c", "../../../etc", false),
        ("a", "/etc/shadow", false),
        ("a", "", false),
        ("a", "b/../../c", false),
        ("a/l", "./l", true),
    ] {
        assert_eq!(
            LinkTarget::new(target).stays_inside(&path(at)),
            inside,
            "{at} -> {target}"
        );
    }
    let mut manifest = Manifest::default();
    let rejected = manifest.apply(1, change(vec![put("ok", file(1)), put("a", link("../x"))]));
    assert_eq!(rejected, Err(FilesRejection::LinkEscapes(path("a"))));
    assert_eq!(
        manifest,
        Manifest::default(),
        "a rejected change also rolls back its first step"
    );
}

#[test]
fn previous_versions_are_kept_within_limits() {
    let mut manifest = Manifest::default();
    for index in 1..=3u8 {
        let step = put("tenant-resources/t/a", file(index));
        manifest.apply(u64::from(index), change(vec![step])).unwrap();
    }
    manifest.apply(9, change(vec![remove("tenant-resources")])).unwrap();
    assert!(manifest.is_empty());
    let versions: Vec<(u64, u64)> = manifest
        .past(&path("tenant-resources/t/a"))
        .map(|past| (past.version, past.until))
        .collect();
    assert_eq!(versions, [(1, 2), (2, 3), (3, 9)]);
    for index in 10..40u8 {
        manifest
            .apply(u64::from(index), change(vec![put("tenant-resources/t/a", file(index))]))
            .unwrap();
    }
    assert_eq!(manifest.past(&path("tenant-resources/t/a")).count(), 10);
    manifest
        .apply(500_000, change(vec![put("elsewhere", file(1))]))
        .unwrap();
    assert_eq!(
        manifest.past(&path("tenant-resources/t/a")).count(),
        0,
        "old versions are evicted by log index"
    );
}

#[test]
fn version_precondition_is_enforced() {
    let mut manifest = Manifest::default();
    let put_if = |number, expected| {
        change(vec![Step::Put {
            path: path("a"),
            entry: file(number),
            expected,
        }])
    };
    manifest.apply(5, put_if(1, Expected::Nothing)).unwrap();
    let rejected = manifest.apply(6, put_if(2, Expected::Nothing)).unwrap_err();
    assert_eq!(
        rejected,
        FilesRejection::Unexpected {
            path: path("a"),
            found: ActualPathState::Version(5)
        }
    );
    manifest.apply(7, put_if(2, Expected::Version(5))).unwrap();
    assert!(manifest.apply(8, put_if(3, Expected::Version(5))).is_err());
    assert_eq!(manifest.get(&path("a")).unwrap().version, 7);
}

#[test]
fn entries_can_change_kind_and_trees_can_be_renamed() {
    let mut manifest = Manifest::default();
    let steps = vec![tree("a", &[("a", dir()), ("a/x", file(1)), ("a/s/y", file(2))])];
    manifest.apply(1, change(steps)).unwrap();
    manifest.apply(2, change(vec![put("a-b", file(3))])).unwrap();
    assert_eq!(names(&manifest), ["a", "a-b", "a/s", "a/s/y", "a/x"]);
    manifest.apply(3, change(vec![rename("a", "c/d")])).unwrap();
    assert_eq!(names(&manifest), ["a-b", "c", "c/d", "c/d/s", "c/d/s/y", "c/d/x"]);
    assert_eq!(
        manifest.get(&path("c/d")).unwrap().origin,
        Origin::Moved(path("a")),
        "no content has to move"
    );
    manifest.apply(4, change(vec![put("c/d", file(9))])).unwrap();
    assert_eq!(names(&manifest), ["a-b", "c", "c/d"]);
    let below_a_file = manifest.apply(5, change(vec![put("c/d/e", file(1))]));
    assert!(matches!(below_a_file, Err(FilesRejection::NoDirectory { .. })));
    manifest
        .apply(6, change(vec![put("c/d", dir()), put("c/d/e", file(1))]))
        .unwrap();
    manifest.apply(7, change(vec![rename("c/d", "c")])).unwrap();
    assert_eq!(
        names(&manifest),
        ["a-b", "c", "c/e"],
        "a directory can replace its parent"
    );
    assert!(manifest.apply(8, change(vec![rename("c", "c/f")])).is_err());
    // One change swaps two names.
    let swap = vec![rename("a-b", "tmp"), rename("c", "a-b"), rename("tmp", "c")];
    manifest.apply(9, change(swap)).unwrap();
    assert_eq!(names(&manifest), ["a-b", "a-b/e", "c"]);
}

#[test]
fn unchanged_entry_in_replaced_tree_keeps_version() {
    let mut manifest = Manifest::default();
    let steps = vec![tree("b", &[("b", dir()), ("b/same", file(1)), ("b/other", file(2))])];
    manifest.apply(1, change(steps)).unwrap();
    let steps = vec![tree("b", &[("b", dir()), ("b/same", file(1)), ("b/other", file(3))])];
    manifest.apply(2, change(steps)).unwrap();
    let version = |at: &str| manifest.get(&path(at)).unwrap().version;
    assert_eq!((version("b"), version("b/same"), version("b/other")), (2, 1, 2));
    assert_eq!(manifest.past(&path("b/same")).count(), 0);
    assert_eq!(manifest.past(&path("b/other")).count(), 1);
}

#[test]
fn entry_unchanged_by_rename_is_kept_as_previous_version() {
    for rewrite in [rename("c", "b/b"), tree("b/b", &[("b/b", link("a"))])] {
        let mut manifest = Manifest::default();
        let steps = vec![put("c", link("a")), put("b/b", link("a"))];
        manifest.apply(1, change(steps)).unwrap();
        let mut single_step = manifest.clone();
        single_step.apply(2, change(vec![rewrite.clone()])).unwrap();
        assert_eq!(single_step.get(&path("b/b")).unwrap().version, 1, "{rewrite:?}");
        let steps = vec![rewrite, put("b", link("a"))];
        manifest.apply(2, change(steps)).unwrap();
        assert_eq!(
            manifest.past(&path("b/b")).count(),
            1,
            "the entry was visible before this change"
        );
    }
}

#[test]
fn tree_with_conflicting_entries_is_rejected() {
    for entries in [
        [("b", dir()), ("b/c/d", file(1)), ("b/c", file(2))],
        [("b", dir()), ("b/c", file(2)), ("b/c/d", file(1))],
    ] {
        let mut manifest = Manifest::default();
        let rejected = manifest.apply(1, change(vec![tree("b", &entries)]));
        assert!(
            matches!(rejected, Err(FilesRejection::NoDirectory { .. })),
            "{rejected:?}"
        );
        assert!(manifest.is_empty());
    }
}

#[test]
fn large_set_is_staged_in_parts() {
    let mut manifest = Manifest::default();
    let set = StagedSetId(uuid::Uuid::from_u128(7));
    let stage = |part, steps| FilesCommand::Stage { set, part, steps };
    let extend = |at: &str| Step::ExtendTree {
        root: path("b"),
        entries: vec![(path(at), file(1))],
    };
    manifest
        .apply(1, stage(0, vec![tree("b", &[("b", dir()), ("b/1", file(1))])]))
        .unwrap();
    manifest.apply(2, stage(1, vec![extend("b/2")])).unwrap();
    assert!(
        manifest.apply(3, stage(3, vec![extend("b/4")])).is_err(),
        "a part is lost"
    );
    assert_eq!((manifest.len(), manifest.staged().count()), (0, 3));
    let commit = FilesCommand::Change {
        set: Some(set),
        unix_ms: None,
        steps: vec![extend("b/3")],
    };
    assert_eq!(manifest.apply(4, commit.clone()), Ok(4));
    assert_eq!(names(&manifest), ["b", "b/1", "b/2", "b/3"]);
    assert_eq!(manifest.apply(5, commit), Err(FilesRejection::UnknownSet));
    manifest.apply(6, stage(0, vec![extend("b/9")])).unwrap();
    manifest.apply(50_000, change(vec![put("a", file(1))])).unwrap();
    assert_eq!(manifest.staged().count(), 0, "an abandoned set expires");
}

#[test]
fn small_change_to_large_manifest_has_small_diff() {
    let mut manifest = Manifest::default();
    for tree_number in 0..200u64 {
        let root = format!("blueprints/tenant/{tree_number:04}");
        let entries = (0..1000).map(|number| (path(&format!("{root}/f{number:04}")), file(1)));
        let step = Step::ReplaceTree {
            root: path(&root),
            entries: std::iter::once((path(&root), dir())).chain(entries).collect(),
            expected: Expected::Anything,
        };
        manifest.apply(tree_number + 1, change(vec![step])).unwrap();
    }
    assert!(manifest.len() > 200_000);
    let before = manifest.clone();
    for number in 0..1000u64 {
        let at = format!("blueprints/tenant/{:04}/f{number:04}", number % 200);
        manifest.apply(1000 + number, change(vec![put(&at, file(2))])).unwrap();
        if number == 0 {
            assert_eq!(before.live().diff(manifest.live()).count(), 1);
        }
    }
    assert_eq!(before.live().diff(manifest.live()).count(), 1000);
    assert_eq!(manifest.children(Some(&path("blueprints/tenant"))).len(), 200);
}

/// A simple reference model. It keeps the paths in a map and finds descendants by comparing every path.
#[derive(Clone, Default)]
struct Model(BTreeMap<Vec<u8>, Entry>);

impl Model {
    fn within(at: &[u8], root: &[u8]) -> bool {
        at == root || at.starts_with(&[root, b"/"].concat())
    }

    fn put(&mut self, at: &FilePath, entry: Entry) -> bool {
        for ancestor in at.ancestors() {
            match self.0.get(ancestor.as_bytes()) {
                Some(entry) if entry.is_directory() => {}
                Some(_) => return false,
                None => {
                    self.0.insert(ancestor.as_bytes().to_vec(), dir());
                }
            }
        }
        let below = self
            .0
            .keys()
            .any(|other| other != at.as_bytes() && Self::within(other, at.as_bytes()));
        if below && !entry.is_directory() {
            return false;
        }
        self.0.insert(at.as_bytes().to_vec(), entry);
        true
    }

    fn remove(&mut self, root: &FilePath) {
        self.0.retain(|at, _| !Self::within(at, root.as_bytes()));
    }

    fn step(&mut self, step: &Step) -> bool {
        match step {
            Step::ReplaceTree { root, entries, .. } => {
                self.remove(root);
                entries.iter().all(|(at, entry)| self.put(at, entry.clone()))
            }
            Step::Put { path, entry, .. } => {
                if !entry.is_directory() {
                    self.remove(path);
                }
                self.put(path, entry.clone())
            }
            Step::Remove { root, .. } => {
                self.remove(root);
                true
            }
            Step::Rename { from, to, .. } => {
                if !self.0.contains_key(from.as_bytes()) || (to != from && to.is_within(from)) {
                    return false;
                }
                let moved: Vec<_> = self
                    .0
                    .iter()
                    .filter(|(at, _)| Self::within(at, from.as_bytes()))
                    .map(|(at, entry)| (at.clone(), entry.clone()))
                    .collect();
                self.remove(from);
                self.remove(to);
                moved.into_iter().all(|(at, entry)| {
                    let at = [to.as_bytes(), &at[from.as_bytes().len()..]].concat();
                    self.put(&FilePath::new(at).unwrap(), entry)
                })
            }
            Step::ExtendTree { .. } => unreachable!("the strategies do not generate this step"),
        }
    }
}

fn any_path() -> impl Strategy<Value = FilePath> {
    prop::collection::vec(prop::sample::select(vec!["a", "a-b", "b", "c"]), 1..4)
        .prop_map(|parts| FilePath::new(parts.join("/")).unwrap())
}

fn any_entry() -> impl Strategy<Value = Entry> {
    prop_oneof![(0..4u8).prop_map(file), Just(dir()), Just(link("a"))]
}

fn any_step() -> impl Strategy<Value = Step> {
    let expected = Expected::Anything;
    prop_oneof![
        (any_path(), any_entry()).prop_map(move |(path, entry)| Step::Put { path, entry, expected }),
        any_path().prop_map(move |root| Step::Remove { root, expected }),
        (any_path(), any_path()).prop_map(move |(from, to)| Step::Rename { from, to, expected }),
        (any_path(), prop::collection::vec((any_path(), any_entry()), 0..4)).prop_map(move |(root, below)| {
            let entries = below
                .into_iter()
                .filter_map(|(at, entry)| Some((root.join(at.as_bytes()).ok()?, entry)));
            Step::ReplaceTree {
                entries: std::iter::once((root.clone(), dir())).chain(entries).collect(),
                root,
                expected,
            }
        }),
    ]
}

proptest! {
    #[test]
    fn escaped_path_round_trips(bytes in prop::collection::vec(any::<u8>(), 1..40)) {
        if let Ok(path) = FilePath::new(&bytes) {
            prop_assert_eq!(FilePath::from_text(&path.to_string()), Ok(path.clone()));
            let json = serde_json::to_string(&path).unwrap();
            prop_assert_eq!(serde_json::from_str::<FilePath>(&json).unwrap(), path);
        }
    }

    #[test]
    fn manifest_matches_reference_model(
        changes in prop::collection::vec(prop::collection::vec(any_step(), 1..4), 0..20),
    ) {
        let mut manifest = Manifest::default();
        let mut model = Model::default();
        let mut history: BTreeMap<FilePath, Vec<Entry>> = BTreeMap::new();
        for (index, steps) in (1u64..).zip(changes) {
            let before = manifest.clone();
            let mut next = model.clone();
            let is_valid = steps.iter().all(|step| next.step(step));
            let outcome = manifest.apply(index, change(steps));
            prop_assert_eq!(outcome.is_ok(), is_valid);
            if is_valid {
                model = next;
            } else {
                prop_assert_eq!(&manifest, &before, "a rejected change has no effect");
            }
            let live: BTreeMap<_, _> = manifest
                .live()
                .iter()
                .map(|(at, live)| (at.as_bytes().to_vec(), live.entry.clone()))
                .collect();
            prop_assert_eq!(&live, &model.0);
            // Every entry that was visible after a change is kept, so no content is lost.
            for (at, live) in manifest.live() {
                let seen = history.entry(at.clone()).or_default();
                if !live.entry.is_directory() && seen.last() != Some(&live.entry) {
                    seen.push(live.entry.clone());
                }
            }
            for (at, seen) in &history {
                let kept: Vec<Entry> = manifest
                    .past(at)
                    .map(|past| past.entry.clone())
                    .chain(manifest.get(at).map(|live| live.entry.clone()))
                    .collect();
                for entry in seen.iter().rev().take(8) {
                    prop_assert!(kept.contains(entry), "{at} has lost {entry:?}");
                }
            }
            // `children` returns the same paths as a full scan.
            let dirs = std::iter::once(None).chain(manifest.live().keys().cloned().map(Some));
            for dir in dirs {
                let expected: Vec<&FilePath> =
                    manifest.live().keys().filter(|at| at.parent() == dir).collect();
                let found: Vec<&FilePath> =
                    manifest.children(dir.as_ref()).into_iter().map(|(at, _)| at).collect();
                prop_assert_eq!(found, expected);
            }
        }
    }
}

/// Returns a step that writes or removes one of a few paths, some of which are below others.
fn any_write() -> impl Strategy<Value = Step> {
    let paths = proptest::sample::select(vec!["r/a", "r/a/b", "r/a/b/c", "r/d", "r/d/e", "r/f", "r-2/g"]);
    (paths, 0..4_u8).prop_map(|(at, content)| {
        if content == 0 {
            remove(at)
        } else {
            put(at, file(content))
        }
    })
}

proptest! {
    #[test]
    fn a_rewind_restores_the_files_of_any_version_and_only_below_its_root(
        steps in proptest::collection::vec(any_write(), 1..MAX_PREVIOUS_VERSIONS),
        chosen: proptest::sample::Index,
    ) {
        let files_below = |manifest: &Manifest, root| {
            let root = path(root);
            let files = manifest.tree(&root).filter(|(_, live)| !live.entry.is_directory());
            BTreeMap::from_iter(files.map(|(at, live)| (at.clone(), live.entry.clone())))
        };
        let mut manifest = Manifest::default();
        let mut versions = Vec::new();
        for (index, step) in (1..).zip(steps) {
            // A write below a file is rejected, and changes nothing.
            let _applied_or_rejected = manifest.apply(index, change(vec![step]));
            versions.push((index, files_below(&manifest, "r")));
        }
        let outside = files_below(&manifest, "r-2");
        let (version, expected) = chosen.get(&versions);
        let rewind = Rewind::of(&manifest, &path("r"), *version).unwrap();
        prop_assert_eq!(&rewind.unavailable, &[]);
        manifest.apply(100, change(rewind.into_steps())).unwrap();
        prop_assert_eq!(&files_below(&manifest, "r"), expected);
        prop_assert_eq!(files_below(&manifest, "r-2"), outside);
    }
}

#[test]
fn a_rewind_leaves_a_file_whose_version_has_expired() {
    let mut manifest = Manifest::default();
    for number in 1..=MAX_PREVIOUS_VERSIONS as u8 + 2 {
        manifest
            .apply(number.into(), change(vec![put("r/busy", file(number))]))
            .unwrap();
    }
    let expected = Rewind {
        unavailable: vec![path("r/busy")],
        ..Rewind::default()
    };
    assert_eq!(Rewind::of(&manifest, &path("r"), 1), Some(expected));
}
