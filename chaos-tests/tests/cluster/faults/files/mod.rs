//! File replication.

pub(crate) mod directories;
mod large;
mod limits;
mod replication;
mod space;
mod stale_reads;
