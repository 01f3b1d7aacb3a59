//! Whole clusters of real processes, as their users meet them. `cargo test -p conclave-chaos-tests NAME::` runs the tests of one file.

#![allow(clippy::unwrap_used, reason = "a test fails where something is not as it should be")]

mod access;
mod aws;
mod backup;
mod bad_input;
mod clients;
mod cluster_4x;
mod console;
mod consul;
mod deployments;
mod described;
mod drills;
mod external;
mod failover;
mod file_server;
mod files;
mod files_large;
mod files_limits;
mod groups;
mod installed;
mod killed;
mod kinds;
mod life;
mod links;
mod load;
mod operators;
mod patroni;
mod plugins;
mod progress;
mod proxy;
mod released;
mod removed;
mod rescue;
mod resources;
mod rolling;
mod schedules;
mod slots;
mod snapshots;
mod status;
mod steering;
mod updates;
mod upgrades;
mod users;
mod wagons;
mod workflows;
