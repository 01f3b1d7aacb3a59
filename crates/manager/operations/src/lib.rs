//! Runs operations: scripts as processes that can call the `ctx` command, and plugin functions in Python.
//!
//! An operation is one step of a workflow on a node instance or on a relationship
//! (docs/development/operation-protocol.md). This crate takes an [`OperationCall`], runs it, and returns an
//! [`Outcome`]. It accesses log lines, blueprint files and stored runtime properties through [`OperationServices`], so
//! the same runner serves both the management worker and a host agent.
//!
//! This crate must not depend on the store, the network between nodes, message brokers or workflows. It never retries
//! an operation; the workflow decides on retries.
//!
//! Invariants:
//! * No process survives the cancellation or timeout of its operation. If this process dies, the processes of
//!   unfinished operations are killed.
//! * A script's changes to runtime properties are written back once, when the script exits, even after a cancellation
//!   or timeout.
//! * [`ctx::CtxModel`] defines the semantics of `ctx` and does no I/O.
//!
//! This crate also runs the code of plugin workflows. The caller runs the operations that such a workflow submits.
//!
//! Python scripts (files or inline) that use Cloudify's library run through that library, like plugin functions. All
//! other scripts are processes that call the manager through the `ctx` command.

mod api;
mod bigint;
mod bounded_json;
mod call;
mod commands;
pub mod component;
mod context;
mod ctx;
mod ctx_command;
mod directories;
mod disk_limit;
mod dispatcher;
mod environment;
mod execution_environment;
mod external;
mod fetch;
mod files;
mod inherited_proxy;
mod lease_guard;
mod no_proxy;
mod outcome;
pub mod property_limit;
mod property_merge;
mod proxy;
mod python;
mod python_text;
mod render;
mod sandbox;
mod script_language;
mod scripts;
mod services;
mod session;
mod suspension;
mod termination;

pub use call::{
    ContextError, EndOfRelationship, InstanceView, NodeView, NodeWithInstance, OperationCall, OperationContext, Subject,
};
pub use commands::run_as_command;
pub use conclave_net::ApiAccess;
pub use ctx::{CtxModel, parse_ctx_request};
pub use directories::{Area, Directories, DirectoryName, is_node_local};
pub use dispatcher::{Dispatcher, SCRIPT_TASK};
pub use environment::{Environment, Environments, PluginSpec};
pub use execution_environment::{ExecutionEnvironmentError, ExecutionEnvironmentOptions, check_scripts_can_run};
pub use inherited_proxy::without_proxy_credentials;
pub use lease_guard::LeaseGuard;
pub use outcome::{CLOUDIFY_TIMEOUT_MESSAGE, ErrorCause, ErrorKind, OperationError, Outcome};
pub use python::{PythonOptions, SubmittedOperation, Worker, WorkflowChannels, WorkflowMessage};
pub use sandbox::{
    DEFAULT_TENANT, HiddenDirectory, Limits, Program, Sandbox, SandboxOptions, Sandboxes, TemporaryDirOptions,
    TenantAccounts, cgroups_need_delegation,
};
pub use scripts::CUT_MARKER;
pub use services::{OperationServices, Origin, ServiceError};
pub use suspension::{OperationProcesses, Suspension, thread_states};
