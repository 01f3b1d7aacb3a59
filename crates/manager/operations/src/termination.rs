//! Ends the processes that a cancelled operation has started, and recognizes those that a shutdown has ended.

use std::time::Duration;

use conclave_runtime::Shutdown;
use conclave_runtime::process::Process;
use nix::errno::Errno;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use crate::sandbox::with_signal_rights;
use crate::suspension::{children_by_parent, process_tree};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The signals that all processes get at the end of a machine's shutdown.
pub(crate) const SHUTDOWN_SIGNALS: [Signal; 2] = [Signal::SIGTERM, Signal::SIGHUP];
/// How much later than an operation's process the worker may handle such a signal.
const SIGNAL_DELAY: Duration = Duration::from_secs(3);

/// Returns whether the signal that has ended an operation's process also stops this worker. The operation has then
/// neither failed nor succeeded, and starts again without using a retry.
pub(crate) async fn is_machine_shutting_down(shutdown: &Shutdown) -> bool {
    tokio::time::timeout(SIGNAL_DELAY, shutdown.requested()).await.is_ok()
}

/// Waits until a process group is empty. A shell dies at once from `SIGTERM`, while its child may be saving its state.
pub(crate) async fn wait_for_group(group: i32) {
    while killpg(Pid::from_raw(group), None) != Err(Errno::ESRCH) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The descendants of a process, including those in other sessions. They must be listed before that process exits.
pub(crate) struct Descendants(Vec<Process>);

impl Descendants {
    pub(crate) fn of(pid: i32) -> Self {
        let tree = Process::running(pid).map(|leader| process_tree(leader, &children_by_parent()));
        Self(tree.unwrap_or_default())
    }

    /// Kills those that still run, and their own descendants, with the permissions of the account `ids`.
    pub(crate) fn kill(mut self, ids: Option<(u32, u32)>) -> std::io::Result<()> {
        self.0.retain(Process::is_running);
        if self.0.is_empty() {
            return Ok(());
        }
        let children = children_by_parent();
        with_signal_rights(ids, || {
            let trees = self.0.iter().flat_map(|root| process_tree(*root, &children));
            trees.for_each(|process| process.signal(Signal::SIGKILL));
            Ok(())
        })
    }
}
