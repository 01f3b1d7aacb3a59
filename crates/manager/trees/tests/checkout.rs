//! Checkouts of one tree, as the nodes of a cluster have them.
#![allow(clippy::unwrap_used, reason = "the helpers of tests may panic")]

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::fs::{self, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use conclave_attempts::{CommitVerdict, check_commit};
use conclave_filesync::{ContentHash, Entry, FilePath, FileSyncError, Modified, chunk_hash};
use conclave_trees::{
    Change, Checkout, Commit, CommitReport, Conflicts, Head, ObjectReader, ObjectStore, ObjectWriter, Pauser, Proposal,
    Purpose, Quota, QuotaExceeded, Repository, Result, Tree, WorkingCopy, WorkingCopyOptions, mark_reachable,
};
use parking_lot::Mutex;
use rand::{RngCore, SeedableRng};

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    Fenced,
    LostRequest,
    LostResponse,
}

/// A repository that collects its garbage after every commit, so that a reference to an unmarked object fails.
#[derive(Default)]
struct Memory {
    head: Cell<Head>,
    objects: RefCell<HashMap<ContentHash, Bytes>>,
    written_bytes: Cell<usize>,
    next_fault: Cell<Option<Fault>>,
}

impl ObjectReader for Memory {
    fn read(&self, hashes: &[ContentHash]) -> Result<Vec<Bytes>> {
        let objects = self.objects.borrow();
        let found: Option<Vec<Bytes>> = hashes.iter().map(|hash| objects.get(hash).cloned()).collect();
        found.ok_or(FileSyncError::ContentMissing("an object".into()))
    }
}

impl ObjectStore for Memory {
    fn reserve(&self, hashes: &[ContentHash]) -> Result<Vec<ContentHash>> {
        Ok(hashes
            .iter()
            .copied()
            .filter(|hash| !self.objects.borrow().contains_key(hash))
            .collect())
    }

    fn write(&self, objects: Vec<Bytes>) -> Result<()> {
        for object in objects {
            self.written_bytes.update(|bytes| bytes + object.len());
            self.objects.borrow_mut().insert(chunk_hash(&object), object);
        }
        Ok(())
    }
}

impl Repository for Memory {
    fn head(&self) -> Result<Head> {
        Ok(self.head.get())
    }

    fn settle(&self) -> Result<Head> {
        self.head()
    }

    fn commit(&self, proposal: Proposal) -> Result<CommitVerdict> {
        let fault = self.next_fault.take();
        let mut head = self.head.get();
        let verdict = check_commit(fault != Some(Fault::Fenced), proposal.base, head.position);
        if verdict == CommitVerdict::Accepted && fault != Some(Fault::LostRequest) {
            head.tree = proposal.tree;
            head.last_commit = proposal.id;
            head.position.revision += 1;
            self.head.set(head);
            let reachable = mark_reachable(self, vec![head.tree])?;
            self.objects.borrow_mut().retain(|hash, _| reachable.contains(hash));
        }
        match fault {
            None | Some(Fault::Fenced) => Ok(verdict),
            Some(_) => Err(FileSyncError::Unavailable("the connection was lost".into())),
        }
    }
}

/// Pauses a writer that holds this lock during each write.
#[derive(Default)]
struct WriterLock(Mutex<()>);

impl Pauser for WriterLock {
    fn while_paused(&self, work: &mut dyn FnMut() -> Result<()>) -> Result<()> {
        let _paused = self.0.lock();
        work()
    }
}

fn random_bytes(length: usize, seed: u64) -> Vec<u8> {
    let mut bytes = vec![0; length];
    rand::rngs::StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

/// Describes every entry below a directory.
fn tree(root: &Path) -> BTreeMap<Vec<u8>, String> {
    let mut found = BTreeMap::new();
    let mut pending = vec![root.to_owned()];
    while let Some(directory) = pending.pop() {
        for path in directory.read_dir().unwrap().map(|entry| entry.unwrap().path()) {
            let metadata = path.symlink_metadata().unwrap();
            let content = metadata.is_file().then(|| chunk_hash(&fs::read(&path).unwrap()));
            let description = format!("{:o} {content:?} {:?}", metadata.mode(), path.read_link().ok());
            found.insert(
                path.strip_prefix(root).unwrap().as_os_str().as_bytes().to_vec(),
                description,
            );
            pending.extend(metadata.is_dir().then_some(path));
        }
    }
    found
}

fn checkout(options: &WorkingCopyOptions) -> Checkout {
    let copies = vec![(FilePath::new("files").unwrap(), WorkingCopy::new(options.clone()))];
    Checkout::new(copies, options.state_dir.clone(), options.node.clone())
}

struct Copy<'a> {
    store: &'a Memory,
    options: WorkingCopyOptions,
    copy: Checkout,
    root: tempfile::TempDir,
}

