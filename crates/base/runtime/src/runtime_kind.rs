//! Separate Tokio runtimes, so that latency-sensitive work never waits for slow work.
//!
//! Each runtime has its own threads. The service threads, and the processes that they start, run at a lower priority
//! (`nice` 5), so that an overloaded machine still responds to its cluster.

use std::io;

use tokio::runtime::{Builder, Runtime};

use crate::poll_monitor;

/// The `nice` value of the [`RuntimeKind::Services`] threads.
const SERVICES_NICE: i32 = 5;

/// Identifies one of the process's Tokio runtimes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RuntimeKind {
    /// The control-plane runtime: consensus, failure detection, the database and responses to peers.
    ControlPlane,
    /// The runtime for all user requests.
    Services,
}

impl RuntimeKind {
    pub const ALL: [Self; 2] = [Self::ControlPlane, Self::Services];

    /// Returns the name of the runtime's threads, which appears in logs and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::ControlPlane => "substrate",
            Self::Services => "services",
        }
    }

    /// Builds the runtime and starts its threads.
    ///
    /// # Errors
    /// Fails if the operating system cannot create the runtime.
    pub fn build_runtime(self) -> io::Result<Runtime> {
        Builder::new_multi_thread()
            .enable_all()
            .thread_name(self.name())
            .on_thread_start(move || {
                poll_monitor::monitor_current_thread(self);
                if self == Self::Services
                    && let Err(error) = rustix::process::setpriority_process(None, SERVICES_NICE)
                {
                    tracing::warn!(
                        %error,
                        "failed to lower the priority of the service threads below the control plane's"
                    );
                }
            })
            .build()
    }
}
