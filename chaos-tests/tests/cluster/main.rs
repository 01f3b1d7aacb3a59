//! End-to-end tests of managers through their public interfaces. The tests in `api` and `console` use the servers that
//! the whole run shares. All others run in namespaces of their own.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod api;
mod console;
mod faults;
mod install;
mod integrations;
