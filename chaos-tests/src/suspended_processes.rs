//! Suspends processes with SIGSTOP, and resumes them when the test is done.

use std::time::Duration;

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

/// Slows something down, and runs `work` once that has lasted for ten seconds. `hang` stops it until the result is
/// dropped. It alternately stands for `stop_time` and runs for a quarter of that.
pub async fn while_slow<H>(stop_time: Duration, hang: impl Fn() -> H, work: impl Future<Output = ()>) {
    let slowing = async {
        loop {
            let hung = hang();
            tokio::time::sleep(stop_time).await;
            drop(hung);
            tokio::time::sleep(stop_time / 4).await;
        }
    };
    let working = async {
        tokio::time::sleep(Duration::from_secs(10)).await;
        work.await;
    };
    tokio::select! {
        () = slowing => {}
        () = working => {}
    }
}