impl<'a> Copy<'a> {
    fn new(store: &'a Memory, name: &str) -> Self {
        let root = tempfile::tempdir().unwrap();
        let options = WorkingCopyOptions {
            directory: root.path().join("copy"),
            state_dir: root.path().join("state"),
            public_path: FilePath::new("workdirs/files").unwrap(),
            owner: None,
            is_excluded: |name| name == b"local.log" || name == b".tmp",
            node: name.to_owned(),
        };
        fs::create_dir(&options.directory).unwrap();
        Self {
            store,
            copy: checkout(&options),
            options,
            root,
        }
    }

    /// Returns a new copy of the stored tree.
    fn stored(store: &'a Memory) -> Self {
        let mut copy = Self::new(store, "reader");
        copy.pull();
        copy
    }

    /// Forgets everything that is not on disk, as a restart does.
    fn reopen(&mut self) {
        self.copy = checkout(&self.options);
    }

    fn path(&self, name: &str) -> PathBuf {
        self.options.directory.join(name)
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), content).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn tree(&self) -> BTreeMap<Vec<u8>, String> {
        tree(&self.options.directory)
    }

    fn names(&self) -> Vec<String> {
        let names = self.tree().into_keys();
        names.map(|name| String::from_utf8_lossy(&name).into_owned()).collect()
    }

    fn try_push(&mut self, quota: Quota) -> Result<CommitReport> {
        self.copy.commit(
            self.store,
            &Commit {
                purpose: Purpose::Final,
                quota,
                pauser: &WriterLock::default(),
            },
        )
    }

    fn push(&mut self) {
        assert_eq!(self.try_push(Quota::UNLIMITED).unwrap(), CommitReport::default());
    }

    fn pull_while_running(&mut self) {
        self.copy.pull(self.store).unwrap();
    }

    fn pull(&mut self) {
        self.copy.prepare(self.store, None).unwrap();
    }

    /// Reads a file that the last warning reports as moved away.
    fn read_rejected(&mut self, name: &str) -> String {
        let warning = self.copy.take_warnings().pop().unwrap();
        let directory = warning.split(' ').find(|word| word.starts_with('/')).unwrap();
        fs::read_to_string(Path::new(directory).join(name)).unwrap()
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the test deletes its own files")]
fn modes_links_times_and_deletions_reach_another_node() {
    let store = Memory::default();
    let mut a = Copy::new(&store, "a");
    let mut b = Copy::new(&store, "b");
    a.write("bin/provider", random_bytes(3 << 20, 1));
    a.write("key", "private");
    a.write("becomes-directory", "");
    a.write("becomes-file/inner", "x");
    fs::create_dir(a.path("empty")).unwrap();
    for (name, mode) in [("bin/provider", 0o755), ("key", 0o400), ("empty", 0o700)] {
        fs::set_permissions(a.path(name), Permissions::from_mode(mode)).unwrap();
    }
    for (target, name) in [
        ("/usr/bin/python3", "bin/python"),
        ("../key", "bin/key"),
        ("bin", "sbin"),
    ] {
        symlink(target, a.path(name)).unwrap();
    }
    a.push();
    b.pull();
    assert_eq!(a.tree(), b.tree());
    let modified = |copy: &Copy| copy.path("key").metadata().unwrap().modified().unwrap();
    assert_eq!(modified(&a), modified(&b));

    fs::remove_dir_all(b.path("bin")).unwrap();
    fs::remove_dir_all(b.path("becomes-file")).unwrap();
    fs::remove_file(b.path("becomes-directory")).unwrap();
    b.write("becomes-file", "file");
    b.write("becomes-directory/inner", "y");
    b.reopen();
    b.push();
    a.reopen();
    a.pull();
    assert_eq!(a.tree(), b.tree());
    assert!(!a.path("bin").exists());
    assert_eq!(a.copy.take_warnings(), Vec::<String>::new());

    let version = store.head.get().position;
    a.write("local.log", "stays on this node");
    a.push();
    assert_eq!(store.head.get().position, version, "an unchanged copy commits nothing");
}

#[test]
fn concurrent_changes_merge_and_a_conflict_keeps_both_versions() {
    let store = Memory::default();
    let mut a = Copy::new(&store, "a");
    let mut b = Copy::new(&store, "b");
    for (copy, name) in [(&a, "a"), (&b, "b")] {
        copy.write(&format!("only-{name}"), name);
        copy.write("equal", "equal");
        copy.write("state", name);
    }
    a.push();
    b.pull();
    let warnings = b.copy.take_warnings();
    let renamed = warnings[0].rsplit(' ').next().unwrap();
    assert!(
        warnings.len() == 1 && renamed.starts_with("state.conflict-b-"),
        "{warnings:?}"
    );
    b.push();
    a.pull();
    assert_eq!(a.names(), ["equal", "only-a", "only-b", "state", renamed]);
    assert_eq!((a.read("state"), a.read(renamed)), ("a".into(), "b".into()));

    a.write("state", "committed first");
    b.write("state", "still being written");
    a.push();
    b.pull_while_running();
    b.push();
    a.pull();
    assert_eq!(a.read("state"), "still being written");
    let conflict = b.copy.take_warnings().pop().unwrap();
    assert_eq!(a.read(conflict.rsplit(' ').next().unwrap()), "committed first");
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the test deletes its own files")]
fn deleting_a_directory_keeps_and_reports_what_another_writer_put_there() {
    let store = Memory::default();
    let mut a = Copy::new(&store, "a");
    a.write("shared/old", "");
    a.push();
    let mut b = Copy::stored(&store);
    b.write("shared/new", "");
    b.push();
    fs::remove_dir_all(a.path("shared")).unwrap();
    a.push();
    assert_eq!(a.copy.take_warnings().len(), 1);
    a.pull();
    assert_eq!(a.names(), ["shared", "shared/new"]);
}

#[test]
fn a_replaced_writer_commits_nothing_and_its_changes_are_moved_away() {
    let store = Memory::default();
    let mut copy = Copy::new(&store, "a");
    copy.write("state", "committed");
    copy.write("kept", "");
    copy.push();
    let committed = copy.tree();
    copy.write("state", "stale");
    copy.write("new/file", "stale");
    fs::remove_file(copy.path("kept")).unwrap();
    store.next_fault.set(Some(Fault::Fenced));
    assert!(copy.try_push(Quota::UNLIMITED).unwrap().is_fenced);
    copy.copy.prepare(&store, Some(0)).unwrap();
    assert_eq!(copy.read("state"), "stale", "no other node has used the directory");
    store.head.update(|head| Head { generation: 2, ..head });
    copy.copy.prepare(&store, Some(0)).unwrap();
    assert_eq!(copy.tree(), committed);
    assert_eq!(copy.read_rejected("new/file"), "stale");
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the test deletes its own files")]
fn files_that_a_limited_commit_omits_are_named_and_kept() {
    let store = Memory::default();
    let mut copy = Copy::new(&store, "a");
    copy.write("state", "small");
    copy.write("dump", "larger than the limit");
    copy.copy.set_change_limit(Some(10));
    assert!(copy.try_push(Quota::UNLIMITED).unwrap().exceeded.is_some());
    copy.copy.set_change_limit(None);
    let warnings = copy.copy.take_warnings();
    assert!(warnings.len() == 1 && warnings[0].ends_with(": dump"), "{warnings:?}");
    assert!(!copy.copy.evict(|| Ok(true)).unwrap());

    let mut other = Copy::stored(&store);
    other.write("dump", "from another node");
    other.push();
    copy.copy.prepare(&store, Some(0)).unwrap();
    assert_eq!(copy.read("dump"), "from another node");
    assert_eq!(copy.read_rejected("dump"), "larger than the limit");
}

#[test]
fn another_process_completes_a_commit_with_an_unknown_outcome() {
    for fault in [Fault::LostRequest, Fault::LostResponse] {
        let store = Memory::default();
        let mut copy = Copy::new(&store, "a");
        for name in ["lock", "state", "unchanged"] {
            copy.write(name, "first");
        }
        store.next_fault.set(Some(fault));
        copy.try_push(Quota::UNLIMITED).unwrap_err();
        fs::remove_file(copy.path("lock")).unwrap();
        copy.write("state", "second");
        copy.reopen();
        copy.push();
        assert_eq!(Copy::stored(&store).tree(), copy.tree());
    }
}

#[test]
fn a_checkpoint_is_a_state_that_existed_at_one_instant() {
    let store = Memory::default();
    let mut copy = Copy::new(&store, "a");
    let names = Vec::from_iter((0..10).map(|number| format!("file{number}")));
    names.iter().for_each(|name| copy.write(name, "0"));
    let directory = copy.options.directory.clone();
    let lock = WriterLock::default();
    let is_done = AtomicBool::new(false);
    let checkpoint = Commit {
        purpose: Purpose::Checkpoint,
        quota: Quota::UNLIMITED,
        pauser: &lock,
    };
    let mut states = Vec::new();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for (step, name) in names
                .iter()
                .cycle()
                .enumerate()
                .take_while(|_| !is_done.load(Ordering::Relaxed))
            {
                std::thread::sleep(std::time::Duration::from_micros(200));
                let _running = lock.0.lock();
                fs::write(directory.join("local.log"), (step / names.len()).to_string()).unwrap();
                fs::rename(directory.join("local.log"), directory.join(name)).unwrap();
            }
        });
        for _ in 0..10 {
            states.push(copy.copy.commit(&store, &checkpoint).map(|_| Copy::stored(&store)));
        }
        is_done.store(true, Ordering::Relaxed);
    });
    for state in states.into_iter().map(Result::unwrap) {
        let rounds = Vec::from_iter(names.iter().rev().map(|name| state.read(name).parse::<u32>().unwrap()));
        assert!(rounds.is_sorted() && rounds[9] - rounds[0] <= 1, "{rounds:?}");
    }
}

