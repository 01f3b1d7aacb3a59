//! The one way in which a test skips checks that this machine cannot run.
//!
//! The probes use no product code. Otherwise a fault in the product could make its own test skip.

use std::fmt;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Something that a test needs and that `deploy/test` cannot always provide.
#[derive(Debug, Clone, Copy)]
pub enum Capability<'a> {
    /// Running processes as other accounts.
    Root,
    /// Creating network and mount namespaces, and mounting file systems.
    Namespaces,
    UserNamespaces,
    /// Creating cgroups that limit memory and CPU time.
    Cgroups,
    /// An inotify queue of at most this many events, so that a test can fill it.
    InotifyQueueUpTo(usize),
    FreeSpace {
        dir: &'a Path,
        bytes: u64,
    },
    /// An installed file or directory.
    File(&'a Path),
    /// An environment variable that is not empty.
    Variable(&'a str),
}

/// Returns whether the machine has the capability. If not, `deploy/test` lists the calling test at the end of its run.
///
/// # Panics
/// If the skip cannot be recorded.
#[must_use]
pub fn require(capability: Capability<'_>) -> bool {
    if capability.is_available() {
        return true;
    }
    let thread = std::thread::current();
    let test = std::env::var("NEXTEST_TEST_NAME").unwrap_or_else(|_| thread.name().unwrap_or("a test").to_owned());
    let line = format!("{test}: needs {capability}\n");
    let recorded = match std::env::var_os("CONCLAVE_TEST_RUN_DIR") {
        Some(dir) => append(&Path::new(&dir).join("skipped"), &line),
        // Unlike `eprintln!`, this is not hidden by `cargo test`.
        None => write!(std::io::stderr(), "NOT TESTED: {line}"),
    };
    recorded.expect("failed to record a skipped test");
    false
}

fn append(file: &Path, line: &str) -> std::io::Result<()> {
    let mut file = std::fs::File::options().create(true).append(true).open(file)?;
    file.write_all(line.as_bytes())
}

impl Capability<'_> {
    fn is_available(self) -> bool {
        let is_root = nix::unistd::Uid::effective().is_root();
        match self {
            Self::Root => is_root,
            Self::Namespaces => is_root && can_unshare(&["--net", "--mount"]),
            Self::UserNamespaces => can_unshare(&["--user", "--map-root-user"]),
            Self::Cgroups => is_root && can_create_cgroup("memory") && can_create_cgroup("cpu"),
            Self::InotifyQueueUpTo(limit) => {
                let size = read("/proc/sys/fs/inotify/max_queued_events");
                size.trim().parse().is_ok_and(|size: usize| size <= limit)
            }
            Self::FreeSpace { dir, bytes } => {
                let disk = nix::sys::statvfs::statvfs(dir).expect("failed to read the free space");
                disk.blocks_available() * disk.fragment_size() >= bytes
            }
            Self::File(path) => path.exists(),
            Self::Variable(name) => std::env::var_os(name).is_some_and(|value| !value.is_empty()),
        }
    }
}

fn read(file: &str) -> String {
    std::fs::read_to_string(file).unwrap_or_else(|error| panic!("failed to read {file}: {error}"))
}

fn can_unshare(options: &[&str]) -> bool {
    let output = Command::new("unshare").args(options).arg("true").output();
    output.expect("failed to run unshare").status.success()
}

/// Creates a cgroup next to this process's own or below it, and checks that the kernel gives it a limit to set.
fn can_create_cgroup(controller: &str) -> bool {
    let limits = match controller {
        "memory" => ["memory.max", "memory.limit_in_bytes"],
        _ => ["cpu.max", "cpu.cfs_quota_us"],
    };
    let own_groups = read("/proc/self/cgroup");
    let mut parents = own_groups.lines().filter_map(|line| cgroup_parent(line, controller));
    parents.any(|parent| {
        let Ok(probe) = tempfile::tempdir_in(parent).map(tempfile::TempDir::keep) else {
            return false;
        };
        let has_limit = limits.iter().any(|file| probe.join(file).exists());
        std::fs::remove_dir(&probe).expect("failed to remove the probe's cgroup");
        has_limit
    })
}

/// Returns the directory for new cgroups, according to one line of `/proc/self/cgroup`.
fn cgroup_parent(line: &str, controller: &str) -> Option<PathBuf> {
    let root = Path::new("/sys/fs/cgroup");
    let (controllers, own) = line.split_once(':')?.1.split_once(":/")?;
    if controllers.is_empty() {
        // In version 2, a group that has processes cannot limit its children, and systemd owns those outside of a unit.
        let has_systemd = Path::new("/run/systemd/system").exists();
        let above = Path::new(own).parent().unwrap_or(Path::new(""));
        return (!has_systemd).then(|| root.join(above));
    }
    let has_controller = controllers.split(',').any(|name| name == controller);
    has_controller.then(|| root.join(controller).join(own))
}

impl fmt::Display for Capability<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root => write!(out, "root"),
            Self::Namespaces => write!(out, "root with network and mount namespaces"),
            Self::UserNamespaces => write!(out, "user namespaces"),
            Self::Cgroups => write!(out, "root with writable memory and CPU cgroups"),
            Self::InotifyQueueUpTo(limit) => write!(out, "fs.inotify.max_queued_events of at most {limit}"),
            Self::FreeSpace { dir, bytes } => write!(out, "{} MiB of free space in {}", bytes >> 20, dir.display()),
            Self::File(path) => write!(out, "{}", path.display()),
            Self::Variable(name) => write!(out, "the environment variable {name}"),
        }
    }
}
