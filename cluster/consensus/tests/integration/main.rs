//! Integration tests of the Raft group, in one binary so that they are linked once.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod cluster;
mod partitions;
mod stopped;