#[test]
fn a_directory_over_its_quota_keeps_its_state_files_and_can_shrink() {
    let store = Memory::default();
    let mut copy = Copy::new(&store, "a");
    let quota = Quota { bytes: 10, entries: 2 };
    copy.write("large", "eleven byte");
    copy.write("state", "small");
    assert_eq!(copy.try_push(quota).unwrap().exceeded, Some(QuotaExceeded::Bytes(10)));
    assert_eq!(Copy::stored(&store).names(), ["state"]);
    copy.write("a/b/c", "");
    copy.write("state", "changed");
    assert_eq!(copy.try_push(quota).unwrap().exceeded, Some(QuotaExceeded::Entries(2)));
    assert_eq!(Copy::stored(&store).read("state"), "changed");
    copy.push();
    fs::remove_file(copy.path("a/b/c")).unwrap();
    assert_eq!(copy.try_push(quota).unwrap().exceeded, None);
    assert_eq!(Copy::stored(&store).tree(), copy.tree());
}

#[test]
fn a_renamed_file_is_not_lost_in_a_directory_over_its_quota() {
    for (bytes, entries) in [(20, 100), (100, 4)] {
        let store = Memory::default();
        let mut copy = Copy::new(&store, "a");
        copy.write("plugin/state.new", "large state");
        copy.push();
        fs::rename(copy.path("plugin/state.new"), copy.path("plugin/state")).unwrap();
        (0..10).for_each(|number| copy.write(&format!("cache{number}"), "cache"));
        assert!(copy.try_push(Quota { bytes, entries }).unwrap().exceeded.is_some());
        assert_eq!(Copy::stored(&store).read("plugin/state"), "large state");
    }
}

