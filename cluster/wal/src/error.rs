//! The error type of this crate.

use std::io;
use std::path::PathBuf;

/// An error from the write-ahead log. The message includes the cause, because Raft keeps only the text of an error.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// An I/O operation failed.
    #[error("{path}: {what} failed: {cause}")]
    Io {
        /// The action that failed.
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        cause: io::Error,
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
    #[error("a recovered frame could not be used: {0}")]
    Rejected(io::Error),
}

impl WalError {
    pub(crate) fn io(what: &'static str, path: &std::path::Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |cause| Self::Io { what, path, cause }
    }
}

impl From<WalError> for io::Error {
    fn from(error: WalError) -> Self {
        let kind = match &error {
            WalError::Io { cause, .. } | WalError::Rejected(cause) => cause.kind(),
            WalError::Corrupt { .. } => io::ErrorKind::InvalidData,
            WalError::Poisoned => io::ErrorKind::Other,
            WalError::TooLarge(_) => io::ErrorKind::InvalidInput,
        };
        io::Error::new(kind, error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_includes_the_cause() {
        let full = io::Error::from(io::ErrorKind::StorageFull);
        let expected = format!("raft/1.wal: write failed: {full}");
        let error = io::Error::from(WalError::io("write", "raft/1.wal".as_ref())(full));
        assert_eq!(error.to_string(), expected);
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    }
}
