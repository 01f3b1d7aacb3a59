//! The secret that all nodes of a cluster share.

use crate::{EncryptionKey, NetError};

const PASSWORD_BYTES: usize = 32;

/// A random key that a node receives when it joins. It decrypts the encrypted values in the replicated state. The
/// passwords of the supervised servers are derived from it, so they do not need to be stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterKey(EncryptionKey);

struct OutputLength(usize);

impl ring::hkdf::KeyType for OutputLength {
    fn len(&self) -> usize {
        self.0
    }
}

impl ClusterKey {
    /// Generates a random key.
    ///
    /// # Errors
    /// Fails if the random number generator fails.
    pub fn generate() -> Result<Self, NetError> {
        EncryptionKey::generate().map(Self)
    }

    /// Creates a key from raw bytes.
    ///
    /// # Errors
    /// Fails unless there are exactly 32 bytes.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, NetError> {
        EncryptionKey::from_bytes(bytes).map(Self)
    }

    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    /// Derives a password for `purpose`, such as `postgres/conclave`, with HKDF-SHA256 (RFC 5869). The password has 64
    /// hexadecimal digits and is the same on every node.
    pub fn derive(&self, purpose: &str) -> String {
        let mut out = [0; PASSWORD_BYTES];
        let salt = ring::hkdf::Salt::new(ring::hkdf::HKDF_SHA256, b"conclave/v1");
        salt.extract(self.as_bytes())
            .expand(&[purpose.as_bytes()], OutputLength(out.len()))
            .and_then(|okm| okm.fill(&mut out))
            .expect("32 bytes is within the output limit of HKDF-SHA256");
        hex::encode(out)
    }

    /// Encrypts and authenticates `plaintext`.
    ///
    /// # Errors
    /// Fails if the random number generator fails.
    pub fn seal(&self, plaintext: &[u8]) -> Result<Vec<u8>, NetError> {
        self.0.seal(plaintext, b"")
    }

    /// Decrypts the output of [`Self::seal`].
    ///
    /// # Errors
    /// [`NetError::Decryption`] if the value was encrypted with another key or is corrupt.
    pub fn open(&self, ciphertext: &[u8]) -> Result<Vec<u8>, NetError> {
        self.0.open(ciphertext, b"")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_passwords_depend_on_key_and_purpose() {
        let key = ClusterKey::from_bytes(&[7; 32]).unwrap();
        assert_eq!(key.derive("a"), key.derive("a"));
        assert_ne!(key.derive("a"), key.derive("b"));
        assert_ne!(key.derive("a"), ClusterKey::from_bytes(&[8; 32]).unwrap().derive("a"));
        assert_eq!(key.derive("a").len(), 64);
    }
}
