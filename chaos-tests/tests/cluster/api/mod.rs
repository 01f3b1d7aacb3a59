//! API behaviour, tested against managers that run inside the test process.

mod compatibility;
mod composition;
mod corrections;
mod execution_commands;
mod file_server;
mod hooks;
mod isolation;
mod operations;
mod permissions;
mod plugin_sources;
mod plugins;
mod privilege_escalation;
mod progress;
mod references;
mod resources;
mod tokens;
mod tutorial;
mod unusual_input;
mod update_equivalence;
mod users;
mod workdirs;
mod workflows;
