//! Integration tests of the PostgreSQL driver, in one binary so that they are linked once.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod external;
mod failover;
mod node;
mod package_updates;
mod recovery;
mod reverted_nodes;
mod stalls;
