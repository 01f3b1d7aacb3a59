//! The operator's passphrase.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use conclave_net::ClusterKey;

use crate::BackupError;

const MIN_BYTES: usize = 12;

/// The content of `backup.passphrase_file`. It is not printed.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Passphrase {
    file: PathBuf,
    bytes: Arc<[u8]>,
}

impl std::fmt::Debug for Passphrase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Passphrase({})", self.file.display())
    }
}

impl Passphrase {
    /// Strips the trailing line ending that editors add to a file, and checks the length.
    pub(crate) fn new(file: &Path, mut content: Vec<u8>) -> Result<Self, BackupError> {
        while content.pop_if(|last| b"\r\n".contains(last)).is_some() {}
        let passphrase = Self {
            file: file.to_owned(),
            bytes: content.into(),
        };
        if passphrase.bytes.len() < MIN_BYTES {
            return Err(passphrase.error(format!("it must contain at least {MIN_BYTES} bytes")));
        }
        Ok(passphrase)
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the passphrase for age, which accepts only text. A binary key is encoded as hex.
    pub(crate) fn text(&self) -> String {
        String::from_utf8(self.bytes.to_vec()).unwrap_or_else(|_| hex::encode(&self.bytes))
    }

    /// Returns a digest that reveals nothing without the cluster key.
    pub(crate) fn fingerprint(&self, cluster_key: &ClusterKey) -> String {
        cluster_key.derive(&format!("backup/passphrase/{}", blake3::hash(&self.bytes)))
    }

    /// Returns an error that names the file.
    pub(crate) fn error(&self, reason: impl Into<String>) -> BackupError {
        BackupError::Passphrase {
            path: self.file.clone(),
            reason: reason.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_passphrase_needs_a_minimum_length_and_loses_its_line_ending() {
        let read = |content: &[u8]| Passphrase::new(Path::new("/file"), content.to_vec());
        assert_eq!(read(b"correct horse\r\n").unwrap().text(), "correct horse");
        assert_eq!(read(&[0xff; 12]).unwrap().text(), "ff".repeat(12));
        assert!(read(b"short\n").unwrap_err().to_string().contains("at least 12"));
    }
}
