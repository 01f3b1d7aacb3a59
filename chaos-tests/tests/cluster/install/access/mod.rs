//! A real node rejects unauthenticated clients on every port and in every command.

mod commands;
mod ports;
