//! Runs `useradd` under a machine-wide lock, with timeouts for both.
//!
//! Two concurrent calls for one name can both succeed, and the second one then changes the account's IDs.

use std::fs::{File, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const LOCK_FILE: &str = "/run/conclave-accounts.lock";
/// `useradd` itself waits up to 15 s for each of the account files.
const RUN_TIMEOUT: Duration = Duration::from_secs(90);
/// This exceeds [`RUN_TIMEOUT`], so that one hung `useradd` does not fail the next caller too.
const LOCK_TIMEOUT: Duration = Duration::from_secs(120);
const _: () = assert!(LOCK_TIMEOUT.as_millis() > RUN_TIMEOUT.as_millis());
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Tries to create a system account without a login shell or home directory, and returns the error output of
/// `useradd`. The caller looks up the account to find out whether it exists.
pub(crate) fn run(name: &str, options: &[&str]) -> io::Result<String> {
    let _lock = lock(Path::new(LOCK_FILE), LOCK_TIMEOUT)?;
    let mut command = Command::new("useradd");
    command
        .args(["--system", "--user-group", "--no-create-home"])
        .args(options)
        .args(["--home-dir", "/nonexistent", "--shell", "/usr/sbin/nologin", name]);
    run_with_timeout(command, RUN_TIMEOUT)
}

/// Locks a file that only its owner can open, so that no tenant can hold the lock.
fn lock(path: &Path, timeout: Duration) -> io::Result<File> {
    let describe = |error: io::Error| {
        let message = format!("failed to lock {}: {error}", path.display());
        io::Error::new(error.kind(), message)
    };
    let opened = File::options().append(true).create(true).mode(0o600).open(path);
    let file = opened.map_err(describe)?;
    let try_lock = || match file.try_lock() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    };
    wait_until(timeout, try_lock).map_err(describe)?;
    Ok(file)
}

/// Runs a command and returns its error output. The command is killed after the timeout.
fn run_with_timeout(mut command: Command, timeout: Duration) -> io::Result<String> {
    command.stdin(Stdio::null()).stdout(Stdio::null());
    let mut child = command.stderr(Stdio::piped()).spawn()?;
    let has_exited = || Ok(child.try_wait()?.is_some());
    if let Err(error) = wait_until(timeout, has_exited) {
        child.kill()?;
        child.wait()?;
        return Err(error);
    }
    let mut output = Vec::new();
    if let Some(mut stderr) = child.stderr.take() {
        // A process that the command has started may keep the pipe open.
        rustix::io::ioctl_fionbio(&stderr, true)?;
        match stderr.read_to_end(&mut output) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            _ => {}
        }
    }
    Ok(String::from_utf8_lossy(&output).trim().to_owned())
}

fn wait_until(timeout: Duration, mut is_done: impl FnMut() -> io::Result<bool>) -> io::Result<()> {
    let started = Instant::now();
    while !is_done()? {
        if started.elapsed() >= timeout {
            let message = format!("timed out after {} s", timeout.as_secs());
            return Err(io::Error::new(io::ErrorKind::TimedOut, message));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT_TIMEOUT: Duration = Duration::from_millis(50);

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    #[test]
    fn waiting_for_a_held_account_lock_times_out() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("accounts.lock");
        let held = lock(&path, LOCK_TIMEOUT).unwrap();
        let error = lock(&path, SHORT_TIMEOUT).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert!(error.to_string().contains("accounts.lock"), "{error}");
        drop(held);
        lock(&path, LOCK_TIMEOUT).unwrap();
    }

    #[test]
    fn a_hung_useradd_is_killed() {
        let error = run_with_timeout(shell("exec sleep 3600"), SHORT_TIMEOUT).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn the_error_output_of_useradd_is_returned() {
        let output = run_with_timeout(shell("echo 'no free IDs' >&2; exit 4"), RUN_TIMEOUT).unwrap();
        assert_eq!(output, "no free IDs");
    }
}
