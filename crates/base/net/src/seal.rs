//! Sealing: encryption that notices when anything was changed or moved.

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};

use crate::NetError;

const KEY_BYTES: usize = 32;
const NONCE_BYTES: usize = 12;

/// A random key that seals (ChaCha20-Poly1305, RFC 8439).
#[derive(Clone, PartialEq, Eq)]
pub struct SealKey([u8; KEY_BYTES]);

impl std::fmt::Debug for SealKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SealKey(..)")
    }
}

fn fill(bytes: &mut [u8]) -> Result<(), NetError> {
    SystemRandom::new()
        .fill(bytes)
        .map_err(|_| NetError::Tls("the system's random number generator failed".into()))
}

impl SealKey {
    /// A new key.
    ///
    /// # Errors
    /// When the system has no randomness.
    pub fn generate() -> Result<Self, NetError> {
        let mut bytes = [0; KEY_BYTES];
        fill(&mut bytes)?;
        Ok(Self(bytes))
    }

    /// The key with these bytes.
    ///
    /// # Errors
    /// When there are not exactly 32.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, NetError> {
        bytes.try_into().map(Self).map_err(|_| NetError::Seal)
    }

    /// Its bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Encrypts and authenticates `plain`; a random nonce stands in front. It opens only where `place` is the same, so that
    /// what is sealed for one place can't be put into another.
    ///
    /// # Errors
    /// When the system has no randomness.
    pub fn seal(&self, plain: &[u8], place: &[u8]) -> Result<Vec<u8>, NetError> {
        let mut nonce = [0; NONCE_BYTES];
        fill(&mut nonce)?;
        let mut text = plain.to_vec();
        self.aead()
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(place), &mut text)
            .map_err(|_| NetError::Seal)?;
        Ok([nonce.as_slice(), &text].concat())
    }

    /// Opens what [`Self::seal`] made for this place.
    ///
    /// # Errors
    /// [`NetError::Seal`] when another key sealed it, or it was changed or moved.
    pub fn open(&self, sealed: &[u8], place: &[u8]) -> Result<Vec<u8>, NetError> {
        let (nonce, text) = sealed.split_at_checked(NONCE_BYTES).ok_or(NetError::Seal)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| NetError::Seal)?;
        let mut text = text.to_vec();
        let plain = self
            .aead()
            .open_in_place(nonce, Aad::from(place), &mut text)
            .map_err(|_| NetError::Seal)?;
        Ok(plain.to_vec())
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
    fn what_is_sealed_opens_with_the_same_key_and_place_alone() {
        let key = SealKey::generate().unwrap();
        let sealed = key.seal(b"secret", b"here").unwrap();
        assert_eq!(key.open(&sealed, b"here").unwrap(), b"secret");
        assert!(key.open(&sealed, b"there").is_err());
        assert!(SealKey::generate().unwrap().open(&sealed, b"here").is_err());
        let mut damaged = sealed.clone();
        *damaged.last_mut().unwrap() ^= 1;
        assert!(key.open(&damaged, b"here").is_err());
        assert!(key.open(&sealed[..5], b"here").is_err());
    }
}
