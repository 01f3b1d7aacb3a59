//! Finds the programs and libraries that a package update has replaced under a running process.
//!
//! A package manager renames the new file over the old one. The process keeps the old file, and the kernel then shows
//! its path with a suffix.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::{Gid, Uid, setfsgid, setfsuid};

use super::Process;

const DELETED_SUFFIX: &str = " (deleted)";

/// Returns the path at which this program is installed. Unlike [`std::env::current_exe`], it stays valid after an
/// update, and then names the new build. `/proc/self/exe` always starts the running build.
pub fn installed_program() -> io::Result<PathBuf> {
    let program = std::env::current_exe()?;
    let installed = program.as_os_str().as_bytes().strip_suffix(DELETED_SUFFIX.as_bytes());
    Ok(installed.map_or_else(|| program.clone(), |path| OsStr::from_bytes(path).into()))
}

impl Process {
    /// Returns this process, unless `/proc` is not mounted.
    pub fn current() -> Option<Self> {
        Self::running(nix::unistd::getpid().as_raw())
    }

    /// Returns the executable and the libraries of the process that were replaced or removed after it had loaded them.
    /// The set is empty if the process has exited.
    ///
    /// This function blocks, and can do so for as long as the process waits for a disk.
    pub fn replaced_files(&self) -> io::Result<BTreeSet<PathBuf>> {
        let maps = read_maps(self.pid);
        // Another process may have received the PID.
        if !self.is_running() {
            return Ok(BTreeSet::new());
        }
        Ok(String::from_utf8_lossy(&maps?)
            .lines()
            .filter_map(replaced_file)
            .collect())
    }
}

fn read_maps(pid: i32) -> io::Result<Vec<u8>> {
    let dir = PathBuf::from(format!("/proc/{pid}"));
    match std::fs::read(dir.join("maps")) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => read_maps_as_owner(&dir),
        read => read,
    }
}

/// In a container, root usually lacks `CAP_SYS_PTRACE`, so only a process's own account can read its mappings.
fn read_maps_as_owner(dir: &Path) -> io::Result<Vec<u8>> {
    let owner = dir.metadata()?;
    // These calls change only the calling thread, which must therefore end afterwards.
    let read = || {
        setfsgid(Gid::from_raw(owner.gid()));
        setfsuid(Uid::from_raw(owner.uid()));
        std::fs::read(dir.join("maps"))
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, read)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Returns the path in a line of `/proc/PID/maps`, if the line maps code from a file that no longer has that name.
fn replaced_file(line: &str) -> Option<PathBuf> {
    let mapping = line.strip_suffix(DELETED_SUFFIX)?;
    let permissions = mapping.split(' ').nth(1)?;
    let path = &mapping[mapping.find('/')?..];
    // Shared memory and the output of a just-in-time compiler also appear as deleted files.
    let is_loaded_code = permissions == "r-xp" && !path.starts_with("/memfd:");
    is_loaded_code.then(|| path.into())
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use tokio::io::AsyncReadExt;

    use super::*;

    #[test]
    fn only_deleted_code_counts_as_replaced() {
        let file = |permissions: &str, path: &str| {
            replaced_file(&format!("7f00-7f10 {permissions} 00026000 fe:01 1835    {path}"))
        };
        let library = "/opt/my libraries/libssl.so.3";
        assert_eq!(file("r-xp", &format!("{library} (deleted)")), Some(library.into()));
        for (permissions, path) in [
            ("r-xp", library),
            ("r-xp", "[vdso]"),
            ("r--p", "/usr/lib/locale/locale-archive (deleted)"),
            ("r--s", "/var/lib/conclave/influxdb/data/1.tsm (deleted)"),
            ("rw-s", "/dev/zero (deleted)"),
            ("r-xs", "/dev/shm/shm-id-1 (deleted)"),
            ("r-xp", "/memfd:vmem (deleted)"),
        ] {
            assert_eq!(file(permissions, path), None, "{path}");
        }
    }

    /// Installs a shell as dpkg does. Another process writes the file, because a child that a concurrent test forks
    /// would inherit the open file, and keep it from being executed.
    fn install_shell(path: &Path) {
        let script = r#"cp /bin/sh "$0.dpkg-new" && mv "$0.dpkg-new" "$0""#;
        let status = std::process::Command::new("sh").args(["-c", script]).arg(path).status();
        assert!(status.unwrap().success());
    }

    #[tokio::test]
    async fn a_program_that_was_replaced_by_rename_is_found_until_it_exits() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().canonicalize().unwrap().join("sh");
        install_shell(&program);
        let mut command = tokio::process::Command::new(&program);
        command.args(["-c", "echo; read line"]).kill_on_drop(true);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        child.stdout.as_mut().unwrap().read_u8().await.unwrap();
        let process = Process::from_child(&child).unwrap();
        assert_eq!(process.replaced_files().unwrap(), BTreeSet::new());

        install_shell(&program);
        assert_eq!(process.replaced_files().unwrap(), BTreeSet::from([program]));

        child.kill().await.unwrap();
        assert_eq!(process.replaced_files().unwrap(), BTreeSet::new());
    }
}
