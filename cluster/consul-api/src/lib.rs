//! The server on port 8500: Consul's HTTP API and the cluster status API.
//!
//! Any node can respond for the entire cluster. The Consul API ([`consul`]) is a thin layer over the Consul state in
//! the replicated state machine. The handlers translate requests, and five modules do the work that involves timers or
//! waiting:
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`read_barrier`] | Batches linearizable reads, which see every acknowledged write |
//! | [`watch`] | Wakes only the blocking queries that a change affects |
//! | [`expiry`] | Expires TTLs and lock-delays on the leader, using its monotonic clock |
//! | [`prober`] | Runs the HTTP and TCP checks of this node's services |
//! | [`leader_timeout`] | Limits how long a request waits for a leader |
//!
//! The status API ([`cluster`]) requests a [`NodeReport`] from every node and combines the reports with the replicated
//! state. A node that does not respond is shown as unreachable and is never omitted. A node that is cut off from the
//! majority reports that about itself.
//!
//! This crate depends only on the cluster's control plane, not on blueprints, deployments or SQL.

mod cluster;
mod consul;
mod expiry;
mod leader_timeout;
mod metrics;
mod prober;
mod read_barrier;
mod start;
mod watch;

pub use cluster::{
    Cause, CauseCode, ClusterEvent, ClusterEventFeed, ClusterStatus, ComponentHealth, DrillReport, Health,
    LatencySample, LeaderStatus, NodeReport, NodeStatus, Objective, Phase, Severity, StepReport, Webhook, WebhookError,
    WebhookStatus, collect,
};
pub use consul::{ACL_SETTING, token};
pub use start::{ConsulApi, ConsulApiOptions};
