//! A whole cluster on one machine: several manager nodes, each on its own loopback address with the same ports.
//!
//! `conclave local` is made of it; the cluster tests and the benchmarks start, kill and restart nodes through it. Everything goes through the real `conclave` program and its public interfaces:
//! this crate knows no internals of the manager.
//!
//! All state lies below one folder, so that wiping it leaves nothing behind. Processes are identified by process id
//! *and* start time: a number that the system has given to somebody else is never signalled.

mod cluster;
mod cut;
mod demo;
mod drill;
mod example;
mod layout;
mod ports;
mod rest;
mod stall;
mod wait;

pub use conclave_runtime::process::{Process, Signal};

pub use cluster::{Admin, LocalCluster, NodeFacts, Progress, Spec, UpError};
pub use demo::run_demo;
pub use drill::{DrillError, Finding, Step};
pub use example::write_example;
pub use layout::{FIRST_ADDRESS, Layout, NodeLayout, default_dir};
pub use ports::{PortHolder, holder_of};
pub use rest::{RestClient, RestError};
