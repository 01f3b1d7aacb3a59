//! Runs PostgreSQL's command-line programs.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use conclave_runtime::account::Account;
use tokio::process::Command;

use crate::BackupError;

/// Length of the output tail that is included in an error.
const OUTPUT_TAIL_BYTES: usize = 1500;

/// Location of the PostgreSQL programs and the OS account that runs them.
#[derive(Debug, Clone)]
pub struct Programs {
    /// Directory that contains the programs.
    pub bin: PathBuf,
    /// The server's OS account.
    pub account: Account,
}

impl Programs {
    /// Builds a command that runs a program under the server's account, with `dir` as its working directory.
    pub(crate) fn command(&self, program: &str, dir: &Path) -> Command {
        let mut command = Command::new(self.bin.join(program));
        command
            .current_dir(dir)
            .env("LC_ALL", "C.UTF-8")
            .stdin(Stdio::null())
            .kill_on_drop(true);
        self.account.apply(&mut command);
        command
    }

    /// Recursively makes the server's account the owner of a path.
    pub(crate) fn chown_recursive(&self, path: &Path) -> Result<(), BackupError> {
        self.account.chown(path)?;
        let is_dir = path.symlink_metadata().is_ok_and(|meta| meta.is_dir());
        if !is_dir {
            return Ok(());
        }
        for entry in std::fs::read_dir(path).map_err(BackupError::file("list", path))? {
            self.chown_recursive(&entry.map_err(BackupError::file("list", path))?.path())?;
        }
        Ok(())
    }
}

/// Runs a program to completion and returns its standard output.
pub(crate) async fn run(program: &'static str, mut command: Command, limit: Duration) -> Result<String, BackupError> {
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let failed = |output: String| BackupError::Program { program, output };
    let child = command.spawn().map_err(|error| failed(error.to_string()))?;
    let output = tokio::time::timeout(limit, child.wait_with_output())
        .await
        .map_err(|_| BackupError::Timeout(program))?
        .map_err(|error| failed(error.to_string()))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(failed(format!("{}: {}", output.status, tail(&output.stderr))))
}

/// Returns the end of a program's output.
pub(crate) fn tail(output: &[u8]) -> String {
    let text = String::from_utf8_lossy(output);
    let start = text.char_indices().rev().nth(OUTPUT_TAIL_BYTES);
    text[start.map_or(0, |(index, _)| index)..].trim().to_owned()
}

/// Returns the value of a field in the output of `pg_controldata`.
pub(crate) fn control_value<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    let value = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':'));
    value.map(str::trim)
}
