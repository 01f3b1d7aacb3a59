//! Starts PostgreSQL's programs. Every part of Conclave does so through this module.
//!
//! The programs get a fixed environment. An inherited one would translate the output that Conclave parses, pass
//! credentials on, and redirect connections through variables such as `PGHOST` or `PGOPTIONS`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use conclave_runtime::account::Account;
use conclave_runtime::process::{Process, detached_command};
use tokio::process::Command;

use crate::{ControlData, DatabaseError};

const CONTROLDATA_TIMEOUT: Duration = Duration::from_secs(5);
/// Amount of a program's output that is included in its error.
const OUTPUT_TAIL_BYTES: usize = 1500;
const FIXED_VARIABLES: [(&str, &str); 2] = [("LC_ALL", "C.UTF-8"), ("PATH", "/usr/local/bin:/usr/bin:/bin")];
/// The variables with which a machine loads its libraries. A build of PostgreSQL may not start without them.
const LIBRARY_VARIABLES: [&str; 4] = ["LD_LIBRARY_PATH", "LD_PRELOAD", "OPENSSL_CONF", "OPENSSL_MODULES"];
/// The prefix of libfaketime's variables. A manager that runs with a shifted clock must share it with its database.
const CLOCK_PREFIX: &str = "FAKETIME";

/// One installation of PostgreSQL, and the account that runs its programs.
#[derive(Debug, Clone)]
pub struct Launcher {
    /// The directory that contains the programs.
    pub bin: PathBuf,
    pub account: Account,
}

impl Launcher {
    /// Builds a command that runs a program in the working directory `dir`. Dropping its child kills the program.
    pub fn command(&self, program: &str, dir: &Path) -> Command {
        let mut command = Command::new(self.bin.join(program));
        command.kill_on_drop(true);
        self.prepare(command, dir)
    }

    /// Builds a command that runs the server in its own session, so that it outlives this process.
    pub(crate) fn detached_server(&self, dir: &Path) -> Command {
        self.prepare(detached_command(self.bin.join("postgres")), dir)
    }

    fn prepare(&self, mut command: Command, dir: &Path) -> Command {
        command.env_clear().envs(environment());
        command.current_dir(dir).stdin(Stdio::null());
        self.account.apply(&mut command);
        command
    }

    /// Reads the control file of a data directory.
    ///
    /// # Errors
    /// [`DatabaseError::Program`] if the file is unreadable, and another error if the output lacks a field.
    pub async fn control_data(&self, data: &Path) -> Result<ControlData, DatabaseError> {
        let mut command = self.command("pg_controldata", Path::new("/"));
        command.arg(data);
        ControlData::parse(&run_program("pg_controldata", command, CONTROLDATA_TIMEOUT).await?)
    }
}

fn environment() -> Vec<(OsString, OsString)> {
    let is_passed_on = |name: &str| LIBRARY_VARIABLES.contains(&name) || name.starts_with(CLOCK_PREFIX);
    let inherited = std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_passed_on));
    let fixed = FIXED_VARIABLES.map(|(name, value)| (name.into(), value.into()));
    inherited.chain(fixed).collect()
}

/// Builds a blocking command that asks the server's program a question, such as `--version`, under this account.
pub fn server_inquiry(bin: &Path) -> std::process::Command {
    let mut command = std::process::Command::new(bin.join("postgres"));
    command.env_clear().envs(environment());
    command
}

/// Runs a program until it exits, or until it has made no progress for `timeout`. Returns its standard output.
///
/// # Errors
/// Fails with the end of the program's output unless it succeeds.
pub async fn run_program(
    program: &'static str,
    mut command: Command,
    timeout: Duration,
) -> Result<String, DatabaseError> {
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let failed = |error: std::io::Error| DatabaseError::Program {
        program,
        output: error.to_string(),
    };
    let child = command.spawn().map_err(failed)?;
    let process = Process::from_child(&child).map_err(failed)?;
    let output = match process.while_progressing(timeout, child.wait_with_output()).await {
        Ok(output) => output.map_err(failed)?,
        Err(stalled) => return Err(DatabaseError::Stalled(program, stalled)),
    };
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    // `pg_upgrade` reports errors on standard output.
    let diagnostics = if output.stderr.is_empty() {
        &output.stdout
    } else {
        &output.stderr
    };
    let output = format!("{}: {}", output.status, output_tail(diagnostics));
    Err(DatabaseError::Program { program, output })
}

/// Returns the end of a program's output.
pub fn output_tail(output: &[u8]) -> String {
    let text = String::from_utf8_lossy(output);
    let start = text.char_indices().rev().nth(OUTPUT_TAIL_BYTES);
    text[start.map_or(0, |(index, _)| index)..].trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_program_inherits_no_variable_of_its_caller() {
        assert!(std::env::var_os("CARGO_MANIFEST_DIR").is_some());
        let launcher = Launcher {
            bin: "/usr/bin".into(),
            account: Account::for_children("postgres").unwrap(),
        };
        let command = launcher.command("env", Path::new("/"));
        let output = run_program("env", command, CONTROLDATA_TIMEOUT).await.unwrap();
        let mut names: Vec<&str> = output.lines().filter_map(|line| line.split('=').next()).collect();
        names.retain(|name| !LIBRARY_VARIABLES.contains(name));
        assert_eq!(names, ["LC_ALL", "PATH"]);
    }
}
