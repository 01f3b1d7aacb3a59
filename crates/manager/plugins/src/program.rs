//! Runs the programs that build environments in a sandbox and with a timeout, and kills their process group afterwards.

use std::ffi::OsStr;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use conclave_operations::{Program, Sandbox, without_proxy_credentials};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

/// The number of trailing output bytes that are returned or included in an error.
const OUTPUT_TAIL_BYTES: u64 = 2000;
/// The environment variables that pip and its child processes inherit, mainly to locate and connect to package indexes.
const INHERITED_VARIABLES: [&str; 12] = [
    "PATH",
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "REQUESTS_CA_BUNDLE",
    "LD_LIBRARY_PATH",
    "TZ",
];

/// An error from running a program.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProgramError {
    #[error("{program} can't be started: {source}")]
    Start { program: PathBuf, source: std::io::Error },
    #[error("{program} timed out after {} s", limit.as_secs())]
    Timeout { program: PathBuf, limit: Duration },
    #[error("{program} failed ({status}): {output}")]
    Failed {
        program: PathBuf,
        status: std::process::ExitStatus,
        output: String,
    },
}

/// Runs programs in a sandbox with a home directory.
#[derive(Debug)]
pub(crate) struct ProgramRunner {
    pub(crate) sandbox: Sandbox,
    /// A directory owned by the account. It serves as the home, the temporary directory and the default working
    /// directory.
    pub(crate) home_dir: PathBuf,
    /// Whether programs get the user and the password of this process's HTTP proxy.
    pub(crate) shares_proxy_credentials: bool,
}

/// Kills a program's process group when it is dropped.
struct ProcessGroupGuard(Option<Pid>);

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // The group no longer exists if the program and all its children have exited.
            let _already_exited = killpg(group, Signal::SIGKILL);
        }
    }
}

impl ProgramRunner {
    /// Runs a program to completion and returns the tail of its output.
    pub(crate) async fn run<A: AsRef<OsStr>>(
        &self,
        program: &Path,
        arguments: impl IntoIterator<Item = A>,
        directory: Option<&Path>,
        limit: Duration,
    ) -> Result<String, ProgramError> {
        let start_error = |source| ProgramError::Start {
            program: program.to_owned(),
            source,
        };
        // The output goes to a file, because it may not fit in memory and child processes may keep a pipe open.
        let mut output = tempfile::tempfile().map_err(start_error)?;
        let mut sandboxed = Program::new(program, arguments);
        sandboxed.directory = directory.unwrap_or(&self.home_dir).to_owned();
        let home = self.home_dir.to_string_lossy();
        let overrides = [
            ("HOME", &*home),
            ("TMPDIR", &*home),
            ("LANG", "C.UTF-8"),
            ("PYTHONNOUSERSITE", "1"),
        ];
        sandboxed.environment = inherited()
            .map(|variable| match self.shares_proxy_credentials {
                true => variable,
                false => without_proxy_credentials(variable),
            })
            .chain(overrides.map(|(name, value)| (name.into(), value.into())))
            .collect();
        let mut command = self.sandbox.command(&sandboxed).map_err(start_error)?;
        command
            .stdin(Stdio::null())
            .stdout(output.try_clone().map_err(start_error)?)
            .stderr(output.try_clone().map_err(start_error)?)
            .kill_on_drop(true);
        let mut child = command.spawn().map_err(start_error)?;
        let _group = ProcessGroupGuard(child.id().and_then(|id| i32::try_from(id).ok()).map(Pid::from_raw));
        let Ok(wait_result) = tokio::time::timeout(limit, child.wait()).await else {
            return Err(ProgramError::Timeout {
                program: program.to_owned(),
                limit,
            });
        };
        let status = wait_result.map_err(start_error)?;
        let text = tail(&mut output).map_err(start_error)?;
        if status.success() {
            return Ok(text);
        }
        Err(ProgramError::Failed {
            program: program.to_owned(),
            status,
            output: conclave_types::mask_url_credentials(&text),
        })
    }
}

fn inherited() -> impl Iterator<Item = (String, String)> {
    let text = |raw: &OsStr| raw.to_string_lossy().into_owned();
    let variables = std::env::vars_os().map(move |(name, value)| (text(&name), text(&value)));
    variables.filter(|(name, _)| is_inherited_variable(name))
}

/// Returns whether builds get an environment variable of this process.
pub fn is_inherited_variable(name: &str) -> bool {
    INHERITED_VARIABLES.contains(&name) || name.starts_with("PIP_")
}

fn tail(output: &mut std::fs::File) -> std::io::Result<String> {
    let length = output.seek(SeekFrom::End(0))?;
    output.seek(SeekFrom::Start(length.saturating_sub(OUTPUT_TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    output.take(OUTPUT_TAIL_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
}
