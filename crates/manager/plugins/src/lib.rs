//! Reads uploaded plugin archives, and builds the Python environments that plugin operations run in. It also builds
//! wagons for the command line ([`wagon_build`]).
//!
//! A manager builds an environment when it first needs it, using only the plugin's wagon, and never changes it
//! afterwards. When the build is complete and on disk, a symlink with the plugin's name is pointed at it ([`store`]).
//! An environment that no longer matches its [`manifest`] is built again. The selection of the interpreter does no I/O
//! ([`interpreter_selection`]).
//!
//! This crate must not depend on HTTP, workflows or the way operations are run.
//!
//! Invariant: a plugin is installed in its tenant's sandbox, or under a dedicated account if it is global. No tenant
//! can change an environment once it is in use, or read another tenant's environment.

mod builder;
mod dsl_1_3;
mod environments;
mod interpreter_selection;
mod interpreters;
mod manifest;
mod ownership;
mod package_source;
mod program;
mod store;
mod upload;
mod upload_job;
mod wagon_build;

pub use environments::{EnvironmentsOptions, PluginEnvironments};
pub use interpreters::python_check;
pub use package_source::PackageSource;
pub use program::is_inherited_variable;
pub use upload::{UploadError, UploadedPlugin};
pub use upload_job::UploadJob;
pub use wagon_build::{BuiltWagon, PluginIdentity, PluginSource, WagonBuild, WagonBuildError, WagonBuildOptions};