#[test]
fn only_replaced_contents_count_as_rewritten() {
    let store = Memory::default();
    let mut copy = Copy::new(&store, "a");
    for (seed, expected_mebibytes) in [(1, 0), (2, 2), (2, 0)] {
        copy.write("data", random_bytes(2 << 20, seed));
        copy.push();
        assert_eq!(copy.copy.rewritten_bytes() >> 20, expected_mebibytes);
    }
}

#[test]
fn equal_contents_are_stored_once() {
    let store = Memory::default();
    let mut copy = Copy::new(&store, "a");
    for name in ["first", "second"] {
        copy.write(name, random_bytes(2 << 20, 1));
        copy.push();
    }
    assert!(store.written_bytes.get() < (2 << 20) + 4096);
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the test deletes its own files")]
fn only_a_copy_without_local_data_is_evicted() {
    let store = Memory::default();
    let mut copy = Copy::new(&store, "a");
    copy.write("state", "precious");
    assert!(!copy.copy.evict(|| panic!("the only copy was deleted")).unwrap());
    copy.push();
    let state = copy.path("state");
    assert!(copy.copy.evict(|| Ok(fs::remove_file(state).is_ok())).unwrap());
    copy.pull();
    assert_eq!(copy.read("state"), "precious");
}

#[test]
fn the_stored_format_is_stable() {
    let store = Memory::default();
    let mut writer = ObjectWriter::new(&store);
    let content = writer.add(&"text", &mut b"text".as_slice()).unwrap();
    let file = Entry::File(content.into_file(
        0o600,
        Modified {
            seconds: 1,
            nanoseconds: 2,
        },
    ));
    let link = Entry::Symlink {
        target: conclave_cluster_state::files::LinkTarget::new("a/file"),
    };
    let change = |(path, entry)| Change {
        path: FilePath::new(path).unwrap(),
        before: None,
        after: Some(conclave_trees::Item::from(entry)),
    };
    let changes = [("a/file", file), ("link", link)].map(change);
    let (root, _) = Tree::default()
        .apply(&changes, Conflicts::Overwrite, &mut writer)
        .unwrap();
    let expected = serde_json::json!({
        "hash": "60e1a40b6283c584a098c2a0d96e3a53d9057f8d985bc6eca8cf400e93daceeb",
        "layout": "Whole",
        "size": 85,
    });
    assert_eq!(serde_json::json!(root), expected);
}

#[test]
fn attributes_follow_the_value_that_version_0_4_reads() {
    #[derive(Debug, PartialEq, serde::Deserialize)]
    enum ReleasedNode {
        Directory(u32, Tree),
    }
    #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    enum ReleasedStamp {
        Directory { mode: u32 },
    }
    type ReleasedPaths = BTreeMap<FilePath, (Entry, Option<ReleasedStamp>)>;
    type ReleasedBaseline = (serde_json::Value, ReleasedPaths, i64, Option<uuid::Uuid>);

    let store = Memory::default();
    let mut copy = Copy::new(&store, "a");
    fs::create_dir(copy.path("locked")).unwrap();
    fs::set_permissions(copy.path("locked"), Permissions::from_mode(0o2555)).unwrap();
    copy.push();
    for listing in store.objects.borrow().values() {
        let children: BTreeMap<FilePath, ReleasedNode> = rmp_serde::from_slice(&listing[4..]).unwrap();
        assert!(matches!(
            children.values().next(),
            Some(ReleasedNode::Directory(0o755, _))
        ));
    }

    let file = copy.options.state_dir.join("baseline");
    let baseline: ReleasedBaseline = rmp_serde::from_slice(&fs::read(&file).unwrap()).unwrap();
    fs::write(file, rmp_serde::to_vec(&baseline).unwrap()).unwrap();
    copy.reopen();
    assert!(
        !copy.copy.has_changes(None).unwrap(),
        "a copy of version 0.4 can be evicted"
    );
}

