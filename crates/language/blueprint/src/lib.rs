//! The blueprint language: from YAML to a plan, from a plan with inputs to a deployment plan, and from there to modifications
//! and updates.
//!
//! Pure: a [`Resolver`] brings the texts, an id source the ids; only [`FolderResolver`] reads files. The rules are those of
//! docs/reference/language.md.

mod build;
mod builtin_types;
mod class;
pub mod constraint;
pub mod deployment;
mod diagnostic;
mod document;
mod effort;
mod example;
mod fault;
mod fold;
mod folder;
pub mod functions;
pub mod modification;
mod namespace;
mod parse;
mod pattern;
pub mod plan;
mod primitive;
mod resolver;
pub mod schema;
mod shape;
mod suspicion;
pub mod topology;
pub mod update;
mod value;
mod version;
mod version_spec;

pub use class::Class;
pub use diagnostic::{Diagnostic, Diagnostics};
pub use example::EXAMPLE;
pub use fault::Fault;
pub use folder::FolderResolver;
pub use parse::{Options, Validation, parse, parse_with, validate};
pub use plan::Plan;
pub use resolver::{Import, PluginRecord, PluginRule, Resolver, StoredPlugin};
pub use value::{Map, Text, Value};
pub use version_spec::compare_versions;
