//! Evaluates policies, which start workflows based on a deployment's metrics (docs/applications/policies.md). This
//! crate does no I/O.
//!
//! [`parse_policies`] builds the policies from a plan. An [`Engine`] receives points and clock ticks, and reports when
//! a policy fires. The database then decides whether a workflow starts.

mod clojure;
mod engine;
mod point;
mod policy;
mod rule;
mod stream;

pub use engine::{Engine, Firing, Instance};
pub use point::Point;
pub use policy::{Policy, PolicyError, Trigger, parse_policies, sources};
