//! Per-node clock skew, using Debian's libfaketime.
//!
//! Managers and the PostgreSQL servers that they start read the wall clock through the library. The monotonic clock
//! (timers, timeouts) is unaffected, as it is when an operator sets the system time.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use conclave_runtime::process::Process;

/// Name of the file in a node's directory that holds the node's clock offset.
const OFFSET_FILE: &str = "clock";
/// Time for which libfaketime caches the offset file.
const CACHED_SECONDS: u32 = 1;

/// Writes a wrapper script that runs managers under libfaketime, and returns its path.
///
/// # Panics
/// If the library is not installed, or the script cannot be written.
#[must_use]
pub fn write_wrapper(program: &Path, dir: &Path) -> PathBuf {
    let library = find_libfaketime().expect("libfaketime is not installed: run `deploy/test`");
    remove_stale_faketime_files();
    let text = format!(
        "#!/bin/sh\n\
         # A manager is started in its node's directory.\n\
         if [ \"$1\" = manager ]; then\n\
         \x20   export FAKETIME_TIMESTAMP_FILE=\"$PWD/{OFFSET_FILE}\" FAKETIME_CACHE_DURATION={CACHED_SECONDS}\n\
         \x20   export FAKETIME_DONT_FAKE_MONOTONIC=1 DONT_FAKE_MONOTONIC=1 LD_PRELOAD={library}\n\
         fi\n\
         exec {program} \"$@\"\n",
        library = library.display(),
        program = program.display(),
    );
    write_script(&dir.join("conclave-with-clock"), &text)
}

/// Writes a wrapper script that runs every command this many days in the past, and returns its path.
pub(crate) fn write_past_wrapper(program: &Path, wrapper: &Path, days: u32) -> PathBuf {
    let library = find_libfaketime().expect("libfaketime is not installed: run `deploy/test`");
    remove_stale_faketime_files();
    let text = format!(
        "#!/bin/sh\nFAKETIME=-{days}d FAKETIME_DONT_FAKE_MONOTONIC=1 LD_PRELOAD={} exec {} \"$@\"\n",
        library.display(),
        program.display(),
    );
    write_script(wrapper, &text)
}

fn write_script(path: &Path, text: &str) -> PathBuf {
    std::fs::write(path, text).expect("failed to write the wrapper script");
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755))
        .expect("failed to make the wrapper script executable");
    path.to_owned()
}

/// Sets the clock offset, in seconds, of the node in the given directory. A negative offset sets the clock back.
///
/// # Errors
/// If the file cannot be written.
pub fn set_offset(node: &Path, seconds: i64) -> std::io::Result<()> {
    let new = node.join("clock.new");
    std::fs::write(&new, format!("{seconds:+}\n"))?;
    // The file is replaced atomically because every process of the node reads it.
    std::fs::rename(new, node.join(OFFSET_FILE))
}

/// Removes the two shared-memory files that libfaketime leaves behind for each killed process. They are named after the
/// PID. A later process with the same PID would exit with status 1 if it runs as a different user than its parent.
fn remove_stale_faketime_files() {
    for entry in std::fs::read_dir("/dev/shm")
        .expect("failed to list /dev/shm")
        .flatten()
    {
        let name = entry.file_name().to_string_lossy().into_owned();
        let parse_pid = |prefix| name.strip_prefix(prefix)?.parse().ok();
        let pid = ["sem.faketime_sem_", "faketime_shm_"].into_iter().find_map(parse_pid);
        if pid.is_some_and(|pid| Process::running(pid).is_none())
            && let Err(error) = std::fs::remove_file(entry.path())
        {
            eprintln!("failed to remove {}: {error}", entry.path().display());
        }
    }
}

/// Returns the path of libfaketime for this architecture, according to `dpkg-query`.
fn find_libfaketime() -> Option<PathBuf> {
    let listed = Command::new("dpkg-query").args(["-L", "libfaketime"]).output().ok()?;
    let files = String::from_utf8_lossy(&listed.stdout).into_owned();
    let found = files.lines().find(|line| line.ends_with("libfaketimeMT.so.1"))?;
    Some(PathBuf::from(found))
}
