//! Replaces the files of a supervised server if they are what keeps it from starting. This applies only to servers
//! whose data the cluster can do without: RabbitMQ and InfluxDB.
//!
//! After a failed start, the server is tried on an empty directory. If that works, it gets its own files once more,
//! because the cause of the failure may have ended in the meantime. Only if it then fails again are they set aside.

use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use parking_lot::Mutex;

use super::{Signal, StartMonitor};
use crate::disk::{RESERVE_BYTES, free_bytes, remove_tree};

/// The subdirectory that has the files which were set aside last.
pub const DAMAGED_DIR: &str = "damaged";
/// The subdirectory that a server uses for a trial.
pub const TRIAL_DIR: &str = "trial";

/// What the recent starts have shown about the server's own files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Verdict {
    #[default]
    Trusted,
    /// A start with them has failed.
    Suspected,
    /// A trial has passed since then.
    LastChance,
    Damaged,
}

impl Verdict {
    fn after_failed_start(self) -> Self {
        match self {
            Self::Trusted | Self::Suspected => Self::Suspected,
            Self::LastChance | Self::Damaged => Self::Damaged,
        }
    }

    fn after_trial(has_passed: bool) -> Self {
        if has_passed { Self::LastChance } else { Self::Trusted }
    }
}

/// What a supervisor does before it starts a server with its own directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Preparation {
    Nothing,
    /// Start the server with this empty directory, stop it, and call [`ServerFiles::record_trial`].
    Trial(PathBuf),
    /// Record this evidence in the history, and call [`ServerFiles::set_aside`].
    SetAside(&'static str),
}

/// The data directory of one server. All methods that return an [`io::Result`] block.
#[derive(Debug)]
pub struct ServerFiles {
    dir: PathBuf,
    verdict: Mutex<Verdict>,
    starts: StartMonitor,
}

impl ServerFiles {
    pub fn new(dir: PathBuf, starts: StartMonitor) -> Self {
        let verdict = Mutex::default();
        Self { dir, verdict, starts }
    }

    /// Records that a server ran with its own files, but never worked. A server that was killed proves nothing about
    /// them, because the kernel also kills one that lacks memory.
    pub fn record_failed_start(&self, exit_status: Option<ExitStatus>) {
        let signal = exit_status.and_then(|status| status.signal());
        if signal != Some(Signal::SIGKILL as i32) {
            let mut verdict = self.verdict.lock();
            *verdict = verdict.after_failed_start();
        }
    }

    /// Records that a server works with its own files.
    pub fn record_working(&self) {
        *self.verdict.lock() = Verdict::Trusted;
    }

    #[expect(clippy::disallowed_methods, reason = "the directory is temporary")]
    pub fn record_trial(&self, has_passed: bool) -> io::Result<()> {
        *self.verdict.lock() = Verdict::after_trial(has_passed);
        remove_tree(&self.dir.join(TRIAL_DIR))
    }

    /// Decides what precedes the next start. The directory must exist, and no server may be using it.
    pub fn prepare(&self) -> io::Result<Preparation> {
        self.prepare_with(free_bytes(&self.dir)?)
    }

    #[expect(clippy::disallowed_methods, reason = "the directory is temporary")]
    fn prepare_with(&self, free_bytes: u64) -> io::Result<Preparation> {
        // A manager that is killed during a trial leaves this directory behind.
        let trial_dir = self.dir.join(TRIAL_DIR);
        if trial_dir.symlink_metadata().is_ok() {
            remove_tree(&trial_dir)?;
        }
        let mut verdict = self.verdict.lock();
        // Intact files can need more space for a start than new ones.
        if free_bytes < RESERVE_BYTES {
            *verdict = Verdict::Trusted;
        }
        match *verdict {
            Verdict::Trusted | Verdict::LastChance => Ok(Preparation::Nothing),
            Verdict::Suspected => {
                DirBuilder::new().mode(0o700).create(&trial_dir)?;
                Ok(Preparation::Trial(trial_dir))
            }
            Verdict::Damaged => Ok(Preparation::SetAside(
                "it failed to start with its own files twice, and worked with new files in between",
            )),
        }
    }

