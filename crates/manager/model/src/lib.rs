//! The requests and responses of the REST API, with typed IDs and states. The database's views decode into the same
//! types, and the OpenAPI document is derived from them, including their doc comments.
//!
//! `serde_json::Value` is for data whose shape users or blueprints decide, and for the documents that [`stored`]
//! describes. This crate does no I/O.

#[macro_use]
mod string_enum;

mod administration;
mod agent;
mod approval;
mod blueprint;
mod cfy_command;
mod cluster;
mod common;
mod config;
mod deployment;
mod deployment_change;
mod deployment_group;
mod error;
mod execution;
mod failure_line;
mod health;
mod identity;
mod ids;
mod node;
mod oidc;
mod parse;
mod plugin;
mod policy;
mod schedule;
mod search;
mod secret;
pub mod stored;
mod task;
mod terminal_text;
mod webhook;

pub use conclave_types::{ExecutionId, ExecutionStatus, GraphId, OperationId, OperationState};

pub use self::administration::*;
pub use self::agent::*;
pub use self::approval::*;
pub use self::blueprint::*;
pub use self::cfy_command::{CfyCommand, shell_quote};
pub use self::cluster::*;
pub use self::common::*;
pub use self::config::*;
pub use self::deployment::*;
pub use self::deployment_change::*;
pub use self::deployment_group::*;
pub use self::error::*;
pub use self::execution::*;
pub use self::failure_line::error_cause;
pub use self::health::*;
pub use self::identity::*;
pub use self::ids::*;
pub use self::node::*;
pub use self::oidc::*;
pub use self::parse::*;
pub use self::plugin::*;
pub use self::policy::*;
pub use self::schedule::*;
pub use self::search::*;
pub use self::secret::*;
pub use self::task::*;
pub use self::terminal_text::{TerminalColor, TerminalSpan, terminal_spans, without_escape_codes};
pub use self::webhook::*;
