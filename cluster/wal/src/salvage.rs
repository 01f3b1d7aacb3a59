//! Reads what is left of a damaged log.

use std::path::Path;

use crate::frame::{self, ALIGNMENT, Frame};
use crate::wal::{list_segments, read_all, segment_path};
use crate::{Disk, WalError};

/// Passes every frame with a valid checksum to `visit`, oldest first, and skips the others. It changes no file.
///
/// # Errors
/// Fails if a segment is missing or cannot be read.
pub fn salvage(disk: &dyn Disk, dir: &Path, visit: &mut dyn FnMut(Frame)) -> Result<(), WalError> {
    for segment in list_segments(disk, dir)? {
        let path = segment_path(dir, segment);
        let file = disk.open(&path).map_err(WalError::io("open", &path))?;
        let bytes = read_all(&*file).map_err(WalError::io("read", &path))?;
        let mut offset = 0;
        while offset < bytes.len() {
            let Some((header, payload)) = frame::decode(&bytes[offset..], segment) else {
                offset += ALIGNMENT;
                continue;
            };
            visit(Frame {
                segment,
                kind: header.kind,
                payload: payload.to_vec(),
            });
            offset += header.frame_bytes();
        }
    }
    Ok(())
}
