//! Timelines of a data directory: their history files, and the WAL segment that a new timeline shares with its parent.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use conclave_cluster_state::database::Lsn;
use conclave_runtime::account::Account;
use conclave_status::details::WalPosition;

use crate::{DatabaseError, SegmentSize};

/// The reason written to a placeholder history file, which reserves the number of a timeline that was never started.
const PLACEHOLDER_REASON: &str = "claimed by an abandoned promotion";
/// Offset of the segment size in the header of a segment's first page.
const SEGMENT_SIZE_OFFSET: u64 = 32;
const PAGE_BYTES: usize = 8192;
/// Byte range of the page address in a WAL page header.
const PAGE_ADDRESS: std::ops::Range<usize> = 8..16;

/// The timelines in `pg_wal`.
pub(crate) struct Timelines<'a> {
    pub(crate) wal: PathBuf,
    pub(crate) account: &'a Account,
}

/// The last entry of a history file: the parent timeline and the position of the branch.
struct BranchPoint {
    parent: u32,
    at: Lsn,
}

impl Timelines<'_> {
    fn history(&self, timeline: u32) -> PathBuf {
        self.wal.join(format!("{timeline:08X}.history"))
    }

    fn segment(&self, timeline: u32, at: Lsn, size: SegmentSize) -> PathBuf {
        self.wal.join(size.file_name(timeline, size.number_at(at)))
    }

    /// Returns the size of the segments, or `None` if there is no segment. This also works while the server is stopped.
    pub(super) fn segment_size(&self) -> Result<Option<SegmentSize>, DatabaseError> {
        for entry in std::fs::read_dir(&self.wal).map_err(DatabaseError::file("list", &self.wal))? {
            let path = entry.map_err(DatabaseError::file("list", &self.wal))?.path();
            if path.file_name().is_none_or(|name| name.len() != 24) {
                continue;
            }
            match declared_size(&path) {
                Ok(Some(size)) => return Ok(Some(size)),
                Ok(None) => {}
                Err(error) if is_missing(&error) => {}
                Err(error) => return Err(DatabaseError::file("read", &path)(error)),
            }
        }
        Ok(None)
    }

    /// Makes the next promotion use timeline `target`. PostgreSQL picks the number after the highest timeline that has
    /// a history file. The allocated number is higher than that if an earlier promotion was abandoned, so this fills
    /// the gap with placeholder history files.
    pub(crate) fn reserve(&self, current: u32, target: u32) -> Result<(), DatabaseError> {
        let parent = std::fs::read_to_string(self.history(current)).unwrap_or_default();
        for timeline in current + 1..target {
            let path = self.history(timeline);
            if path.exists() {
                continue;
            }
            let text = format!("{parent}{current}\t0/1\t{PLACEHOLDER_REASON}\n");
            std::fs::write(&path, text).map_err(DatabaseError::file("write", &path))?;
            self.account.chown(&path)?;
        }
        Ok(())
    }

    /// Copies the history files to a data directory that continues from this one.
    pub(crate) fn copy_histories(&self, to: &Timelines<'_>) -> Result<(), DatabaseError> {
        for timeline in self.list()? {
            let path = to.history(timeline);
            std::fs::copy(self.history(timeline), &path).map_err(DatabaseError::file("write", &path))?;
            self.account.chown(&path)?;
            let synced = std::fs::File::open(&path).and_then(|file| file.sync_all());
            synced.map_err(DatabaseError::file("sync", &path))?;
        }
        Ok(())
    }

    /// Returns the position at which the timeline branched from its parent.
    pub(crate) fn switch_point(&self, timeline: u32) -> Option<Lsn> {
        branch_point(&std::fs::read_to_string(self.history(timeline)).ok()?).map(|branch_point| branch_point.at)
    }

    /// Returns the position at which each timeline up to `latest` begins, oldest first.
    pub(super) fn starts(&self, latest: u32) -> Result<Vec<WalPosition>, DatabaseError> {
        if let Some(starts) = self.read_starts(latest)? {
            return Ok(starts);
        }
        // A new copy of the primary has only the current history file, which also lists the earlier timelines.
        for later in self.list()?.into_iter().filter(|timeline| *timeline > latest) {
            let mut starts = self.read_starts(later)?.unwrap_or_default();
            if let Some(index) = starts.iter().position(|start| start.timeline == latest) {
                starts.truncate(index + 1);
                return Ok(starts);
            }
        }
        // A promotion that crashed may have created a segment of `latest`, but no history file.
        for earlier in (2..latest).rev() {
            if let Some(starts) = self.read_starts(earlier)? {
                return Ok(starts);
            }
        }
        Ok(parse_starts(1, ""))
    }

    /// Returns the starts in a timeline's own history file, or `None` if that is missing or a placeholder.
    fn read_starts(&self, timeline: u32) -> Result<Option<Vec<WalPosition>>, DatabaseError> {
        let path = self.history(timeline);
        match std::fs::read_to_string(&path) {
            Ok(text) if text.trim_end().ends_with(PLACEHOLDER_REASON) => Ok(None),
            Ok(text) => Ok(Some(parse_starts(timeline, &text))),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(DatabaseError::file("read", &path)(error)),
        }
    }

    /// Returns a checksum of the WAL just before `end`, or `None` if this node does not have that WAL. A timeline's
    /// first segment begins with its parent's WAL, so this tries the timelines in the order of `starts`.
    pub(super) fn checksum(&self, starts: &[WalPosition], end: WalPosition) -> Result<Option<u64>, DatabaseError> {
        let Some(last_byte) = end.lsn.0.checked_sub(1) else {
            return Ok(None);
        };
        let Some(size) = self.segment_size()? else {
            return Ok(None);
        };
        for start in starts.iter().filter(|start| start.timeline >= end.timeline) {
            let path = self.segment(start.timeline, Lsn(last_byte), size);
            match File::open(&path).and_then(|segment| checksum_until(&segment, last_byte, size)) {
                Ok(Some(checksum)) => return Ok(Some(checksum)),
                Ok(None) => {}
                Err(error) if is_missing(&error) => {}
                Err(error) => return Err(DatabaseError::file("read", &path)(error)),
            }
        }
        Ok(None)
    }

    /// Removes files that a crash at the start of a new timeline left behind, and that would keep a standby from
    /// replaying all of its WAL.
    pub(crate) fn make_startable(&self) -> Result<(), DatabaseError> {
        for timeline in self.list()?.into_iter().rev() {
            let path = self.history(timeline);
            let text = std::fs::read_to_string(&path).map_err(DatabaseError::file("read", &path))?;
            if !text.trim_end().ends_with(PLACEHOLDER_REASON) {
                return match branch_point(&text) {
                    Some(branch_point) => self.remove_partial_segment(timeline, &branch_point),
                    None => Ok(()),
                };
            }
            // A promotion crashed before it started its timeline. The placeholder would make recovery fail with "not a
            // child of this server's history".
            std::fs::remove_file(&path).map_err(DatabaseError::file("remove", &path))?;
        }
        Ok(())
    }

    /// Removes the history files that no standby can request, because their WAL is gone. Each file repeats all earlier
    /// ones, so their total size would grow with the square of the number of failovers.
    pub(super) fn remove_obsolete_histories(&self) -> Result<(), DatabaseError> {
        let Some(size) = self.segment_size()? else {
            return Ok(());
        };
        let mut with_wal = BTreeSet::new();
        for entry in std::fs::read_dir(&self.wal).map_err(DatabaseError::file("list", &self.wal))? {
            let name = entry.map_err(DatabaseError::file("list", &self.wal))?.file_name();
            with_wal.extend(
                size.parse_file_name(&name.to_string_lossy())
                    .map(|(timeline, _)| timeline),
            );
        }
        let Some(oldest) = with_wal.first() else {
            return Ok(());
        };
        // The first segment of a timeline also serves a standby that is still on its parent.
        let parent = self.starts(*oldest)?.into_iter().rev().nth(1);
        let first_needed = parent.map_or(0, |start| start.timeline);
        for timeline in self.list()?.into_iter().filter(|timeline| *timeline < first_needed) {
            let path = self.history(timeline);
            std::fs::remove_file(&path).map_err(DatabaseError::file("remove", &path))?;
        }
        Ok(())
    }

    /// Returns the timelines that have a history file, in ascending order.
    pub(super) fn list(&self) -> Result<Vec<u32>, DatabaseError> {
        let list = || -> std::io::Result<Vec<u32>> {
            let mut timelines = Vec::new();
            for entry in std::fs::read_dir(&self.wal)? {
                let name = entry?.file_name();
                let number = name.to_str().and_then(|name| name.strip_suffix(".history"));
                timelines.extend(number.and_then(|number| u32::from_str_radix(number, 16).ok()));
            }
            timelines.sort_unstable();
            Ok(timelines)
        };
        list().map_err(DatabaseError::file("list", &self.wal))
    }

    /// Removes a partially received first segment of a new timeline, so that it is streamed again.
    ///
    /// A standby streams that segment from its beginning, although it already has most of it on the parent timeline. If
    /// the transfer is interrupted, recovery reads the partial segment instead of the parent's complete one and cannot
    /// continue. The cluster would then lose acknowledged WAL.
    fn remove_partial_segment(&self, timeline: u32, branch_point: &BranchPoint) -> Result<(), DatabaseError> {
        let Some(size) = self.segment_size()? else {
            return Ok(());
        };
        let new = self.segment(timeline, branch_point.at, size);
        let old = self.segment(branch_point.parent, branch_point.at, size);
        if !new.exists() || !old.exists() {
            return Ok(());
        }
        let read = |path: &Path| std::fs::read(path).map_err(DatabaseError::file("read", path));
        if is_partial(&read(&new)?, &read(&old)?, branch_point.at, size) {
            tracing::info!(
                timeline,
                "removing a partial WAL segment that is complete on the parent timeline"
            );
            std::fs::remove_file(&new).map_err(DatabaseError::file("remove", &new))?;
        }
        Ok(())
    }
}

