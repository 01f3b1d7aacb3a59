//! Passphrase encryption for values that are exported from the cluster. It uses the same format as Cloudify managers:
//! Fernet with a 256-bit key (<https://github.com/fernet/spec/blob/master/Spec.md>), derived from the passphrase with
//! PBKDF2.

use std::num::NonZeroU32;

use aes::cipher::block_padding::Pkcs7;
use aes::cipher::{BlockDecryptMut, BlockEncryptMut, KeyIvInit};
use aes::{Aes128, Aes256};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE;
use conclave_runtime::clock;
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};

use crate::SecretError;

const SALT: &[u8] = b"salt_";
const ITERATIONS: NonZeroU32 = NonZeroU32::new(100_000).expect("the value is not zero");
const VERSION: u8 = 0x80;
const IV_BYTES: usize = 16;
const TAG_BYTES: usize = 32;
/// Size of the version and timestamp fields.
const HEADER_BYTES: usize = 9;

/// The signing and encryption keys derived from a passphrase.
pub struct Passphrase {
    signing: hmac::Key,
    /// 32 bytes, or 16 for keys from Cloudify versions before 4.5.
    encryption: Vec<u8>,
}

impl Passphrase {
    /// Derives the keys, which takes tens of milliseconds of CPU time.
    pub fn new(passphrase: &str) -> Self {
        let mut key = [0; 64];
        let algorithm = ring::pbkdf2::PBKDF2_HMAC_SHA256;
        ring::pbkdf2::derive(algorithm, ITERATIONS, SALT, passphrase.as_bytes(), &mut key);
        Self::from_key_bytes(&key)
    }

    /// Parses the `encryption_key` of a Cloudify manager, to decrypt the values that it stored. Returns `None` if the
    /// key is invalid.
    pub fn from_cloudify_key(key: &str) -> Option<Self> {
        URL_SAFE
            .decode(key)
            .ok()
            .filter(|key| [32, 64].contains(&key.len()))
            .map(|key| Self::from_key_bytes(&key))
    }

    fn from_key_bytes(key: &[u8]) -> Self {
        let (signing, encryption) = key.split_at(key.len() / 2);
        Self {
            signing: hmac::Key::new(hmac::HMAC_SHA256, signing),
            encryption: encryption.to_vec(),
        }
    }

    /// Encrypts `text` into a Fernet token.
    ///
    /// # Errors
    /// Fails if the random number generator fails or the key is a short, decrypt-only key.
    pub fn encrypt(&self, text: &str) -> Result<String, SecretError> {
        let mut iv = [0; IV_BYTES];
        let filled = SystemRandom::new().fill(&mut iv);
        filled.map_err(|_| SecretError::Encryption("the system's random number generator failed".into()))?;
        let cipher = cbc::Encryptor::<Aes256>::new_from_slices(&self.encryption, &iv)
            .map_err(|_| SecretError::Encryption("a short key can only be used to decrypt".into()))?;
        let seconds = clock::now().as_second().to_be_bytes();
        let mut token = [&[VERSION], seconds.as_slice(), &iv].concat();
        token.extend(cipher.encrypt_padded_vec_mut::<Pkcs7>(text.as_bytes()));
        let tag = hmac::sign(&self.signing, &token);
        token.extend(tag.as_ref());
        Ok(URL_SAFE.encode(token))
    }

    /// Decrypts a token. Returns `None` if it is malformed or was encrypted with another passphrase.
    pub fn decrypt(&self, token: &str) -> Option<String> {
        let token = URL_SAFE.decode(token).ok()?;
        let (signed, tag) = token.split_at_checked(token.len().checked_sub(TAG_BYTES)?)?;
        hmac::verify(&self.signing, signed, tag).ok()?;
        let (head, rest) = signed.split_at_checked(HEADER_BYTES)?;
        let (iv, ciphertext) = rest.split_first_chunk::<IV_BYTES>()?;
        if head.first() != Some(&VERSION) {
            return None;
        }
        let plaintext = match cbc::Decryptor::<Aes256>::new_from_slices(&self.encryption, iv) {
            Ok(cipher) => cipher.decrypt_padded_vec_mut::<Pkcs7>(ciphertext),
            Err(_short) => cbc::Decryptor::<Aes128>::new_from_slices(&self.encryption, iv)
                .ok()?
                .decrypt_padded_vec_mut::<Pkcs7>(ciphertext),
        };
        String::from_utf8(plaintext.ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Made by `cloudify.cryptography_utils` of cloudify-common 7.0.5 with the passphrase `open sesame`.
    const TOKEN: &str = "gAAAAABrJGWDSz1Dn9k3oime69jfNtO0SRdKcNl25KCFwHo77QJyc8VoIp19LVrJUfY0\
        KEW7CAPaYBrMYBCjxok4HUCWtincFOF2zsH4ZWof-MWSHIIZjZo=";

    #[test]
    fn tokens_of_cloudify_are_read_and_written() {
        let passphrase = Passphrase::new("open sesame");
        assert_eq!(passphrase.decrypt(TOKEN).as_deref(), Some("gr\u{fc}n und geheim"));
        let token = passphrase.encrypt("a value").unwrap();
        assert_eq!(passphrase.decrypt(&token).as_deref(), Some("a value"));
        assert_eq!(Passphrase::new("other").decrypt(&token), None);
        for broken in ["", "gAAA", "not base64!", &token[..token.len() - 8]] {
            assert_eq!(passphrase.decrypt(broken), None, "{broken}");
        }
    }
}
