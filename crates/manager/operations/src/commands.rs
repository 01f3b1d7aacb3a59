//! The one program under its other names: `ctx` for operations, the minder of scripts, and what fetches them.

use std::io::ErrorKind;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use conclave_runtime::account::Account;

use crate::workplace::WorkplaceError;
use crate::{ctx_command, fetch, scripts::minder};

const BUSY_LIMIT: Duration = Duration::from_secs(5);

/// If this process was started as one of the commands of operations: runs it and answers its exit code.
pub fn run_as_command() -> Option<i32> {
    let name = std::env::args_os().next()?;
    let name = Path::new(&name).file_name()?.to_str()?;
    match name {
        "ctx" => Some(ctx_command::run(std::env::args().skip(1))),
        minder::NAME => Some(minder::main()),
        fetch::NAME => Some(fetch::main()),
        _ => None,
    }
}

/// Puts the commands into `folder`. `ctx` is such that the account can run it: a link, or a copy where the program lies in a folder that the
/// account can't enter.
pub(crate) fn install(folder: &Path, program: &Path, account: &Account) -> Result<(), WorkplaceError> {
    let (ctx, minder) = (folder.join("ctx"), folder.join(minder::NAME));
    let failed = |source| WorkplaceError::Command {
        account: account.name().to_owned(),
        path: ctx.clone(),
        source,
    };
    for old in [&ctx, &minder] {
        match std::fs::remove_file(old) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(failed(error)),
            _ => {}
        }
        std::os::unix::fs::symlink(program, old).map_err(failed)?;
    }
    if runs(&ctx, account).is_ok() {
        return Ok(());
    }
    std::fs::remove_file(&ctx).map_err(failed)?;
    if std::fs::hard_link(program, &ctx).is_err() {
        std::fs::copy(program, &ctx).map_err(failed)?;
    }
    runs(&ctx, account).map_err(failed)
}

fn runs(ctx: &Path, account: &Account) -> std::io::Result<()> {
    use std::os::unix::process::CommandExt;
    let mut command = std::process::Command::new(ctx);
    if let Some((user, group)) = account.ids() {
        command.uid(user).gid(group);
    }
    command.arg("--help").current_dir("/").stdin(Stdio::null());
    command.stdout(Stdio::null()).stderr(Stdio::null());
    // A copy is busy as long as a process that was started meanwhile still has it open: until it runs its own program.
    let begun = Instant::now();
    let status = loop {
        match command.status() {
            Err(error) if error.kind() == ErrorKind::ExecutableFileBusy && begun.elapsed() < BUSY_LIMIT => {
                std::thread::sleep(Duration::from_millis(10));
            }
            status => break status?,
        }
    };
    match status.success() {
        true => Ok(()),
        false => Err(std::io::Error::other(format!("it exited with {status}"))),
    }
}
