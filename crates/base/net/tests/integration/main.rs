//! Integration tests of TLS and HTTP serving, in one binary so that they are linked once.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod connect_errors;
mod early_rejection;
mod handshake;
mod manager_client;
