//! Backups, snapshots and recovery.

mod complete;
mod database;
mod disaster_recovery;
mod snapshots;
