//! Packages, upgrades, the data of earlier releases, and the administration of a node.

mod access;
mod administration;
mod connections;
mod local_cluster;
mod machines;
mod older_releases;
mod packaging;
mod previous_release;
mod proxy;
mod released;
mod retention;
mod rollback;
mod second_site;
mod tracing;
mod upgrades;