#[test]
fn holes_count_in_no_quota_and_stay_holes() {
    let store = Memory::default();
    let mut copy = Copy::new(&store, "a");
    copy.write("image", "header");
    let image = fs::File::options().write(true).open(copy.path("image")).unwrap();
    image.set_len(200 << 20).unwrap();
    let quota = Quota {
        bytes: 1 << 20,
        entries: 10,
    };
    for text in ["first", "second"] {
        copy.write("state", text);
        assert_eq!(copy.try_push(quota).unwrap().exceeded, None);
    }
    let restored = Copy::stored(&store).path("image").metadata().unwrap();
    assert!(restored.len() == 200 << 20 && restored.blocks() < 2048, "{restored:?}");
}

#[test]
fn hard_links_are_added_changed_and_removed_without_conflicts() {
    let store = Memory::default();
    let mut a = Copy::new(&store, "a");
    let mut b = Copy::new(&store, "b");
    a.write("one/file", "old");
    let changes: [fn(&Copy); 5] = [
        |copy| fs::hard_link(copy.path("one/file"), copy.path("second")).unwrap(),
        |copy| fs::hard_link(copy.path("second"), copy.path("third")).unwrap(),
        |copy| copy.write("third", "new"),
        |copy| fs::rename(copy.path("one"), copy.path("moved")).unwrap(),
        |copy| fs::remove_file(copy.path("third")).unwrap(),
    ];
    for change in changes {
        change(&a);
        a.push();
        b.pull();
        let links = |copy: &Copy| copy.path("second").metadata().unwrap().nlink();
        assert_eq!((b.tree(), links(&b)), (a.tree(), links(&a)));
        std::mem::swap(&mut a, &mut b);
    }
}

