//! API behaviour, tested against managers that run inside the test process.

mod file_server;
mod kinds;
mod permissions;
mod plugins;
mod progress;
mod resources;
mod steering;
mod tokens;
mod tutorial;
mod users;
mod workdirs;
mod workflows;
