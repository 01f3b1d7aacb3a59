//! Policies: what a deployment's metrics mean, and which workflows they start (docs/policies.md). Pure.
//!
//! [`read`] makes policies of what a plan says; an [`Engine`] is shown points and the passing of time, and says when one fires. Whether a
//! workflow begins then is the record's decision.

mod clojure;
mod engine;
mod point;
mod policy;
mod rule;
mod stream;

pub use engine::{Engine, Firing, Instance};
pub use point::Point;
pub use policy::{Policy, PolicyError, Trigger, read, sources};
