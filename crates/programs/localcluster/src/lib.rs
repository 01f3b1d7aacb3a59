//! Runs a cluster on one machine. Each manager node has its own loopback address, and all use the same ports.
//!
//! This crate implements `conclave local`. The cluster tests and benchmarks also use it to start, kill and restart
//! nodes. Every node is a process of the real `conclave` executable.
//!
//! All state is stored in one directory, so deleting that directory leaves nothing behind. Processes are identified by
//! PID *and* start time, so a process that has reused a PID is never signalled.

mod cluster;
mod demo;
mod example;
mod layout;
mod ports;
mod rest;
mod stall;
mod wait;

pub use conclave_runtime::process::{Process, Signal};

pub use cluster::{Admin, ClusterSpec, LocalCluster, NodeInfo, Progress, UpError};
pub use demo::run_demo;
pub use example::write_example;
pub use layout::{FIRST_ADDRESS, Layout, NodeLayout, default_dir};
pub use ports::{PortHolder, find_port_holder};
pub use rest::{RestClient, RestError};
