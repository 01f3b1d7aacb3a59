//! Working copies that mirror one subtree, as the nodes of a cluster have them.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use conclave_filesync::{
    ChangingFiles, Fence, FilePath, OnConflict, Quota, SyncError, WorkingCopy, WorkingCopyOptions, Writer,
};
use futures::future::BoxFuture;

use crate::support::{Cluster, Node, assert_same, random_bytes, tree};

const ROOT: &str = "workdirs/files";
const FENCE: &str = "workdirs/fence";
const NO_QUOTA: Quota = Quota {
    bytes: u64::MAX,
    entries: usize::MAX,
};

struct Constant(bool);

impl Writer for Constant {
    fn is_current(&self) -> BoxFuture<'_, Result<bool, String>> {
        Box::pin(async { Ok(self.0) })
    }
}

fn fence(node: &Node, writer: impl Writer + 'static) -> Fence {
    Fence {
        files: node.files().clone(),
        path: FilePath::new(FENCE).unwrap(),
        writer: Arc::new(writer),
    }
}

struct Copy<'a> {
    node: &'a Node,
    options: WorkingCopyOptions,
    copy: WorkingCopy,
}

impl<'a> Copy<'a> {
    fn new(node: &'a Node, name: &str) -> Self {
        let options = WorkingCopyOptions {
            directory: node.dir.join(name),
            state_dir: node.dir.join(format!("{name}-state")),
            root: FilePath::new(ROOT).unwrap(),
            fence: Some(FilePath::new(FENCE).unwrap()),
            owner: None,
            is_excluded: |name| name == b"local.log",
            node: name.to_owned(),
        };
        fs::create_dir(&options.directory).unwrap();
        let copy = WorkingCopy::new(node.files(), options.clone());
        Self { node, options, copy }
    }

    /// Forgets everything that is not on disk, as a restart does.
    fn reopen(&mut self) {
        self.copy = WorkingCopy::new(self.node.files(), self.options.clone());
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

    fn try_push(&mut self, fence: &Fence, quota: Quota) -> Result<(), SyncError> {
        let _runtime = self.node.runtime().enter();
        self.copy.push(fence, quota, ChangingFiles::Include)
    }

    fn push(&mut self) {
        self.try_push(&fence(self.node, Constant(true)), NO_QUOTA).unwrap();
    }

    fn pull_with(&mut self, on_conflict: OnConflict) {
        self.node.block_on(self.node.files().catch_up()).unwrap();
        let _runtime = self.node.runtime().enter();
        self.copy.pull(on_conflict).unwrap();
    }

    fn pull(&mut self) {
        self.pull_with(OnConflict::RenameLocal);
    }
}

#[test]
fn modes_links_times_and_deletions_reach_another_node() {
    let cluster = Cluster::with_nodes(3);
    let (mut a, mut b) = (Copy::new(&cluster.nodes[0], "a"), Copy::new(&cluster.nodes[2], "b"));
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
    assert_same(&a.tree(), &b.tree());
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
    assert_same(&a.tree(), &b.tree());
    assert!(!a.path("bin").exists());
    assert_eq!(a.copy.take_warnings(), Vec::<String>::new());

    let version = cluster.nodes[0].version();
    a.write("local.log", "stays on this node");
    a.push();
    assert_eq!(cluster.nodes[0].version(), version, "an unchanged copy commits nothing");
}

#[test]
fn concurrent_changes_merge_and_a_conflict_keeps_both_versions() {
    let cluster = Cluster::with_nodes(1);
    let (mut a, mut b) = (Copy::new(&cluster.nodes[0], "a"), Copy::new(&cluster.nodes[0], "b"));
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
    b.pull_with(OnConflict::KeepLocal);
    b.push();
    a.pull();
    assert_eq!(a.read("state"), "still being written");
}

/// A writer that is replaced just after it has confirmed its ownership, as if its node paused at that moment.
struct ReplacedAfterCheck {
    successor: Fence,
    is_replaced: AtomicBool,
}

impl Writer for ReplacedAfterCheck {
    fn is_current(&self) -> BoxFuture<'_, Result<bool, String>> {
        Box::pin(async {
            let was_replaced = self.is_replaced.swap(true, Ordering::SeqCst);
            if !was_replaced {
                self.successor.advance().await.unwrap();
            }
            Ok(!was_replaced)
        })
    }
}

#[test]
fn a_replaced_writer_commits_nothing_and_its_changes_can_be_undone() {
    let cluster = Cluster::with_nodes(1);
    let node = &cluster.nodes[0];
    let mut copy = Copy::new(node, "a");
    copy.write("state", "committed");
    copy.write("kept", "");
    copy.push();
    let committed = copy.tree();
    copy.write("state", "stale");
    copy.write("new/file", "stale");
    fs::remove_file(copy.path("kept")).unwrap();
    let paused = ReplacedAfterCheck {
        successor: fence(node, Constant(true)),
        is_replaced: AtomicBool::new(false),
    };
    for fence in [fence(node, Constant(false)), fence(node, paused)] {
        assert!(matches!(copy.try_push(&fence, NO_QUOTA), Err(SyncError::Fenced)));
    }
    let rejected = copy.copy.reject_local_changes().unwrap().unwrap();
    copy.pull();
    assert_same(&copy.tree(), &committed);
    assert_eq!(fs::read_to_string(rejected.join("new/file")).unwrap(), "stale");
}

