//! Measures the data disk, and the directories on it that the file store does not account for. The functions block.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use conclave_filesync::{FileSyncError, KeptData};
use conclave_operations::{Area, Directories};

use crate::quarantine::children;
use crate::state_dir::StateDir;

/// The places of quarantined and kept data: a directory below `data_dir`, and the prefix of the entries in it.
const KEPT_PLACES: [(&str, &str); 7] = [
    ("", "raft."),
    ("postgres", "data."),
    ("postgres", "lost-writes-"),
    ("postgres", "uncertain-"),
    ("files", "quarantine"),
    ("files", "damaged"),
    ("operations", "quarantine"),
];

#[derive(Debug, Clone, Copy)]
pub(super) struct Disk {
    pub(super) total: u64,
    pub(super) used: u64,
    /// The space for new files. It is zero if the disk is out of inodes.
    pub(super) free: u64,
}

impl Disk {
    pub(super) fn of(data_dir: &Path) -> crate::Result<Self> {
        let read = || -> io::Result<Self> {
            let disk = rustix::fs::statvfs(data_dir)?;
            Ok(Self {
                total: disk.f_blocks.saturating_mul(disk.f_frsize),
                used: disk.f_blocks.saturating_sub(disk.f_bfree).saturating_mul(disk.f_frsize),
                free: conclave_runtime::free_bytes(data_dir)?,
            })
        };
        read().map_err(FileSyncError::system("inspect", data_dir))
    }
}

pub(super) struct DirectorySizes {
    pub(super) database: u64,
    pub(super) local_copies: u64,
    pub(super) environments: u64,
    pub(super) metrics: u64,
    pub(super) kept: Vec<KeptData>,
    pub(super) uncommitted: Vec<PathBuf>,
}

impl DirectorySizes {
    pub(super) fn measure(data_dir: &Path, directories: &Directories) -> io::Result<Self> {
        let mut kept = Vec::new();
        for path in kept_paths(data_dir, directories)? {
            if path.is_dir() && !children(&path)?.is_empty() {
                let bytes = disk_usage(vec![path.clone()])?;
                kept.push(KeptData { path, bytes });
            }
        }
        let areas = [Area::Work, Area::Resources, Area::Blueprints];
        Ok(Self {
            database: disk_usage(vec![data_dir.join("postgres/data"), data_dir.join("raft")])?,
            local_copies: disk_usage(areas.map(|area| directories.root().join(area.path())).into())?,
            environments: disk_usage(vec![data_dir.join("environments")])?,
            metrics: disk_usage(vec![data_dir.join("influxdb")])?,
            kept,
            uncommitted: crate::uncommitted_copies(directories.root())?,
        })
    }
}

fn kept_paths(data_dir: &Path, directories: &Directories) -> io::Result<Vec<PathBuf>> {
    let mut places = Vec::from(KEPT_PLACES.map(|(parent, prefix)| (data_dir.join(parent), prefix)));
    for area in [Area::Work, Area::Resources] {
        let state_dirs = StateDir::list(directories, area)?;
        places.extend(state_dirs.into_iter().map(|path| (path, "rejected-")));
    }
    let mut paths = Vec::new();
    for (parent, prefix) in places {
        for path in children(&parent)? {
            let name = path.file_name().unwrap_or_default();
            if name.as_encoded_bytes().starts_with(prefix.as_bytes()) {
                paths.push(path);
            }
        }
    }
    Ok(paths)
}

/// Returns the allocated size of directories. `du` follows no links, and handles trees of any depth.
fn disk_usage(mut paths: Vec<PathBuf>) -> io::Result<u64> {
    paths.retain(|path| path.exists());
    if paths.is_empty() {
        return Ok(0);
    }
    let mut command = Command::new("du");
    command.args(["--summarize", "--total", "--one-file-system", "--block-size=1", "--"]);
    // `du` fails if a file disappears, but it still prints the total.
    let output = command.args(paths).output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let last_line = text.lines().last().unwrap_or_default();
    let total = last_line.split('\t').next().and_then(|number| number.parse().ok());
    total.ok_or_else(|| io::Error::other(format!("du ended with {}", output.status)))
}
