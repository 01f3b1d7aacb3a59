//! Membership, maintenance and the recovery of nodes.

pub(crate) mod addresses;
mod booted_machine;
mod drill_command;
mod drill_evidence;
mod drill_objectives;
mod drill_workflows;
pub(crate) mod irreversible;
mod lifecycle;
mod load;
mod metric_history;
mod operators;
pub(crate) mod removed_node;
mod repeated_commands;
mod replacement;
mod restart_workflows;
mod rolling_restart;
pub(crate) mod self_healing;
mod server_starts;
mod signals;
mod unattended_setup;