fn is_missing(error: &std::io::Error) -> bool {
    matches!(
        error.kind(),
        std::io::ErrorKind::NotFound | std::io::ErrorKind::UnexpectedEof
    )
}

/// Returns the size in a segment's header, or `None` if the segment has not been written yet.
fn declared_size(path: &Path) -> std::io::Result<Option<SegmentSize>> {
    let mut field = [0; 4];
    File::open(path)?.read_exact_at(&mut field, SEGMENT_SIZE_OFFSET)?;
    let bytes = u64::from(u32::from_le_bytes(field));
    Ok(SegmentSize::try_from(bytes).ok())
}

fn parse_starts(timeline: u32, history: &str) -> Vec<WalPosition> {
    let mut starts = Vec::new();
    let mut lsn = Lsn(0);
    for branch in history.lines().filter_map(branch_point) {
        starts.push(WalPosition {
            timeline: branch.parent,
            lsn,
        });
        lsn = branch.at;
    }
    starts.push(WalPosition { timeline, lsn });
    starts
}

/// Returns a checksum of the last two pages up to the position `last_byte`, or `None` if they have not been written.
fn checksum_until(segment: &File, last_byte: u64, size: SegmentSize) -> std::io::Result<Option<u64>> {
    let page_bytes = PAGE_BYTES as u64;
    let offset = last_byte % size.bytes();
    let segment_start = last_byte - offset;
    let mut page = offset - offset % page_bytes;
    loop {
        let mut address = [0; 8];
        segment.read_exact_at(&mut address, page + PAGE_ADDRESS.start as u64)?;
        if u64::from_le_bytes(address) == segment_start + page {
            break;
        }
        // After a forced switch, the WAL ends at the end of a segment whose last pages are unused.
        if offset + 1 < size.bytes() || page == 0 {
            return Ok(None);
        }
        page -= page_bytes;
    }
    let from = page.saturating_sub(page_bytes);
    let to = (offset + 1).min(page + page_bytes);
    let mut bytes = vec![0; (to - from) as usize];
    segment.read_exact_at(&mut bytes, from)?;
    let digest = ring::digest::digest(&ring::digest::SHA256, &bytes);
    Ok(digest.as_ref().first_chunk().copied().map(u64::from_le_bytes))
}

