//! Files that scripts name: read and written with the rights of the script, by a process of its own.

use std::path::Path;
use std::process::{Output, Stdio};

use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::directories::TEMPORARY;
use crate::reach::Actor;

/// The content of a file.
pub(crate) async fn read(actor: &Actor, path: &Path) -> std::io::Result<Vec<u8>> {
    let mut command = Command::new("/bin/cat");
    command.arg("--").arg(path);
    done(run(actor, command, b"").await?)
}

/// Writes a file; a relative path starts in `directory`, whose subdirectory for temporary files is created if needed.
pub(crate) async fn write(actor: &Actor, directory: &Path, path: &Path, content: &[u8]) -> std::io::Result<()> {
    let mut command = Command::new("/bin/sh");
    let script =
        format!("case $1 in */{TEMPORARY}/*) [ -d {TEMPORARY} ] || mkdir -p {TEMPORARY};; esac; exec cat > \"$1\"");
    command.args(["-c", &script, "ctx"]).arg(path);
    command.current_dir(directory);
    done(run(actor, command, content).await?).map(drop)
}

/// Makes a folder with those above it.
pub(crate) async fn make_folder(actor: &Actor, path: &Path) -> std::io::Result<()> {
    let mut command = Command::new("/bin/mkdir");
    command.args(["-p", "--"]).arg(path);
    done(run(actor, command, b"").await?).map(drop)
}

/// Unpacks an archive of the file server; a relative path starts in `directory`.
pub(crate) async fn unpack(actor: &Actor, directory: &Path, path: &Path, archive: &[u8]) -> std::io::Result<()> {
    const UNPACK: &str =
        "mkdir -p -- \"$1\" && exec tar --extract --gzip --exclude=.cloudify-index.json --directory=\"$1\"";
    let mut command = Command::new("/bin/sh");
    command.args(["-c", UNPACK, "ctx"]).arg(path);
    command.current_dir(directory);
    done(run(actor, command, archive).await?).map(drop)
}

/// Runs a command to its end. It ends with the future.
pub(crate) async fn run(actor: &Actor, mut command: Command, input: &[u8]) -> std::io::Result<Output> {
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = actor.spawn(command.kill_on_drop(true))?;
    let mut pipe = child.stdin.take();
    let give = async {
        if let Some(pipe) = &mut pipe {
            // One that ends early says why in its error output.
            let _ended_early = pipe.write_all(input).await;
        }
        drop(pipe);
    };
    let ((), output) = tokio::join!(give, child.wait_with_output());
    output
}

/// What a command has written, or what it says of its failure.
fn done(output: Output) -> std::io::Result<Vec<u8>> {
    if output.status.success() {
        return Ok(output.stdout);
    }
    let text = String::from_utf8_lossy(&output.stderr);
    Err(std::io::Error::other(text.trim().to_owned()))
}
