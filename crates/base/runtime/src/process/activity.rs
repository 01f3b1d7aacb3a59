//! Measures the activity of a process and its descendants.

use std::time::Duration;

use super::Process;
use super::proc::{self, Stat};

/// The activity of a process tree at one instant.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Activity {
    /// The CPU time used so far, including that of children that have exited.
    pub(super) cpu_time: Duration,
    /// Whether a thread is running or waiting for a CPU.
    pub(super) is_runnable: bool,
    /// The number of context switches of the threads that wait for a disk, or 0 if there are none. It stays the same
    /// while the disk hangs.
    pub(super) disk_waits: u64,
}

impl Activity {
    /// Reads the activity from `/proc`. A process that has exited has none.
    pub(super) fn read(root: Process) -> Self {
        let mut activity = Self::default();
        if !root.is_running() {
            return activity;
        }
        for (pid, stat) in process_tree(root.pid) {
            activity.cpu_time += stat.cpu_time;
            for thread in proc::threads(pid) {
                activity.is_runnable |= thread.state == 'R';
                if thread.state == 'D' {
                    activity.disk_waits += thread.context_switches;
                }
            }
        }
        activity
    }
}

fn process_tree(root: i32) -> Vec<(i32, Stat)> {
    let mut others: Vec<_> = proc::pids().filter_map(|pid| Some((pid, Stat::read(pid)?))).collect();
    let mut tree: Vec<_> = others.extract_if(.., |(pid, _)| *pid == root).collect();
    let mut next = 0;
    while let Some(&(parent, _)) = tree.get(next) {
        tree.extend(others.extract_if(.., |(_, stat)| stat.parent == parent));
        next += 1;
    }
    tree
}
