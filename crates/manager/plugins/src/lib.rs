//! Plugins: what uploaded archives hold, and the Python environments that their operations run in.
//!
//! An environment is made by the manager that first needs it, from the plugin's wagon alone, and is never changed afterwards: a link
//! with the plugin's name leads to it once it is whole ([`stock`]). What it is made from, and by which interpreter, is decided without
//! I/O ([`choice`]).
//!
//! Must not know: HTTP, workflows, how operations are run.
//!
//! Invariant: code of plugins runs under the account of operations, also while they are installed, and that account can't change an
//! environment once it is in use.

mod choice;
mod environments;
mod interpreters;
mod ownership;
mod program;
mod recipes;
mod stock;
mod supplies;
mod upload;

pub use environments::{EnvironmentsOptions, PluginEnvironments};
pub use supplies::Supplies;
pub use upload::{UploadError, UploadedPlugin, read_upload};
