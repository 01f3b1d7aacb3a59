//! How the process runs: who owns a task, how it is told to stop, what time it is, and what other processes it looks after.
//!
//! Every task in Conclave is spawned through [`Tasks`], so that it has an owner, a name and a shutdown signal. The
//! wall clock is read in [`clock`] and nowhere else (`clippy.toml` refuses the alternatives), and nothing's correctness
//! may rest on it.
//!
//! This crate knows nothing about clusters, databases or blueprints.

pub mod account;
mod backoff;
pub mod clock;
mod compute;
mod disk;
mod lane;
pub mod process;
mod shutdown;
mod tasks;
mod turns;

pub use backoff::Backoff;
pub use compute::{aside, compute};
pub use disk::{Pace, Paced, RESERVE_BYTES, WorkFolder, free_bytes};
pub use lane::Lane;
pub use shutdown::{Shutdown, ShutdownTrigger};
pub use tasks::{StopReport, TaskFailed, TaskHandle, Tasks};
pub use turns::{LongTurns, Watched, watched};