    /// Moves all files into a subdirectory, where they replace those of an earlier call. The directory itself stays,
    /// because it may be a mount point.
    #[expect(clippy::disallowed_methods, reason = "the caller has recorded the step")]
    pub fn set_aside(&self) -> io::Result<()> {
        let damaged_dir = self.dir.join(DAMAGED_DIR);
        remove_tree(&damaged_dir)?;
        let entries: Vec<_> = self.dir.read_dir()?.collect::<io::Result<_>>()?;
        DirBuilder::new().mode(0o700).create(&damaged_dir)?;
        for entry in entries {
            std::fs::rename(entry.path(), damaged_dir.join(entry.file_name()))?;
        }
        tracing::warn!(path = %damaged_dir.display(), "set the damaged files of a server aside");
        self.record_working();
        self.starts.record_data_loss();
        File::open(&self.dir)?.sync_all()
    }

    /// Writes the files to the disk. The servers do not do that for all files that they create at their first start.
    pub fn sync(&self) -> io::Result<()> {
        let mut paths = vec![self.dir.clone()];
        while let Some(path) = paths.pop() {
            match sync_entry(&path) {
                Ok(children) => paths.extend(children),
                // The server is running, and deletes temporary files.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Syncs a file or a directory, and returns the files and directories in it.
fn sync_entry(path: &Path) -> io::Result<Vec<PathBuf>> {
    // The server's account could have replaced the file with a named pipe.
    let file = File::options()
        .read(true)
        .custom_flags(nix::libc::O_NONBLOCK)
        .open(path)?;
    file.sync_all()?;
    let mut children = Vec::new();
    if file.metadata()?.is_dir() {
        for entry in path.read_dir()? {
            let entry = entry?;
            let kind = entry.file_type()?;
            if (kind.is_file() || kind.is_dir()) && entry.file_name() != DAMAGED_DIR {
                children.push(entry.path());
            }
        }
    }
    Ok(children)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STARTS: usize = 20;

    /// Supervises a server whose starts and trials all fail while `has_other_fault` holds for their number. Returns
    /// whether its files were set aside.
    fn supervise(is_damaged: bool, free: u64, signal: i32, has_other_fault: impl Fn(usize) -> bool) -> bool {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("data"), "kept").unwrap();
        let starts = StartMonitor::default();
        let files = ServerFiles::new(dir.path().to_owned(), starts.clone());
        for number in 0..STARTS {
            match files.prepare_with(free).unwrap() {
                Preparation::Trial(_) => files.record_trial(!has_other_fault(number)).unwrap(),
                Preparation::SetAside(_) => files.set_aside().unwrap(),
                Preparation::Nothing if has_other_fault(number) || (is_damaged && dir.path().join("data").exists()) => {
                    files.record_failed_start(Some(ExitStatus::from_raw(signal)));
                }
                Preparation::Nothing => files.record_working(),
            }
        }
        files.sync().unwrap();
        let is_set_aside = dir.path().join("damaged/data").exists();
        assert_ne!(is_set_aside, dir.path().join("data").exists());
        assert_eq!(is_set_aside, starts.data_lost_at().is_some());
        assert!(!dir.path().join(TRIAL_DIR).exists());
        is_set_aside
    }

    #[test]
    fn only_damaged_files_are_set_aside_whenever_another_fault_ends() {
        for end in 0..STARTS / 2 {
            assert!(!supervise(false, u64::MAX, 0, |number| number < end), "{end}");
            assert!(supervise(true, u64::MAX, 0, |number| number < end), "{end}");
        }
    }

    #[test]
    fn a_full_disk_or_a_lack_of_memory_costs_no_files() {
        assert!(!supervise(true, 0, 0, |_| false));
        assert!(!supervise(true, u64::MAX, Signal::SIGKILL as i32, |_| false));
    }
}
