//! Verifies the page checksums of a data directory while its server runs.
//!
//! PostgreSQL has no program for this. `pg_checksums` needs a stopped server, and `pg_basebackup` skips every page
//! whose header shows a recent WAL position, which is true for most pages that were overwritten with garbage.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::errno::Errno;

const PAGE_BYTES: usize = 8192;
/// A relation is split into files of this many pages.
const SEGMENT_PAGES: u32 = 131_072;
/// The checksum is in the low half of this 32-bit word of a page.
const CHECKSUM_WORD: usize = 2;
const FNV_PRIME: u32 = 16_777_619;
/// The initial values of the 32 hashes that the page format combines.
const OFFSET_BASES: [u32; 32] = [
    0x5B1F_36E9,
    0xB852_5960,
    0x02AB_50AA,
    0x1DE6_6D2A,
    0x79FF_467A,
    0x9BB9_F8A3,
    0x217E_7CD2,
    0x83E1_3D2C,
    0xF8D4_474F,
    0xE39E_B970,
    0x42C6_AE16,
    0x9932_16FA,
    0x7B09_3B5D,
    0x98DA_FF3C,
    0xF718_902A,
    0x0B1C_9CDB,
    0xE58F_764B,
    0x1876_36BC,
    0x5D7B_3BB1,
    0xE73D_E7DE,
    0x92BE_C979,
    0xCCA6_C0B2,
    0x304A_0979,
    0x85AA_43D4,
    0x7831_25BB,
    0x6CA8_EAA2,
    0xE407_EAC6,
    0x4B5C_FC3E,
    0x9FBF_8C76,
    0x15CA_20BE,
    0xF2CA_9FD3,
    0x959B_D756,
];
/// A read can overlap the server's write of the same page, so a page is damaged only if it fails this many reads.
const READS: u32 = 5;
const REREAD_DELAY: Duration = Duration::from_millis(100);
/// After this many pages, the scan pauses for as long as they took, which leaves half of the disk's time to the server.
const BATCH_PAGES: u32 = 1024;

type Page = [u8; PAGE_BYTES];

/// A page that fails its checksum or cannot be read.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DamagedPage {
    pub(super) file: PathBuf,
    /// The page's position in the file.
    pub(super) page: u32,
}

/// Returns the files that hold tables and indexes.
pub(super) fn relation_files(data: &Path) -> io::Result<Vec<PathBuf>> {
    let mut directories = vec![data.join("global")];
    for database in data.join("base").read_dir()? {
        directories.push(database?.path());
    }
    let mut files = Vec::new();
    for directory in directories {
        for entry in directory.read_dir()? {
            let entry = entry?;
            // Temporary relations and all other files begin with a letter.
            if entry
                .file_name()
                .as_encoded_bytes()
                .first()
                .is_some_and(u8::is_ascii_digit)
            {
                files.push(entry.path());
            }
        }
    }
    Ok(files)
}

/// Returns the first damaged page of a relation's file. A file that the server removes or truncates is intact.
pub(super) fn verify_file(path: &Path, is_cancelled: impl Fn() -> bool) -> io::Result<Option<DamagedPage>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let segment: u32 = path
        .extension()
        .and_then(|text| text.to_str()?.parse().ok())
        .unwrap_or(0);
    let pages = u32::try_from(file.metadata()?.len() / PAGE_BYTES as u64).map_err(io::Error::other)?;
    let mut batch_started = Instant::now();
    for page in 0..pages {
        if !is_intact(&file, page, segment * SEGMENT_PAGES + page)? {
            let file = path.to_owned();
            return Ok(Some(DamagedPage { file, page }));
        }
        if (page + 1).is_multiple_of(BATCH_PAGES) {
            if is_cancelled() {
                return Err(io::ErrorKind::Interrupted.into());
            }
            std::thread::sleep(batch_started.elapsed().min(Duration::from_secs(1)));
            batch_started = Instant::now();
        }
    }
    Ok(None)
}

fn is_intact(file: &File, position: u32, block: u32) -> io::Result<bool> {
    let mut page = [0; PAGE_BYTES];
    for _ in 0..READS {
        match file.read_exact_at(&mut page, u64::from(position) * PAGE_BYTES as u64) {
            Ok(()) if has_valid_checksum(&page, block) => return Ok(true),
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(true),
            Err(error) if error.raw_os_error() == Some(Errno::EIO as i32) => {}
            Err(error) => return Err(error),
        }
        std::thread::sleep(REREAD_DELAY);
    }
    Ok(false)
}

/// A page that the server has allocated but not written consists of zeros and has no checksum.
fn has_valid_checksum(page: &Page, block: u32) -> bool {
    let stored = u16::from_le_bytes([page[CHECKSUM_WORD * 4], page[CHECKSUM_WORD * 4 + 1]]);
    u32::from(stored) == checksum(page, block) || *page == [0; PAGE_BYTES]
}

/// Computes the checksum of a page of a little-endian machine.
fn checksum(page: &Page, block: u32) -> u32 {
    let (words, _) = page.as_chunks::<4>();
    let words = words.iter().map(|word| u32::from_le_bytes(*word));
    let padding = std::iter::repeat_n(0, 2 * OFFSET_BASES.len());
    let mut hashes = OFFSET_BASES;
    for (index, word) in words.chain(padding).enumerate() {
        let word = if index == CHECKSUM_WORD {
            word & 0xFFFF_0000
        } else {
            word
        };
        let hash = &mut hashes[index % OFFSET_BASES.len()];
        let mixed = *hash ^ word;
        *hash = mixed.wrapping_mul(FNV_PRIME) ^ (mixed >> 17);
    }
    let combined = hashes.iter().fold(block, |combined, hash| combined ^ hash);
    combined % 65_535 + 1
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use conclave_runtime::account::Account;

    use super::*;
    use crate::driver::{Layout, Programs};

    fn damaged_pages(data: &Path) -> Vec<DamagedPage> {
        let files = relation_files(data).unwrap();
        assert!(files.len() > 100);
        files
            .iter()
            .filter_map(|file| verify_file(file, || false).unwrap())
            .collect()
    }

    #[tokio::test]
    async fn every_kind_of_damage_is_found_in_a_real_data_directory() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::set_permissions(directory.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        let account = Account::for_children("postgres").unwrap();
        let programs = Programs {
            layout: Layout::prepare(directory.path(), None, &account).unwrap(),
            account,
            archive_timeout: None.into(),
            password: "password".into(),
            replication_password: "".into(),
        };
        programs.initdb(crate::SegmentSize::SMALL).await.unwrap();
        let data = &programs.layout.data;
        assert_eq!(damaged_pages(data), []);

        // This is the catalog of functions, which has many pages.
        let file = data.join("base/1/1255");
        let original = std::fs::read(&file).unwrap();
        let one_bit = [original[PAGE_BYTES + 5000] ^ 1];
        let misplaced = &original[..PAGE_BYTES];
        for (offset, bytes) in [
            (5000, &one_bit[..]),
            (0, &[0xFF; PAGE_BYTES]),
            (0, misplaced),
            (0, &[0; 512]),
        ] {
            let mut contents = original.clone();
            contents[PAGE_BYTES + offset..][..bytes.len()].copy_from_slice(bytes);
            std::fs::write(&file, contents).unwrap();
            let file = file.clone();
            assert_eq!(
                verify_file(&file, || false).unwrap(),
                Some(DamagedPage { file, page: 1 })
            );
        }
    }
}
