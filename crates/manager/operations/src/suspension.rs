//! Suspends and resumes the processes of operations.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_runtime::process::{self, Process};
use nix::sys::signal::Signal;
use parking_lot::{Mutex, MutexGuard};

use crate::sandbox::{signal_group, with_signal_rights};

/// The longest wait for signalled processes to stop. One that runs under another account may never do so.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The processes of one operation: the process group of its first process, and that process's other descendants.
#[derive(Debug, Default)]
pub struct OperationProcesses(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    leader: Option<Process>,
    /// If a tenant's process reported the leader's PID, this is that tenant's user and group.
    ids: Option<(u32, u32)>,
    suspensions: usize,
    /// The processes that have received `SIGSTOP`, parents first.
    stopped: Vec<Process>,
}

/// Keeps the processes of some operations suspended. They resume when their last suspension is dropped.
#[derive(Debug)]
pub struct Suspension(Vec<Arc<OperationProcesses>>);

impl OperationProcesses {
    /// Records the operation's first process.
    pub(crate) fn started(&self, leader: i32, ids: Option<(u32, u32)>) {
        let mut state = self.lock();
        state.leader = Process::running(leader);
        state.ids = ids;
        if state.suspensions > 0 {
            state.stop(&children_by_parent());
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl State {
    /// Stops the processes that have not been stopped yet, and returns them.
    fn stop(&mut self, children: &HashMap<i32, Vec<Process>>) -> Vec<Process> {
        let Some(leader) = self.leader.filter(Process::is_running) else {
            return Vec::new();
        };
        let mut tree = process_tree(leader, children);
        tree.retain(|process| !self.stopped.contains(process));
        if !tree.is_empty() {
            self.signal_group(leader, Signal::SIGSTOP);
            self.signal_each(&tree, Signal::SIGSTOP);
            self.stopped.extend(&tree);
        }
        tree
    }

    /// Resumes children before their parents, so that a shell with job control never sees a stopped child.
    fn resume(&mut self) {
        let mut stopped = std::mem::take(&mut self.stopped);
        stopped.reverse();
        if let Some(leader) = stopped.last() {
            self.signal_each(&stopped, Signal::SIGCONT);
            self.signal_group(*leader, Signal::SIGCONT);
        }
    }

    fn signal_group(&self, leader: Process, signal: Signal) {
        if let Err(error) = signal_group(self.ids, leader.pid, signal) {
            tracing::debug!(leader.pid, %signal, %error, "failed to signal an operation; it has probably exited");
        }
    }

    fn signal_each(&self, processes: &[Process], signal: Signal) {
        let signalled = with_signal_rights(self.ids, || {
            processes.iter().for_each(|process| process.signal(signal));
            Ok(())
        });
        if let Err(error) = signalled {
            tracing::warn!(%signal, %error, "failed to signal the processes of an operation");
        }
    }
}

impl Suspension {
    /// Suspends operations, and blocks until their processes have stopped.
    pub fn start(operations: Vec<Arc<OperationProcesses>>) -> Self {
        operations
            .iter()
            .for_each(|operation| operation.lock().suspensions += 1);
        let deadline = Instant::now() + STOP_TIMEOUT;
        // A process may fork between the listing and its signal, so the listing is repeated.
        while !operations.is_empty() {
            let children = children_by_parent();
            let mut signalled =
                Vec::from_iter(operations.iter().flat_map(|operation| operation.lock().stop(&children)));
            if signalled.is_empty() || Instant::now() >= deadline {
                break;
            }
            while !signalled.is_empty() && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(1));
                signalled.retain(|process| !has_stopped(*process));
            }
        }
        Self(operations)
    }
}

impl Drop for Suspension {
    fn drop(&mut self) {
        for operation in &self.0 {
            let mut state = operation.lock();
            state.suspensions -= 1;
            if state.suspensions == 0 {
                state.resume();
            }
        }
    }
}

pub(crate) fn children_by_parent() -> HashMap<i32, Vec<Process>> {
    let mut children: HashMap<i32, Vec<Process>> = HashMap::new();
    for process in process::find(|_| true) {
        if let Some(parent) = process.parent() {
            children.entry(parent).or_default().push(process);
        }
    }
    children
}

/// Returns a process and its descendants, parents first.
pub(crate) fn process_tree(root: Process, children: &HashMap<i32, Vec<Process>>) -> Vec<Process> {
    let mut tree = vec![root];
    let mut next = 0;
    while let Some(parent) = tree.get(next) {
        let found = children.get(&parent.pid).into_iter().flatten();
        tree.extend(found.filter(|child| child.pid != root.pid));
        next += 1;
    }
    tree
}

/// Returns whether no thread of a process can still be inside a system call.
fn has_stopped(process: Process) -> bool {
    thread_states(process.pid)
        .iter()
        .all(|state| matches!(state, 'T' | 't' | 'Z' | 'X'))
}

/// Returns the state of each thread of a process, as the letter that `ps` shows.
pub fn thread_states(pid: i32) -> Vec<char> {
    let state = |thread: std::fs::DirEntry| {
        let stat = std::fs::read_to_string(thread.path().join("stat")).ok()?;
        stat.rsplit_once(") ")?.1.chars().next()
    };
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"));
    threads.into_iter().flatten().flatten().filter_map(state).collect()
}