/// Parses the last branch entry of a history file.
fn branch_point(text: &str) -> Option<BranchPoint> {
    text.lines().rev().find_map(|line| {
        let mut fields = line.split('\t');
        let parent = fields.next()?.trim().parse().ok()?;
        let at = fields.next()?.parse().ok()?;
        Some(BranchPoint { parent, at })
    })
}

/// Returns whether the new timeline's segment ends before the branch point while the parent's segment continues. In
/// unclear cases it returns `false`. Anything acknowledged on the new timeline comes after the branch point.
fn is_partial(new: &[u8], old: &[u8], switch: Lsn, size: SegmentSize) -> bool {
    let within = usize::try_from(switch.0 % size.bytes()).unwrap_or(0);
    let start = switch.0 - switch.0 % size.bytes();
    let pages = |segment: &[u8]| {
        let is_written = |(number, page): &(usize, &[u8])| {
            let address = (start + (number * PAGE_BYTES) as u64).to_le_bytes();
            page.get(PAGE_ADDRESS) == Some(address.as_slice())
        };
        segment.chunks(PAGE_BYTES).enumerate().take_while(is_written).count()
    };
    let have = pages(new);
    let needed = within.div_ceil(PAGE_BYTES);
    if have < needed {
        return pages(old) > have;
    }
    // All required pages exist, but the last one may be a truncated copy of the parent's page.
    let from = (needed.max(1) - 1) * PAGE_BYTES;
    let (Some(new), Some(old)) = (new.get(from..within), old.get(from..within)) else {
        return false;
    };
    let written = new.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    have == needed && written < new.len() && new[..written] == old[..written] && new != old
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZES: [SegmentSize; 2] = [SegmentSize::SMALL, SegmentSize::LARGE];

    /// Returns a segment that contains `bytes` bytes of WAL.
    fn segment(bytes: usize, size: SegmentSize) -> Vec<u8> {
        let mut segment = vec![0; 4 * PAGE_BYTES];
        for (number, page) in segment.chunks_mut(PAGE_BYTES).enumerate() {
            page.fill(7);
            page[PAGE_ADDRESS].copy_from_slice(&(3 * size.bytes() + (number * PAGE_BYTES) as u64).to_le_bytes());
        }
        segment[bytes..].fill(0);
        segment
    }

    #[test]
    fn wal_checksum_covers_only_written_bytes_before_the_position() {
        SIZES.into_iter().for_each(check_checksums);
    }

    fn check_checksums(size: SegmentSize) {
        let checksum = |written: usize, end: u64| {
            let file = tempfile::tempfile().unwrap();
            file.set_len(size.bytes()).unwrap();
            file.write_all_at(&segment(written, size), 0).unwrap();
            checksum_until(&file, 3 * size.bytes() + end - 1, size).unwrap()
        };
        assert_eq!(checksum(9000, 9000).unwrap(), checksum(20_000, 9000).unwrap());
        assert_ne!(checksum(9000, 9000), checksum(8900, 9000));
        assert_eq!(checksum(8000, 9000), None);
        assert_ne!(checksum(9000, size.bytes()), checksum(9100, size.bytes()));
    }

    #[test]
    fn detects_partial_segment() {
        SIZES.into_iter().for_each(check_partial_segments);
    }

    fn check_partial_segments(size: SegmentSize) {
        let switch = 2 * PAGE_BYTES + 100;
        let partial = |new: usize, old: usize| {
            is_partial(
                &segment(new, size),
                &segment(old, size),
                Lsn(3 * size.bytes() + switch as u64),
                size,
            )
        };
        assert!(partial(PAGE_BYTES, switch), "a page is missing");
        assert!(
            partial(2 * PAGE_BYTES + 50, switch),
            "a part of the last page is missing"
        );
        assert!(partial(0, switch), "nothing has been received yet");
        assert!(!partial(switch, switch), "the segment ends at the branch point");
        assert!(
            !partial(switch + 40, switch),
            "the segment continues after the branch point"
        );
        assert!(
            !partial(3 * PAGE_BYTES + 40, switch),
            "the segment continues on the next page"
        );
        assert!(
            !partial(switch + 40, PAGE_BYTES),
            "the parent's segment is the partial one"
        );
    }

    #[test]
    fn trailing_placeholder_histories_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let account = Account::for_children("postgres").unwrap();
        let timelines = Timelines {
            wal: dir.path().to_owned(),
            account: &account,
        };
        std::fs::write(timelines.history(2), "1\t0/3000060\tno recovery target specified\n").unwrap();
        timelines.reserve(2, 5).unwrap();
        assert_eq!(timelines.list().unwrap(), [2, 3, 4]);
        timelines.make_startable().unwrap();
        assert_eq!(timelines.list().unwrap(), [2]);
        assert_eq!(timelines.switch_point(2), Some(Lsn(0x300_0060)));
        // A placeholder below a real timeline is kept, because PostgreSQL needs it to find the later timeline.
        timelines.reserve(2, 4).unwrap();
        let text = "1\t0/3000060\tx\n\n2\t0/5000028\tno recovery target specified\n";
        std::fs::write(timelines.history(4), text).unwrap();
        timelines.make_startable().unwrap();
        assert_eq!(timelines.list().unwrap(), [2, 3, 4]);
        assert_eq!(timelines.switch_point(4), Some(Lsn(0x500_0028)));
    }
}
