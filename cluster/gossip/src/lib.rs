//! Failure detection on port 8301: which nodes can reach each other, since when a link has been down, and why.
//!
//! Every node sends a UDP heartbeat to every other node a few times a second, encrypted with a key derived from the
//! cluster's keys. A peer that has been silent for too long is probed over TCP with mutual TLS, which distinguishes
//! between lost datagrams, an exited process and an unreachable machine. Each heartbeat lists the peers from which its
//! sender receives heartbeats, so both ends detect a broken link. The detector also measures packet loss, counts each
//! peer's recent failures, and checks that full-size packets arrive.
//!
//! The results are advisory and are meant for operators, dashboards and hints. Correctness never depends on them: only
//! consensus elects leaders and promotes primaries.
//!
//! [`detector`] is the pure decision logic, and [`Gossip`] performs the I/O around it. Neither knows how the results
//! are used. docs/development/decisions/0013 explains why no gossip library is used.

pub mod detector;
mod error;
mod packet_loss;
mod packet_size;
mod service;
mod wire;

pub use error::GossipError;
pub use packet_size::carries_full_size_packets;
pub use service::{Gossip, GossipOptions};
