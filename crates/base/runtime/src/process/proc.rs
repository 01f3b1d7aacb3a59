//! Reads process information from `/proc`.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

/// The length of a clock tick in `/proc`, which Linux fixes at `USER_HZ`.
const TICK_MILLISECONDS: u64 = 10;

/// The fields of `/proc/<pid>/stat` that we need.
pub(super) struct Stat {
    state: char,
    pub(super) parent: i32,
    threads: u32,
    /// Start time, in clock ticks since boot.
    pub(super) started: u64,
    /// User and system time of the process and of the children that it has reaped.
    pub(super) cpu_time: Duration,
}

impl Stat {
    /// Parses the `stat` file. The program name in parentheses may contain any character, so fields are counted from
    /// the last closing parenthesis.
    pub(super) fn read(pid: i32) -> Option<Self> {
        let stat = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
        let cpu_ticks: Option<u64> = fields.get(11..15)?.iter().map(|field| field.parse::<u64>().ok()).sum();
        Some(Self {
            cpu_time: Duration::from_millis(cpu_ticks? * TICK_MILLISECONDS),
            state: fields.first()?.chars().next()?,
            parent: fields.get(1)?.parse().ok()?,
            threads: fields.get(17)?.parse().ok()?,
            started: fields.get(19)?.parse().ok()?,
        })
    }

    /// Returns whether any thread is alive. A process appears as a zombie once its main thread exits, but its other
    /// threads keep its ports and files open.
    pub(super) fn is_running(&self) -> bool {
        self.state != 'Z' || self.threads > 1
    }
}

/// The fields of `/proc/<pid>/task/<tid>/status` that we need.
pub(super) struct Thread {
    pub(super) state: char,
    pub(super) context_switches: u64,
}

/// Returns the threads of a process. Threads that exit in the meantime are omitted.
pub(super) fn threads(pid: i32) -> impl Iterator<Item = Thread> {
    let entries = std::fs::read_dir(format!("/proc/{pid}/task"));
    entries.into_iter().flatten().flatten().filter_map(|entry| {
        let status = std::fs::read(entry.path().join("status")).ok()?;
        let status = String::from_utf8_lossy(&status);
        let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        Some(Thread {
            state: field("State:")?.chars().next()?,
            context_switches: field("voluntary_ctxt_switches:")?.parse().ok()?,
        })
    })
}

/// Returns the PIDs of all processes.
pub(super) fn pids() -> impl Iterator<Item = i32> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Returns the command line, which is empty if the process has exited.
pub(super) fn command_line(pid: i32) -> Vec<u8> {
    std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default()
}

pub(super) fn name(pid: i32) -> Option<String> {
    let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    Some(name.trim_end().to_owned())
}

pub(super) fn working_dir(pid: i32) -> Option<PathBuf> {
    let link = PathBuf::from(format!("/proc/{pid}/cwd"));
    let path = link.read_link().ok()?;
    // In another mount namespace, the same path can name a different directory.
    let identity = |path: &PathBuf| path.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()));
    (identity(&link)? == identity(&path)?).then_some(path)
}
