//! Reads and writes files on behalf of scripts, in a process that has only the script's permissions.

use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::process::{Output, Stdio};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use crate::directories::TEMP_DIR;
use crate::sandbox::{Program, Sandbox};

/// Maximum size of a file that is read into memory.
const MAX_STDOUT_BYTES: u64 = 256 << 20;
const MAX_STDERR_BYTES: u64 = 64 << 10;

/// Returns the content of a file.
pub(crate) async fn read(sandbox: &Sandbox, path: &Path) -> io::Result<Vec<u8>> {
    shell(sandbox, "exec cat -- \"$1\"", Path::new("/"), path, b"").await
}

/// Writes a file. A relative path is resolved against `directory`, whose subdirectory for temporary files is created if
/// needed.
pub(crate) async fn write(sandbox: &Sandbox, directory: &Path, path: &Path, content: &[u8]) -> io::Result<()> {
    let script =
        format!("case $1 in */{TEMP_DIR}/*) [ -d {TEMP_DIR} ] || mkdir -p {TEMP_DIR};; esac; exec cat > \"$1\"");
    shell(sandbox, &script, directory, path, content).await.map(drop)
}

/// Creates a directory and its parents.
pub(crate) async fn create_dir(sandbox: &Sandbox, path: &Path) -> io::Result<()> {
    shell(sandbox, "exec mkdir -p -- \"$1\"", Path::new("/"), path, b"")
        .await
        .map(drop)
}

/// Extracts an archive from the file server. A relative path is resolved against `directory`.
pub(crate) async fn unpack(sandbox: &Sandbox, directory: &Path, path: &Path, archive: &[u8]) -> io::Result<()> {
    const UNPACK: &str =
        "mkdir -p -- \"$1\" && exec tar --extract --gzip --exclude=.cloudify-index.json --directory=\"$1\"";
    shell(sandbox, UNPACK, directory, path, archive).await.map(drop)
}

/// Runs a shell script with one argument, and returns its output.
async fn shell(sandbox: &Sandbox, script: &str, directory: &Path, path: &Path, input: &[u8]) -> io::Result<Vec<u8>> {
    let mut program = Program::new(
        "/bin/sh",
        [OsStr::new("-c"), script.as_ref(), "ctx".as_ref(), path.as_ref()],
    );
    program.directory = directory.to_owned();
    let output = run(&sandbox.without_cgroups(), &program, input).await?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    Err(io::Error::other(
        String::from_utf8_lossy(&output.stderr).trim().to_owned(),
    ))
}

/// Runs a program to completion. Dropping the future kills the program.
pub(crate) async fn run(sandbox: &Sandbox, program: &Program, input: &[u8]) -> io::Result<Output> {
    let mut command = sandbox.command(program)?;
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn()?;
    let pipe = child.stdin.take();
    let write_input = async {
        if let Some(mut pipe) = pipe {
            // A program that exits early reports the reason in its error output.
            let _exited_early = pipe.write_all(input).await;
        }
        Ok(())
    };
    let stdout = child.stdout.take();
    let stderr = child.stderr.take();
    let ((), stdout, stderr) = tokio::try_join!(
        write_input,
        read_at_most(stdout, MAX_STDOUT_BYTES),
        read_at_most(stderr, MAX_STDERR_BYTES)
    )?;
    let status = child.wait().await?;
    Ok(Output { status, stdout, stderr })
}

async fn read_at_most(pipe: Option<impl AsyncRead + Unpin>, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe
        && pipe.take(limit + 1).read_to_end(&mut bytes).await? as u64 > limit
    {
        return Err(io::Error::other(format!("it is larger than {limit} bytes")));
    }
    Ok(bytes)
}
