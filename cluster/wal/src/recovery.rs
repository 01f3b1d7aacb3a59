//! Crash recovery for the log.
//!
//! A crash can only tear data that was written since the last completed sync, and any subset of those sectors may have
//! reached the disk. An invalid frame in the last segment is therefore a **torn tail** if it can belong to the last
//! epoch. In that case, nothing from this frame on was acknowledged, and it is truncated. The frame is **corrupt** if a
//! valid frame from a later epoch follows it, which proves that a sync has completed since. In earlier segments an
//! invalid frame is always corrupt, because a segment is synced before the next one is created.
//!
//! One case cannot be detected: corruption in the very last epoch, with no later frame after it, looks like a torn
//! write. The consensus crate narrows this window by writing the committed index after each group, which starts a new
//! epoch.

use std::path::Path;

use crate::WalError;
use crate::frame::{self, ALIGNMENT, FIRST_OF_EPOCH, Frame, SEGMENT_HEADER_BYTES};

/// Statistics from the recovery of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Recovery {
    /// Number of recovered frames.
    pub frames: u64,
    /// Number of bytes truncated from the torn tail.
    pub torn_bytes: u64,
}

/// The result of scanning one segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ScanResult {
    pub(crate) frames: u64,
    pub(crate) valid_end: u64,
    /// Epoch of the last valid frame, or the initial epoch if the segment has no frames.
    pub(crate) epoch: u64,
}

/// The contents of one segment and its position in the log.
pub(crate) struct Segment<'a> {
    pub(crate) number: u64,
    pub(crate) path: &'a Path,
    pub(crate) bytes: &'a [u8],
    pub(crate) is_last: bool,
}

impl Segment<'_> {
    pub(crate) fn corrupt(&self, offset: usize, reason: impl Into<String>) -> WalError {
        WalError::Corrupt {
            path: self.path.to_owned(),
            offset: offset as u64,
            reason: reason.into(),
        }
    }

    /// Returns the epoch that precedes the segment, from its header.
    ///
    /// Returns `None` for a last segment without a valid header, because the crash interrupted its creation. If such a
    /// segment contains frames, it is corrupt, because frames are only written after the header is synced.
    pub(crate) fn preceding_epoch(&self) -> Result<Option<u64>, WalError> {
        if let Some(epoch) = frame::decode_segment_header(self.bytes, self.number) {
            return Ok(Some(epoch));
        }
        if !self.is_last {
            return Err(self.corrupt(0, "the segment's header is invalid"));
        }
        match self.next_valid(ALIGNMENT) {
            Some((offset, _)) => Err(self.corrupt(0, format!("no header, but a frame at byte {offset}"))),
            None => Ok(None),
        }
    }

    /// Passes each frame to `visit`, in order. `epoch` is the epoch of the previous segment's last frame.
    pub(crate) fn scan(
        &self,
        mut epoch: u64,
        visit: &mut dyn FnMut(Frame) -> std::io::Result<()>,
    ) -> Result<ScanResult, WalError> {
        let mut offset = SEGMENT_HEADER_BYTES;
        let mut frames = 0;
        while offset < self.bytes.len() {
            let Some((header, payload)) = frame::decode(&self.bytes[offset..], self.number) else {
                self.check_torn_tail(offset, epoch)?;
                break;
            };
            let starts_epoch = header.flags & FIRST_OF_EPOCH != 0;
            if header.epoch != epoch + u64::from(starts_epoch) {
                let reason = format!("a frame of epoch {} follows epoch {epoch}", header.epoch);
                return Err(self.corrupt(offset, reason));
            }
            epoch = header.epoch;
            visit(Frame {
                segment: self.number,
                kind: header.kind,
                payload: payload.to_vec(),
            })
            .map_err(WalError::Rejected)?;
            frames += 1;
            offset += header.frame_bytes();
        }
        Ok(ScanResult {
            frames,
            valid_end: offset.min(self.bytes.len()) as u64,
            epoch,
        })
    }

    /// Checks that the invalid frame at `offset` can be a torn write, and reports corruption otherwise. See the module
    /// documentation.
    fn check_torn_tail(&self, offset: usize, epoch: u64) -> Result<(), WalError> {
        if !self.is_last {
            return Err(self.corrupt(offset, "an invalid frame in a completed segment"));
        }
        let mut from = offset + ALIGNMENT;
        while let Some((found, header)) = self.next_valid(from) {
            let starts_epoch = header.flags & FIRST_OF_EPOCH != 0;
            if header.epoch > epoch + 1 || (header.epoch == epoch + 1 && starts_epoch) {
                let reason = format!(
                    "an invalid frame after epoch {epoch}, followed by epoch {} at byte {found}",
                    header.epoch
                );
                return Err(self.corrupt(offset, reason));
            }
            from = found + header.frame_bytes();
        }
        Ok(())
    }

    fn next_valid(&self, from: usize) -> Option<(usize, frame::Header)> {
        (from..self.bytes.len())
            .step_by(ALIGNMENT)
            .find_map(|offset| frame::decode(&self.bytes[offset..], self.number).map(|(header, _)| (offset, header)))
    }
}
