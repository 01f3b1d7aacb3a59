//! The decision logic of file replication. It uses no disk, network, clock or randomness.

pub(crate) mod debounce;
pub(crate) mod fetch;
pub(crate) mod mass_delete_guard;
pub(crate) mod origin;
pub(crate) mod plan;
#[cfg(test)]
mod simulation;
