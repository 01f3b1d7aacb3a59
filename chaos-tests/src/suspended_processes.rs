//! Suspends processes with SIGSTOP, and resumes them when the test is done.

use conclave_runtime::process::{Process, Signal, find};

/// A set of suspended processes. Dropping it resumes them, because a suspended process cannot shut down cleanly.
#[derive(Default)]
pub struct FrozenProcesses {
    processes: Vec<Process>,
}

impl FrozenProcesses {
    /// Suspends a process.
    pub fn freeze(&mut self, process: Process) {
        process.signal(Signal::SIGSTOP);
        self.processes.push(process);
    }

    /// Suspends a PostgreSQL postmaster and all its child processes.
    pub fn freeze_postgres(&mut self, postmaster: Process) {
        // The postmaster is suspended first so that it cannot start more children.
        self.freeze(postmaster);
        let children = find(|process| process.parent() == Some(postmaster.pid));
        children.into_iter().for_each(|process| self.freeze(process));
    }

    /// Resumes all suspended processes.
    pub fn resume(&mut self) {
        for process in self.processes.drain(..) {
            process.signal(Signal::SIGCONT);
        }
    }
}

impl Drop for FrozenProcesses {
    fn drop(&mut self) {
        self.resume();
    }
}
