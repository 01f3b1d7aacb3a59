//! Integration tests of file replication, in one binary so that they are linked once.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod full_disk;
mod maintenance;
mod many_files;
mod nodes;
mod operator;
mod receive;
mod support;
mod watch_limit;
