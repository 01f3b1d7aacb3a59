//! Proves that the database is this cluster's, and current
//! (docs/operations/recovery.md#the-database-was-restored-or-replaced).
//!
//! `verdict`, `server` and `file_plan` decide without I/O. `guard` applies the verdict to every connection,
//! `verification` establishes the verdict and carries out an operator's acceptance, and `renewal` advances the token.

pub mod bootstrap;
mod file_plan;
mod guard;
mod renewal;
mod server;
mod verdict;
mod verification;

pub use file_plan::{FilePlan, quarantined_paths};
pub use guard::DatabaseGuard;
pub use renewal::start_renewal;
pub use verdict::{ExpectedDatabase, Verdict};
pub use verification::Verification;