#[test]
fn a_moved_copy_revives_no_file_and_moves_unexplained_ones_aside() {
    let store = Memory::default();
    let mut moved = Copy::new(&store, "a");
    for name in ["old.tf", "state", "not-copied"] {
        moved.write(name, "1");
    }
    moved.push();
    let mut other = Copy::stored(&store);
    fs::remove_file(other.path("old.tf")).unwrap();
    other.write("state", "2");
    other.push();

    fs::rename(&moved.options.directory, moved.root.path().join("old disk")).unwrap();
    for name in ["old.tf", "state", "unexplained"] {
        moved.write(name, "1");
    }
    moved.reopen();
    moved.pull();
    assert_eq!(moved.read_rejected("unexplained"), "1");
    moved.push();
    assert_eq!(moved.tree(), other.tree());
    assert_eq!(Copy::stored(&store).tree(), other.tree());
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the test deletes its own files")]
fn a_lost_directory_is_restored_instead_of_deleted() {
    let store = Memory::default();
    let mut copy = Copy::new(&store, "a");
    copy.write("state", "precious");
    copy.push();
    fs::remove_dir_all(&copy.options.directory).unwrap();
    fs::create_dir(&copy.options.directory).unwrap();
    copy.push();
    copy.pull();
    assert_eq!(copy.read("state"), "precious");
}

#[test]
fn a_new_subtree_with_long_paths_and_hard_links_arrives_unchanged() {
    let store = Memory::default();
    let mut a = Copy::new(&store, "a");
    let deep = format!("old/new/{}file", format!("{}/", "d".repeat(200)).repeat(7));
    a.write(&deep, "deep");
    a.write("old/new.txt", "sorted between a directory and its entries");
    a.write("old/new/plain", "plain");
    fs::hard_link(a.path(&deep), a.path("old/new/link")).unwrap();
    a.push();
    let mut b = Copy::new(&store, "b");
    fs::create_dir(b.path("old")).unwrap();
    b.pull();
    assert_eq!(a.tree(), b.tree());
    assert!(!b.copy.has_changes(None).unwrap());
    b.write("old/new/link", "changed");
    assert_eq!(b.read(&deep), "changed");
}

#[test]
fn a_store_that_lost_its_history_does_not_delete_local_files() {
    let store = Memory::default();
    let mut copy = Copy::new(&store, "a");
    copy.write("state", "precious");
    copy.push();
    store.head.take();
    copy.reopen();
    copy.pull();
    assert_eq!(copy.names(), [""; 0]);
    assert_eq!(copy.read_rejected("state"), "precious");
}

#[test]
fn links_are_never_followed_and_unsupported_entries_are_reported() {
    let store = Memory::default();
    let mut a = Copy::new(&store, "a");
    let mut b = Copy::new(&store, "b");
    let outside = a.root.path().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("private"), "secret").unwrap();
    fs::set_permissions(outside.join("private"), Permissions::from_mode(0o600)).unwrap();
    let before = tree(&outside);
    a.write("directory/private", "overwritten");
    a.write("file", "overwritten");
    a.push();
    symlink(&outside, b.path("directory")).unwrap();
    symlink(outside.join("private"), b.path("file")).unwrap();
    b.pull_while_running();
    b.pull();
    assert_eq!(tree(&outside), before);
    assert_eq!(b.read("directory/private"), "overwritten");

    a.options.owner = Some((outside.metadata().unwrap().uid() + 1, 0));
    a.reopen();
    fs::hard_link(outside.join("private"), a.path("hard-link")).unwrap();
    fs::write(a.options.directory.join(std::ffi::OsStr::from_bytes(b"\xff")), "").unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, a.path("pipe"), rustix::fs::Mode::RWXU).unwrap();
    a.push();
    let expected = ["\"hard-link\" was not replicated: it is a private file of another account"];
    assert_eq!(a.copy.take_warnings(), expected);
    assert_eq!(
        Copy::stored(&store).names(),
        ["directory", "directory/private", "file", "\u{fffd}"]
    );
}

