//! Packages, upgrades, the data of earlier releases, and the administration of a node.

mod access;
mod administration;
mod local_cluster;
mod packaging;
mod proxy;
mod released;
mod tracing;
mod upgrades;
