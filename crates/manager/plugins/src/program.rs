//! Runs programs that make environments: under the account of operations, for a limited time, and to their last child.

use std::ffi::OsStr;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use conclave_runtime::account::Account;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::Command;

/// How much of its last output a failure shows.
const SHOWN_BYTES: u64 = 2000;
/// Variables of this process that pip and the programs that it starts need: where packages come from, and the way there.
const INHERITED: [&str; 12] = [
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

/// Why a program did not do its work.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProgramError {
    #[error("{program} can't be started: {source}")]
    Start { program: PathBuf, source: std::io::Error },
    #[error("{program} timed out after {} s", limit.as_secs())]
    TooLong { program: PathBuf, limit: Duration },
    #[error("{program} failed ({status}): {output}")]
    Failed {
        program: PathBuf,
        status: std::process::ExitStatus,
        output: String,
    },
}

/// Where and as whom programs run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Place<'a> {
    pub(crate) account: &'a Account,
    /// The account's own: home, temporary files, working directory unless another is named.
    pub(crate) folder: &'a Path,
}

/// The group of a program. It ends with this.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // Nobody is left when the program has ended well, with all its children.
            let _gone = killpg(group, Signal::SIGKILL);
        }
    }
}

impl Place<'_> {
    /// Runs a program to its end; what it has written.
    pub(crate) async fn run<A: AsRef<OsStr>>(
        &self,
        program: &Path,
        arguments: impl IntoIterator<Item = A>,
        directory: Option<&Path>,
        limit: Duration,
    ) -> Result<String, ProgramError> {
        let start = |source| ProgramError::Start {
            program: program.to_owned(),
            source,
        };
        // To a file: a program may write more than memory holds, and its children may keep a pipe open.
        let mut output = tempfile::tempfile().map_err(start)?;
        let mut command = Command::new(program);
        command
            .args(arguments)
            .current_dir(directory.unwrap_or(self.folder))
            .env_clear()
            .envs(inherited())
            .env("HOME", self.folder)
            .env("TMPDIR", self.folder)
            .env("LANG", "C.UTF-8")
            .env("PYTHONNOUSERSITE", "1")
            .stdin(Stdio::null())
            .stdout(output.try_clone().map_err(start)?)
            .stderr(output.try_clone().map_err(start)?)
            .process_group(0)
            .kill_on_drop(true);
        self.account.apply(&mut command);
        let mut child = command.spawn().map_err(start)?;
        let _group = Group(child.id().and_then(|id| i32::try_from(id).ok()).map(Pid::from_raw));
        let Ok(ended) = tokio::time::timeout(limit, child.wait()).await else {
            return Err(ProgramError::TooLong {
                program: program.to_owned(),
                limit,
            });
        };
        let status = ended.map_err(start)?;
        let text = tail(&mut output).map_err(start)?;
        if status.success() {
            return Ok(text);
        }
        Err(ProgramError::Failed {
            program: program.to_owned(),
            status,
            output: text,
        })
    }
}

fn inherited() -> impl Iterator<Item = (String, String)> {
    std::env::vars().filter(|(name, _)| INHERITED.contains(&name.as_str()) || name.starts_with("PIP_"))
}

fn tail(output: &mut std::fs::File) -> std::io::Result<String> {
    let length = output.seek(SeekFrom::End(0))?;
    output.seek(SeekFrom::Start(length.saturating_sub(SHOWN_BYTES)))?;
    let mut bytes = Vec::new();
    output.take(SHOWN_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
}
