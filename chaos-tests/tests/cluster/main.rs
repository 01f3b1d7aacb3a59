//! Tests of whole managers through their public interfaces. The tests outside `api` and `shared` start their own cluster.

#![allow(clippy::unwrap_used, reason = "a test fails where something is not as it should be")]

mod access;
mod agents;
mod api;
mod aws;
mod backup;
mod bad_input;
mod cluster_4x;
mod console;
mod consul;
mod deployments;
mod described;
mod drills;
mod every_command;
mod external;
mod failover;
mod files;
mod files_large;
mod files_limits;
mod groups;
mod installed;
mod killed;
mod life;
mod links;
mod load;
mod operators;
mod pages;
mod patroni;
mod plain_http;
mod proxy;
mod released;
mod removed;
mod rescue;
mod rolling;
mod schedules;
mod shared;
mod slots;
mod snapshots;
mod spread;
mod status;
mod updates;
mod upgrades;
mod wagons;
mod workdirs;
