//! The process's threads in lanes: what must answer in time never waits for what takes long.
//!
//! Each lane is a runtime with threads of its own. Those of the services are nicer to others (`nice` 5), as are the processes that
//! they start, so that a machine with too much to do still hears its cluster.

use std::io;

use tokio::runtime::{Builder, Runtime};

use crate::turns;

/// What the threads of [`Lane::Services`] leave to others.
const NICE: i32 = 5;

/// Which threads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// What makes a cluster of the nodes: consensus, failure detection, the database, answers to peers.
    Substrate,
    /// Everything that users ask for.
    Services,
}

impl Lane {
    /// All there are.
    pub const ALL: [Self; 2] = [Self::Substrate, Self::Services];

    /// The name of its threads, in the log and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Substrate => "substrate",
            Self::Services => "services",
        }
    }

    /// Starts its threads.
    ///
    /// # Errors
    /// When the system gives none.
    pub fn runtime(self) -> io::Result<Runtime> {
        Builder::new_multi_thread()
            .enable_all()
            .thread_name(self.name())
            .on_thread_start(move || {
                turns::watch_this_thread(self);
                if self == Self::Services
                    && let Err(error) = rustix::process::setpriority_process(None, NICE)
                {
                    tracing::warn!(%error, "failed to lower the priority of the service threads below the control plane's");
                }
            })
            .build()
    }
}
