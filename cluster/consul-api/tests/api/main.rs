//! Tests of the API over HTTPS, against real nodes with a real Raft group (docs/reference/consul.md#conventions).

#![allow(clippy::unwrap_used, reason = "a panic is the intended way for a test to fail")]

mod blocking;
mod cluster;
mod kv;
mod registrations;
mod services;
mod sessions;
mod support;
mod tokens;
