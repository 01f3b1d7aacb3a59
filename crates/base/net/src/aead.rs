//! Authenticated encryption with associated data (AEAD), which detects values that were modified or moved.

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};

use crate::NetError;

const KEY_BYTES: usize = 32;
const NONCE_BYTES: usize = 12;

/// A random ChaCha20-Poly1305 key (RFC 8439).
#[derive(Clone, PartialEq, Eq)]
pub struct EncryptionKey([u8; KEY_BYTES]);

impl std::fmt::Debug for EncryptionKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("EncryptionKey(..)")
    }
}

fn fill_random(bytes: &mut [u8]) -> Result<(), NetError> {
    SystemRandom::new()
        .fill(bytes)
        .map_err(|_| NetError::Tls("the system's random number generator failed".into()))
}

impl EncryptionKey {
    /// Generates a random key.
    ///
    /// # Errors
    /// Fails if the random number generator fails.
    pub fn generate() -> Result<Self, NetError> {
        let mut bytes = [0; KEY_BYTES];
        fill_random(&mut bytes)?;
        Ok(Self(bytes))
    }

    /// Creates a key from raw bytes.
    ///
    /// # Errors
    /// Fails unless there are exactly 32 bytes.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, NetError> {
        bytes.try_into().map(Self).map_err(|_| NetError::Decryption)
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Encrypts and authenticates `plaintext`, and prepends a random nonce. Decryption requires the same
    /// `associated_data`, so a value that was encrypted for one location cannot be moved to another.
    ///
    /// # Errors
    /// Fails if the random number generator fails.
    pub fn seal(&self, plaintext: &[u8], associated_data: &[u8]) -> Result<Vec<u8>, NetError> {
        let mut nonce = [0; NONCE_BYTES];
        fill_random(&mut nonce)?;
        let mut buffer = plaintext.to_vec();
        self.aead()
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(associated_data),
                &mut buffer,
            )
            .map_err(|_| NetError::Decryption)?;
        Ok([nonce.as_slice(), &buffer].concat())
    }

    /// Decrypts the output of [`Self::seal`] with the same associated data.
    ///
    /// # Errors
    /// [`NetError::Decryption`] if the value was encrypted with another key, or was modified or moved.
    pub fn open(&self, ciphertext: &[u8], associated_data: &[u8]) -> Result<Vec<u8>, NetError> {
        let (nonce, buffer) = ciphertext.split_at_checked(NONCE_BYTES).ok_or(NetError::Decryption)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| NetError::Decryption)?;
        let mut buffer = buffer.to_vec();
        let plaintext = self
            .aead()
            .open_in_place(nonce, Aad::from(associated_data), &mut buffer)
            .map_err(|_| NetError::Decryption)?;
        Ok(plaintext.to_vec())
    }

    fn aead(&self) -> LessSafeKey {
        let key = UnboundKey::new(&CHACHA20_POLY1305, &self.0).expect("the key has the algorithm's length");
        LessSafeKey::new(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decryption_requires_same_key_and_associated_data() {
        let key = EncryptionKey::generate().unwrap();
        let ciphertext = key.seal(b"secret", b"here").unwrap();
        assert_eq!(key.open(&ciphertext, b"here").unwrap(), b"secret");
        assert!(key.open(&ciphertext, b"there").is_err());
        assert!(EncryptionKey::generate().unwrap().open(&ciphertext, b"here").is_err());
        let mut damaged = ciphertext.clone();
        *damaged.last_mut().unwrap() ^= 1;
        assert!(key.open(&damaged, b"here").is_err());
        assert!(key.open(&ciphertext[..5], b"here").is_err());
    }
}
