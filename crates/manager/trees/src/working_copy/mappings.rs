//! Finds the files that processes can change through shared memory mappings. inotify reports such a write only when the
//! process releases the file.

use std::collections::HashSet;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::io::Errno;

/// Returns the inodes that the processes of an account have mapped as shared, on any file system.
pub(super) fn shared_inodes(user: u32) -> io::Result<HashSet<u64>> {
    // With the mount option `hidepid`, the processes of other accounts would be missing without an error.
    std::fs::metadata("/proc/1")?;
    let mut inodes = HashSet::new();
    for entry in std::fs::read_dir("/proc")? {
        let entry = entry?;
        if !entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit) {
            continue;
        }
        match read_maps(&entry.path(), user) {
            Ok(maps) => inodes.extend(String::from_utf8_lossy(&maps).lines().filter_map(shared_inode)),
            Err(error) if has_exited(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(inodes)
}

fn has_exited(error: &io::Error) -> bool {
    error.kind() == ErrorKind::NotFound || Errno::from_io_error(error) == Some(Errno::SRCH)
}

/// Returns nothing for a process of another account.
fn read_maps(process: &Path, user: u32) -> io::Result<Vec<u8>> {
    if process.metadata()?.uid() != user {
        return Ok(Vec::new());
    }
    std::fs::read(process.join("maps"))
}

/// Parses a line with the fields address, permissions, offset, device and inode.
fn shared_inode(line: &str) -> Option<u64> {
    let mut fields = line.split_ascii_whitespace();
    if !fields.nth(1)?.ends_with('s') {
        return None;
    }
    fields.nth(2)?.parse().ok()
}
