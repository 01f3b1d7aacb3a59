//! The canonical form of plans, deployment plans and modifications. Two results are equivalent if and only if their
//! canonical forms are equal.

mod colour;
mod instances;
mod plan;
mod text;

pub use instances::{Renamed, instances, modification};
pub use plan::{deployment, plan, with_digests};
pub use text::text;
