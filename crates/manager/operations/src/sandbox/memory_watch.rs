//! Explains a failure by the kernel's out-of-memory killer. The process itself leaves only an exit code.

use std::path::PathBuf;

/// Counts the processes of a tenant that are killed for lack of memory, from its creation on.
pub(crate) struct MemoryWatch {
    group: PathBuf,
    limit: u64,
    kills_before: u64,
}

impl MemoryWatch {
    pub(super) fn new(group: PathBuf, limit: u64) -> Self {
        let mut watch = Self {
            group,
            limit,
            kills_before: 0,
        };
        watch.kills_before = watch.kills();
        watch
    }

    /// Returns a counter of the group. A group that has not been created yet has counted nothing.
    fn counter(&self, file: &str, name: &str) -> Option<u64> {
        let text = std::fs::read_to_string(self.group.join(file)).ok()?;
        let mut counters = text.lines().filter_map(|line| line.split_once(' '));
        let (_, count) = counters.find(|(key, _)| *key == name)?;
        count.parse().ok()
    }

    fn kills(&self) -> u64 {
        let version_2 = self.counter("memory.events", "oom_kill");
        let kills = version_2.or_else(|| self.counter("memory.oom_control", "oom_kill"));
        kills.unwrap_or(0)
    }

    /// Returns the explanation for an operation's error, if a process has been killed.
    pub(crate) fn explanation(&self) -> Option<String> {
        if self.kills() <= self.kills_before {
            return None;
        }
        let mut text = format!(
            "The tenant ran out of memory on this node, and the kernel killed one of its processes. Its limit is {} MB \
             (operations.tenant_memory)",
            self.limit >> 20
        );
        let tmpfs_megabytes = self.counter("memory.stat", "shmem").unwrap_or(0) >> 20;
        if tmpfs_megabytes > 0 {
            text += &format!(", of which its files in a tmpfs use {tmpfs_megabytes} MB");
        }
        Some(text)
    }
}
