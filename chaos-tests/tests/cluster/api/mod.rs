//! API behaviour, tested against managers that run inside the test process.

mod compatibility;
mod composition;
mod corrections;
mod execution_commands;
mod file_server;
mod isolation;
mod operations;
mod permissions;
mod plugins;
mod privilege_escalation;
mod progress;
mod resources;
mod tokens;
mod tutorial;
mod unusual_input;
mod users;
mod workdirs;
mod workflows;