#[test]
fn a_copy_cannot_grow_beyond_its_quota_but_can_shrink() {
    let cluster = Cluster::with_nodes(1);
    let mut copy = Copy::new(&cluster.nodes[0], "a");
    let (fence, quota) = (fence(copy.node, Constant(true)), Quota { bytes: 10, entries: 2 });
    copy.write("a", "eleven byte");
    assert!(matches!(copy.try_push(&fence, quota), Err(SyncError::TooLarge(10))));
    copy.write("b", "eleven byte");
    copy.write("c", "");
    assert!(matches!(
        copy.try_push(&fence, quota),
        Err(SyncError::TooManyEntries(2))
    ));
    assert_eq!(copy.node.files().entry(ROOT), None);
    copy.push();
    fs::remove_file(copy.path("a")).unwrap();
    copy.try_push(&fence, quota).unwrap();
    assert_eq!(copy.node.files().list(ROOT).unwrap().len(), 2);
}

#[test]
fn a_lost_directory_is_restored_instead_of_deleted() {
    let cluster = Cluster::with_nodes(1);
    let mut copy = Copy::new(&cluster.nodes[0], "a");
    copy.write("state", "precious");
    copy.push();
    fs::remove_dir_all(&copy.options.directory).unwrap();
    fs::create_dir(&copy.options.directory).unwrap();
    copy.push();
    copy.pull();
    assert_eq!(copy.read("state"), "precious");
}

#[test]
fn a_store_that_lost_its_history_does_not_delete_local_files() {
    let (before, after) = (Cluster::with_nodes(1), Cluster::with_nodes(1));
    let mut copy = Copy::new(&before.nodes[0], "a");
    copy.write("state", "precious");
    copy.push();
    copy.node = &after.nodes[0];
    copy.reopen();
    copy.pull();
    copy.push();
    let stored = copy.node.block_on(copy.node.files().read(format!("{ROOT}/state")));
    assert_eq!(stored.unwrap(), "precious");
}

#[test]
fn links_are_never_followed_and_unsupported_entries_are_reported() {
    let cluster = Cluster::with_nodes(1);
    let (mut a, mut b) = (Copy::new(&cluster.nodes[0], "a"), Copy::new(&cluster.nodes[0], "b"));
    let outside = cluster.dir.path().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("private"), "secret").unwrap();
    fs::set_permissions(outside.join("private"), Permissions::from_mode(0o600)).unwrap();
    let before = tree(&outside);
    a.write("directory/private", "overwritten");
    a.write("file", "overwritten");
    a.push();
    symlink(&outside, b.path("directory")).unwrap();
    symlink(outside.join("private"), b.path("file")).unwrap();
    b.pull_with(OnConflict::KeepLocal);
    b.pull();
    assert_same(&tree(&outside), &before);
    assert_eq!(b.read("directory/private"), "overwritten");

    a.options.owner = Some((outside.metadata().unwrap().uid() + 1, 0));
    a.reopen();
    fs::hard_link(outside.join("private"), a.path("hard-link")).unwrap();
    fs::write(a.options.directory.join(std::ffi::OsStr::from_bytes(b"\xff")), "").unwrap();
    nix::unistd::mkfifo(&a.path("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    a.push();
    let expected = [
        "\"\u{fffd}\" was not replicated: its name is not valid UTF-8",
        "\"hard-link\" was not replicated: it is a private file of another account",
    ];
    assert_eq!(a.copy.take_warnings(), expected);
    assert_eq!(a.node.files().list(ROOT).unwrap().len(), 2);
}

#[test]
fn a_large_copy_that_is_watched_misses_no_change() {
    let cluster = Cluster::with_nodes(1);
    let (mut a, mut b) = (Copy::new(&cluster.nodes[0], "a"), Copy::new(&cluster.nodes[0], "b"));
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
        assert_same(&a.tree(), &b.tree());
    }
}

#[test]
fn random_concurrent_changes_converge() {
    let cluster = Cluster::with_nodes(1);
    let mut copies = [Copy::new(&cluster.nodes[0], "a"), Copy::new(&cluster.nodes[0], "b")];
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
            3 => copy.pull_with(OnConflict::KeepLocal),
            4 => copy.reopen(),
            _ => {}
        }
        if step % 30 == 29 {
            copies.iter_mut().for_each(Copy::push);
            copies.iter_mut().for_each(Copy::pull);
            assert_same(&copies[0].tree(), &copies[1].tree());
        }
    }
}
