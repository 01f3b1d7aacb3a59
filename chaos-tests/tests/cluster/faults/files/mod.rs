//! File replication.

mod directories;
mod large;
mod limits;
mod replication;
