//! The size of a database's WAL segments, which `initdb` fixes for the database's lifetime.

use conclave_cluster_state::database::Lsn;
use serde::{Deserialize, Serialize};

const MEBIBYTE: u64 = 1 << 20;
const MAX_BYTES: u64 = 1 << 30;

/// A WAL segment size. It is serialized as a number of bytes, and its default is that of `initdb`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u64")]
pub struct SegmentSize(u64);

#[derive(Debug, thiserror::Error)]
#[error("{0} bytes is not a WAL segment size")]
pub struct InvalidSegmentSize(u64);

impl SegmentSize {
    /// The size in new clusters. A promotion copies the current segment, and sends it to each standby twice.
    pub const SMALL: Self = Self(MEBIBYTE);
    /// PostgreSQL's default, and the size in clusters that were created with version 0.4 or earlier.
    pub const LARGE: Self = Self(16 * MEBIBYTE);

    pub const fn bytes(self) -> u64 {
        self.0
    }

    pub fn mebibytes(self) -> u64 {
        self.0 / MEBIBYTE
    }

    /// Returns the number of the segment that contains the byte at `lsn`.
    pub fn number_at(self, lsn: Lsn) -> u64 {
        lsn.0 / self.0
    }

    pub fn file_name(self, timeline: u32, number: u64) -> String {
        let high = number / self.segments_per_log_id();
        let low = number % self.segments_per_log_id();
        format!("{timeline:08X}{high:08X}{low:08X}")
    }

    /// Returns the timeline and the number in a segment's file name, or `None` for any other name.
    pub fn parse_file_name(self, name: &str) -> Option<(u32, u64)> {
        let is_hex = |character: char| matches!(character, '0'..='9' | 'A'..='F');
        if name.len() != 24 || !name.chars().all(is_hex) {
            return None;
        }
        let timeline = u32::from_str_radix(&name[..8], 16).ok()?;
        let high = u64::from_str_radix(&name[8..16], 16).ok()?;
        let low = u64::from_str_radix(&name[16..], 16).ok()?;
        let number = high * self.segments_per_log_id() + low;
        (low < self.segments_per_log_id()).then_some((timeline, number))
    }

    fn segments_per_log_id(self) -> u64 {
        (1 << 32) / self.0
    }
}

impl Default for SegmentSize {
    fn default() -> Self {
        Self::LARGE
    }
}

impl TryFrom<u64> for SegmentSize {
    type Error = InvalidSegmentSize;

    fn try_from(bytes: u64) -> Result<Self, InvalidSegmentSize> {
        if bytes.is_power_of_two() && (MEBIBYTE..=MAX_BYTES).contains(&bytes) {
            return Ok(Self(bytes));
        }
        Err(InvalidSegmentSize(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_names_match_postgres() {
        let cases = [
            (SegmentSize::LARGE, "0000000200000016000000B3"),
            (SegmentSize::SMALL, "000000020000001600000B37"),
        ];
        for (size, name) in cases {
            let number = size.number_at(Lsn(0x16_B374_D848));
            assert_eq!(size.file_name(2, number), name);
            assert_eq!(size.parse_file_name(name), Some((2, number)));
        }
    }

    #[test]
    fn invalid_segment_sizes_are_rejected() {
        assert_eq!(serde_json::from_str("1048576").ok(), Some(SegmentSize::SMALL));
        for text in ["0", "4096", "3145728"] {
            assert!(serde_json::from_str::<SegmentSize>(text).is_err(), "{text}");
        }
    }
}
