//! The API over HTTPS, on real nodes with a real Raft group (docs/reference/consul.md).

#![allow(clippy::unwrap_used, reason = "a test fails where something is not as it should be")]

mod blocking;
mod cluster;
mod kv;
mod services;
mod sessions;
mod support;
