//! Membership, maintenance and the recovery of nodes.

mod addresses;
mod drill_command;
mod drill_workflows;
mod lifecycle;
mod load;
mod operators;
pub(crate) mod removed_node;
mod restart_workflows;
mod rolling_restart;
pub(crate) mod self_healing;
mod server_starts;
mod signals;
