//! Reads process information from `/proc`.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// The fields of `/proc/<pid>/stat` that we need.
pub(super) struct Stat {
    state: char,
    pub(super) parent: i32,
    threads: u32,
    /// Start time, in clock ticks since boot.
    pub(super) started: u64,
}

impl Stat {
    /// Parses the `stat` file. The program name in parentheses may contain any character, so fields are counted from
    /// the last closing parenthesis.
    pub(super) fn read(pid: i32) -> Option<Self> {
        let stat = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
        Some(Self {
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
