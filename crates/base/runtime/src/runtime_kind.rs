//! Separate Tokio runtimes, so that latency-sensitive work never waits for slow work.
//!
//! Each runtime has its own threads. Those that serve users, and the processes that they start, run at a lower priority
//! (`nice` 5), so that an overloaded machine still responds to its cluster.

use std::io;

use tokio::runtime::Builder;

use crate::{GuardedRuntime, poll_monitor};

/// The `nice` value of the threads that serve users.
const USER_WORK_NICE: i32 = 5;

/// Identifies one of the process's Tokio runtimes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RuntimeKind {
    /// The control-plane runtime: consensus, failure detection, the database and responses to peers.
    ControlPlane,
    /// The runtime of port 8500. Its clients cannot delay Raft, and its health checks do not wait for the manager.
    StatusPort,
    /// The runtime for all other user requests.
    Services,
}

impl RuntimeKind {
    pub const ALL: [Self; 3] = [Self::ControlPlane, Self::StatusPort, Self::Services];

    /// Returns the name of the runtime's threads, which appears in logs and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::ControlPlane => "substrate",
            Self::StatusPort => "status",
            Self::Services => "services",
        }
    }

    /// Builds the runtime and starts its threads.
    ///
    /// # Errors
    /// Fails if the operating system cannot create the runtime.
    pub fn build_runtime(self) -> io::Result<GuardedRuntime> {
        Builder::new_multi_thread()
            .enable_all()
            .thread_name(self.name())
            .on_thread_start(move || {
                poll_monitor::monitor_current_thread(self);
                if self != Self::ControlPlane
                    && let Err(error) = rustix::process::setpriority_process(None, USER_WORK_NICE)
                {
                    tracing::warn!(
                        %error,
                        "failed to lower the priority of the service threads below the control plane's"
                    );
                }
            })
            .build()
            .map(GuardedRuntime::from)
    }
}