#[test]
fn a_watched_copy_sees_a_write_through_an_excluded_hard_link() {
    let store = Memory::default();
    let mut copy = Copy::new(&store, "a");
    for number in 0..300 {
        copy.write(&number.to_string(), "old");
    }
    copy.push();
    for text in ["in a new directory", "in an existing directory"] {
        copy.push();
        fs::create_dir_all(copy.path(".tmp/build")).unwrap();
        fs::hard_link(copy.path("7"), copy.path(".tmp/build/link")).unwrap();
        copy.write(".tmp/build/link", text);
        fs::remove_file(copy.path(".tmp/build/link")).unwrap();
        copy.push();
        assert_eq!(Copy::stored(&store).read("7"), text);
    }
}

#[test]
fn a_large_copy_that_is_watched_misses_no_change() {
    let store = Memory::default();
    let mut a = Copy::new(&store, "a");
    let mut b = Copy::new(&store, "b");
    for number in 0..300 {
        a.write(&format!("lib/{}/{number}.py", number % 7), "old");
    }
    a.push();
    let changes: [fn(&Copy); 6] = [
        |copy| copy.write("lib/3/3.py", "new"),
        |copy| copy.write("lib/new/local.log", "first"),
        |copy| copy.write("lib/new/local.log", "again"),
        |copy| fs::set_permissions(copy.path("lib/4/4.py"), Permissions::from_mode(0o700)).unwrap(),
        |copy| fs::rename(copy.path("lib/5"), copy.path("moved")).unwrap(),
        |copy| fs::remove_file(copy.path("moved/5.py")).unwrap(),
    ];
    for change in changes {
        a.push();
        change(&a);
        a.push();
        b.pull();
        assert_eq!(a.tree(), b.tree());
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the test deletes its own files")]
fn random_concurrent_changes_converge() {
    let store = Memory::default();
    let mut copies = [Copy::new(&store, "a"), Copy::new(&store, "b")];
    for (step, choices) in random_bytes(4 * 300, 7).chunks(4).enumerate() {
        let copy = &mut copies[usize::from(choices[0] % 2)];
        let path = copy.path(["x", "y", "x/x", "x/y", "y/x", "x/x/x"][usize::from(choices[1] % 6)]);
        // A change that does not fit the directory's present state fails, and is simply left out.
        let _may_fail = match choices[2] % 10 {
            0 | 1 => fs::write(&path, step.to_string()),
            2 | 3 => fs::create_dir_all(&path),
            4 => symlink("/nowhere/at/all", &path),
            5 => fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)),
            _ => Ok(()),
        };
        match choices[3] % 8 {
            0 | 1 => copy.push(),
            2 => copy.pull(),
            3 => copy.pull_while_running(),
            4 => copy.reopen(),
            _ => {}
        }
        if step % 30 == 29 {
            copies.iter_mut().for_each(Copy::push);
            copies.iter_mut().for_each(Copy::pull);
            assert_eq!(copies[0].tree(), copies[1].tree());
        }
    }
}
