//! Runtime support: task ownership, shutdown signals, the clock and supervision of child processes.
//!
//! Every task in Conclave is spawned through [`Tasks`], so that it has an owner, a name and a shutdown signal. Only
//! [`clock`] reads the wall clock (`clippy.toml` forbids the alternatives), and correctness must never depend on it.
//!
//! This crate is independent of clusters, databases and blueprints.

pub mod account;
mod backoff;
mod blocked_threads;
pub mod clock;
mod compute;
mod detached;
mod disk;
pub mod durable;
mod failure_timeout;
pub mod isolation;
pub mod job;
mod keyed_semaphore;
mod live;
mod memory_pool;
mod poll_monitor;
pub mod process;
pub mod progress;
mod retry;
mod runtime_kind;
mod shutdown;
mod tasks;
mod useradd;
mod wait_timer;

pub use backoff::Backoff;
pub use blocked_threads::{GuardedRuntime, block_on, shut_down_for_exit};
pub use compute::{allow_blocking, compute, run_blocking, spawn_blocking_future};
pub use detached::{DetachedCall, DetachedThreads};
pub use disk::{Inodes, PacedWriter, RESERVE_BYTES, SyncPacer, TempWorkDir, free_bytes, remove_tree};
pub use failure_timeout::{FailureTimeout, set_timeout_scale, timeout_scale};
pub use keyed_semaphore::KeyedSemaphore;
pub use live::Live;
pub use memory_pool::{MemoryPool, MemoryShortage, Payer, Reservation};
pub use poll_monitor::{SlowPolls, Watched, watched};
pub use retry::Retry;
pub use runtime_kind::RuntimeKind;
pub use shutdown::{Shutdown, ShutdownTrigger};
pub use tasks::{StopReport, TaskFailed, TaskHandle, Tasks};
pub use wait_timer::WaitTimer;
