//! The changes of a large baseline since it was last written in full, so that a small commit writes a small file.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};

use conclave_cluster_state::files::FilePath;
use conclave_filesync::{ContentHash, chunk_hash};

use super::baseline::Baseline;

/// No baseline starts with these bytes, because `MessagePack` never uses the first one.
pub(super) const MAGIC: [u8; 4] = *b"\xc1pat";
/// A smaller baseline is always written in full.
const MIN_ENTRIES: usize = 256;
/// A baseline is written in full once its patch has more than its entries divided by this number.
const MAX_SHARE_DIVISOR: usize = 16;

#[derive(Debug)]
pub(super) struct Patch {
    /// The hash of the file that the patch applies to.
    base: ContentHash,
    /// The paths that were changed, added or removed since then.
    pub(super) paths: BTreeSet<FilePath>,
}

impl Patch {
    /// Returns an empty patch for a baseline's file.
    pub(super) fn new(file: &[u8]) -> Self {
        Self {
            base: chunk_hash(file),
            paths: BTreeSet::new(),
        }
    }

    pub(super) fn is_worthwhile(&self, baseline: &Baseline) -> bool {
        baseline.paths.len() >= MIN_ENTRIES && self.paths.len() <= baseline.paths.len() / MAX_SHARE_DIVISOR
    }

    /// Returns the hash and the paths, followed by a baseline with those of the paths that exist.
    pub(super) fn encode(&self, baseline: &Baseline) -> io::Result<Vec<u8>> {
        let existing = |path: &FilePath| Some((path.clone(), baseline.paths.get(path)?.clone()));
        let part = Baseline {
            paths: self.paths.iter().filter_map(existing).collect(),
            ..*baseline
        };
        let mut bytes = MAGIC.to_vec();
        rmp_serde::encode::write(&mut bytes, &(self.base, &self.paths)).map_err(io::Error::other)?;
        bytes.extend(part.encode()?);
        Ok(bytes)
    }

    pub(super) fn decode(bytes: &[u8]) -> io::Result<(Self, Baseline)> {
        let mut rest = bytes.strip_prefix(&MAGIC).ok_or(ErrorKind::InvalidData)?;
        let (base, paths) = rmp_serde::from_read(&mut rest).map_err(io::Error::other)?;
        Ok((Self { base, paths }, Baseline::decode(rest)?))
    }

    /// Applies a saved patch, unless it belongs to a file that has been replaced since.
    pub(super) fn apply_saved(&mut self, bytes: &[u8], baseline: &mut Baseline) -> io::Result<()> {
        let (saved, part) = Self::decode(bytes)?;
        if saved.base != self.base {
            return Ok(());
        }
        for path in &saved.paths {
            baseline.paths.remove(path);
        }
        baseline.paths.extend(part.paths);
        baseline.revision = part.revision;
        baseline.commit = part.commit;
        *self = saved;
        Ok(())
    }
}
