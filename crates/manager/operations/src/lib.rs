//! Runs operations: scripts as real processes, with the `ctx` command at their service.
//!
//! An operation is one step of a workflow on a node instance or on a relationship (docs/reference/operation-protocol.md). This crate
//! takes an [`OperationCall`], runs it, and says how it went ([`Outcome`]). Whatever lies outside of the process — log lines,
//! files of the blueprint, the stored runtime properties — is asked of [`OperationServices`], so that the same runner
//! serves the management worker and a host agent.
//!
//! Must not know: the store, the network between nodes, message brokers, workflows. It never retries by itself: that is
//! the workflow's decision.
//!
//! Invariants:
//! * No process outlives its operation's cancel or timeout, nor, while the operation is unfinished, this process.
//! * What a script did to runtime properties is written back once, when the script has ended, also by a cancel or a timeout.
//! * What `ctx` means is decided in [`ctx::CtxModel`], which does no I/O.
//!
//! The code of plugins' workflows runs here too; the operations that it asks for are run by whoever has started it.
//!
//! Python scripts, files and inline, are functions of Cloudify's library like those of plugins; all others are processes that talk to the
//! manager through the `ctx` command.

mod api;
mod call;
mod commands;
mod context;
mod ctx;
mod ctx_command;
mod directories;
mod dispatcher;
mod download;
mod environment;
mod exact;
mod fetch;
mod files;
mod fixed_paths;
mod outcome;
mod outside;
mod proxy;
mod python;
mod python_text;
mod reach;
mod script_language;
mod scripts;
mod services;
mod session;
mod workplace;

pub use api::ApiAccess;
pub use call::{
    ContextError, End, EndOfRelationship, InstanceView, NodeView, OperationCall, OperationContext, Subject,
};
pub use commands::run_as_command;
pub use directories::{Area, Directories, DirectoryName, is_node_local};
pub use dispatcher::{Dispatcher, SCRIPT_TASK};
pub use download::{DownloadError, DownloadLimits, download};
pub use environment::{Environment, Environments, PluginNeed};
pub use outcome::{ErrorCause, ErrorKind, OperationError, Outcome};
pub use python::{HandedOver, PythonOptions, Talk, Word, Worker};
pub use reach::{ClosedFolder, Limits};
pub use services::{OperationServices, Origin, ServiceError};
pub use workplace::{WorkplaceError, WorkplaceOptions};
