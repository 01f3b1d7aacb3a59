//! Limits the metadata of an archive, which the parsers of tar and zip hold in memory before any entry can be checked.

use std::cell::Cell;
use std::io::{self, Read, Seek, SeekFrom};

/// The bytes of metadata that may still be read, or `None` while contents are read.
#[derive(Default)]
pub(crate) struct Meter(Cell<Option<u64>>);

impl Meter {
    /// Runs a step of a parser that may read at most `limit` bytes. Also returns the number that it has read.
    pub(crate) fn limit<T>(&self, limit: u64, step: impl FnOnce() -> T) -> (T, u64) {
        self.0.set(Some(limit));
        let result = step();
        (result, limit - self.0.take().unwrap_or_default())
    }
}

pub(crate) struct Metered<'m, R> {
    pub(crate) reader: R,
    pub(crate) meter: &'m Meter,
}

impl<R: Read> Read for Metered<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(remaining) = self.meter.0.get() else {
            return self.reader.read(buffer);
        };
        if remaining == 0 {
            return Err(io::Error::other("its names or other metadata are too large"));
        }
        let length = self.reader.by_ref().take(remaining).read(buffer)?;
        self.meter.0.set(Some(remaining - length as u64));
        Ok(length)
    }
}

impl<R: Seek> Seek for Metered<'_, R> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.reader.seek(position)
    }
}
