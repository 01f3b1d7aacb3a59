//! Suspends and resumes the processes of an operation.

use std::convert::Infallible;

use conclave_runtime::process::{self, Process};
use nix::sys::signal::Signal;

use crate::OperationServices;
use crate::sandbox::{signal_group, with_signal_rights};

/// Sends `SIGSTOP` and `SIGCONT` to the process group of `leader` and to its other descendants whenever
/// [`OperationServices::suspension`] changes.
///
/// If a tenant's process reported the leader's PID, `ids` must be that tenant's user and group.
pub(crate) async fn apply_suspensions(
    services: &dyn OperationServices,
    leader: i32,
    ids: Option<(u32, u32)>,
) -> Infallible {
    if let Some(mut suspended) = services.suspension() {
        for (expected, signal) in [(true, Signal::SIGSTOP), (false, Signal::SIGCONT)].into_iter().cycle() {
            if suspended.wait_for(|suspended| *suspended == expected).await.is_err() {
                break;
            }
            if let Err(error) = signal_tree(leader, ids, signal) {
                tracing::debug!(leader, %signal, %error, "failed to signal an operation; it has probably exited");
            }
        }
    }
    std::future::pending().await
}

fn signal_tree(leader: i32, ids: Option<(u32, u32)>, signal: Signal) -> std::io::Result<()> {
    signal_group(ids, leader, signal)?;
    let all: Vec<(Process, Option<i32>)> = process::find(|_| true)
        .into_iter()
        .map(|entry| (entry, entry.parent()))
        .collect();
    with_signal_rights(ids, || {
        let mut parents = vec![leader];
        while let Some(parent) = parents.pop() {
            for (child, _) in all
                .iter()
                .filter(|(child, child_parent)| *child_parent == Some(parent) && child.pid != leader)
            {
                child.signal(signal);
                parents.push(child.pid);
            }
        }
        Ok(())
    })
}
