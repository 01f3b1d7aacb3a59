//! The error type of this crate.

use std::io;
use std::path::PathBuf;

/// An error from the write-ahead log.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// An I/O operation failed.
    #[error("{path}: {what} failed")]
    Io {
        /// The action that failed.
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// Durable data is corrupt or missing. The node must not continue with the remaining data.
    #[error("{path} is damaged at byte {offset}: {reason}")]
    Corrupt {
        /// The segment file.
        path: PathBuf,
        /// Byte offset in the segment.
        offset: u64,
        reason: String,
    },
    /// An earlier write or sync failed, so the state of the disk is unknown.
    #[error("the log rejects writes because an earlier write failed")]
    Poisoned,
    /// The payload exceeds the maximum frame size.
    #[error("a frame of {0} bytes is too large")]
    TooLarge(usize),
    /// The visitor returned an error for a recovered frame.
    #[error("a recovered frame could not be used")]
    Rejected(#[source] io::Error),
}

impl WalError {
    pub(crate) fn io(what: &'static str, path: &std::path::Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { what, path, source }
    }
}

impl From<WalError> for io::Error {
    fn from(error: WalError) -> Self {
        let kind = match &error {
            WalError::Io { source, .. } | WalError::Rejected(source) => source.kind(),
            WalError::Corrupt { .. } => io::ErrorKind::InvalidData,
            WalError::Poisoned => io::ErrorKind::Other,
            WalError::TooLarge(_) => io::ErrorKind::InvalidInput,
        };
        io::Error::new(kind, error)
    }
}
