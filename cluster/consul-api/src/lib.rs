//! Consul's HTTP API, which port 8500 serves beside the cluster status API.
//!
//! Any node can respond for the entire cluster. The Consul API ([`consul`]) is a thin layer over the Consul state in
//! the replicated state machine. The handlers translate requests, and these modules do the work that involves timers or
//! waiting:
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`read_barrier`] | Batches linearizable reads, which see every acknowledged write |
//! | [`watch`] | Wakes only the blocking queries that a change affects |
//! | [`expiry`] | Expires TTLs and lock-delays on the leader, using its monotonic clock |
//! | [`prober`] | Runs the HTTP and TCP checks of this node's services |
//! | [`leader_timeout`] | Limits how long a request waits for a leader |
//! | [`client_queue`] | Limits the work that clients can cause at one time |
//! | [`restart`] | Keeps this node's services in discovery while it restarts |
//!
//! This crate depends only on the cluster's control plane, not on blueprints, deployments or SQL.

mod autopilot;
mod client_queue;
mod consul;
mod expiry;
mod leader_timeout;
mod metrics;
mod prober;
mod read_barrier;
mod restart;
mod start;
mod watch;

pub use autopilot::Autopilot;
pub use consul::{MemberChange, new_named_token, token};
pub use restart::announce_restart;
pub use start::{ConsulApi, ConsulApiOptions, RemovalCheck, StartError};
