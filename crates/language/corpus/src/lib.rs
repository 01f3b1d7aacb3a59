//! The blueprint corpus: a directory of test cases, each a blueprint with its expected results.
//!
//! [`results`] runs a case through parsing, deployment, modifications and evaluation, and [`run`] reports where the
//! results differ from the expected ones. Expected results are stored in a canonical form, in which random IDs are
//! renamed and unordered lists are sorted. [`canonical`] converts the actual results to the same form.

pub mod canonical;
mod case;
mod case_storage;
mod compare;
mod ids;
mod results;
mod run;

pub use case::{Case, Corpus, CorpusError};
pub use compare::{Difference, differences};
pub use results::{Results, results};
pub use run::{Outcome, Stage, run};
