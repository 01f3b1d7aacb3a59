//! The blueprint language: parses YAML into a plan, combines a plan with inputs into a deployment plan, and computes
//! deployment modifications and updates.
//!
//! The crate has no side effects: a [`Resolver`] supplies file contents, and an ID source supplies IDs. Only
//! [`DirectoryResolver`] reads files. The language rules are in docs/reference/language.md.

mod build;
mod builtin_types;
pub mod constraint;
pub mod deployment;
mod diagnostic;
mod directory_resolver;
mod document;
mod error;
mod error_class;
mod example;
pub mod functions;
mod lint;
mod memory_budget;
mod missing_plugins;
pub mod modification;
mod namespace;
mod parse;
mod parse_budget;
mod pattern;
pub mod plan;
mod primitive;
mod replaced_relationships;
mod resolver;
pub mod schema;
mod shape;
mod stored_plan;
pub mod topology;
pub mod update;
mod validation;
mod value;
mod version;
mod version_spec;

pub use builtin_types::builtin_types_at;
pub use diagnostic::{Diagnostic, Diagnostics};
pub use directory_resolver::DirectoryResolver;
pub use error::BlueprintError;
pub use error_class::ErrorClass;
pub use example::EXAMPLE;
pub use memory_budget::{MemoryBudget, SharedMemory};
pub use parse::{ParseOptions, parse, parse_with};
pub use plan::Plan;
pub use resolver::{Import, PluginMetadata, PluginVersionRule, Resolver, StoredPlugin};
pub use stored_plan::operation_names;
pub use validation::{OfflineValidation, Validation, validate, validate_leniently, validate_offline};
pub use value::{Map, Text, Value};
pub use version_spec::compare_versions;
