//! Keeps one IP address on a ready node (docs/operations/virtual-ip.md#a-virtual-ip).
//!
//! The Raft leader assigns the address to a node, usually to itself. That node adds the address to its interface with
//! a short lifetime, and renews it only after a linearizable read has confirmed the assignment. `decide` makes these
//! decisions without I/O, `kernel` changes the interface, and `serving` serves the ports on the address.
//!
//! The other nodes request the address as its users do. The leader combines their results, and moves the address away
//! from a node on which it does not work.
//!
//! After a failure, two kernels can have the address until its lifetime ends. That is safe, because any node may
//! serve any request, and only the new holder announces the address.

mod assigner_job;
mod decide;
mod error;
mod handle;
mod holder_job;
mod kernel;
mod probe;
mod probe_job;
mod serving;

pub use error::VirtualIpError;
pub use handle::{VirtualIp, VirtualIpOptions};
pub use holder_job::TASK;
pub use kernel::{WithheldCapabilities, check_unused};
pub use probe::{ProbeError, UserTrust};
pub use serving::{Endpoint, Protocol, share_port};
