//! Executions, operations and their files while managers fail.

mod backlogs;
mod components;
mod groups;
mod hung_manager;
mod killed_managers;
mod one_directory;
mod plugin_workflows;
mod schedules;
mod spread_operations;
mod updates;
mod workdirs;
mod worker;
