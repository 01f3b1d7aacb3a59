//! Values that leave the cluster under a passphrase, in the form that Cloudify's managers write and read: Fernet with a 256 bit key
//! (<https://github.com/fernet/spec/blob/master/Spec.md>), made from the passphrase by PBKDF2.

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
const ITERATIONS: NonZeroU32 = NonZeroU32::new(100_000).expect("more than none");
const VERSION: u8 = 0x80;
const IV_BYTES: usize = 16;
const TAG_BYTES: usize = 32;
/// Version and time.
const HEAD_BYTES: usize = 9;

/// What a passphrase opens.
pub struct Passphrase {
    signing: hmac::Key,
    /// 32 bytes, or 16 in the keys of Cloudify before 4.5.
    encryption: Vec<u8>,
}

impl Passphrase {
    /// Makes the key, which takes some ten milliseconds of computing.
    pub fn new(passphrase: &str) -> Self {
        let mut key = [0; 64];
        let algorithm = ring::pbkdf2::PBKDF2_HMAC_SHA256;
        ring::pbkdf2::derive(algorithm, ITERATIONS, SALT, passphrase.as_bytes(), &mut key);
        Self::of_bytes(&key)
    }

    /// The `encryption_key` of a manager of Cloudify, to open what that has stored; `None` when it is no key.
    pub fn of_key(key: &str) -> Option<Self> {
        URL_SAFE
            .decode(key)
            .ok()
            .filter(|key| [32, 64].contains(&key.len()))
            .map(|key| Self::of_bytes(&key))
    }

    fn of_bytes(key: &[u8]) -> Self {
        let (signing, encryption) = key.split_at(key.len() / 2);
        Self {
            signing: hmac::Key::new(hmac::HMAC_SHA256, signing),
            encryption: encryption.to_vec(),
        }
    }

    /// A token that holds the text.
    ///
    /// # Errors
    /// When the system has no randomness.
    pub fn encrypt(&self, text: &str) -> Result<String, SecretError> {
        let mut iv = [0; IV_BYTES];
        let filled = SystemRandom::new().fill(&mut iv);
        filled.map_err(|_| SecretError::Seal("the system's random number generator failed".into()))?;
        let cipher = cbc::Encryptor::<Aes256>::new_from_slices(&self.encryption, &iv)
            .map_err(|_| SecretError::Seal("a short key can only be used to decrypt".into()))?;
        let seconds = clock::now().as_second().to_be_bytes();
        let mut token = [&[VERSION], seconds.as_slice(), &iv].concat();
        token.extend(cipher.encrypt_padded_vec_mut::<Pkcs7>(text.as_bytes()));
        let tag = hmac::sign(&self.signing, &token);
        token.extend(tag.as_ref());
        Ok(URL_SAFE.encode(token))
    }

    /// The text of a token; `None` when another passphrase made it, or it is none.
    pub fn decrypt(&self, token: &str) -> Option<String> {
        let token = URL_SAFE.decode(token).ok()?;
        let (signed, tag) = token.split_at_checked(token.len().checked_sub(TAG_BYTES)?)?;
        hmac::verify(&self.signing, signed, tag).ok()?;
        let (head, rest) = signed.split_at_checked(HEAD_BYTES)?;
        let (iv, text) = rest.split_first_chunk::<IV_BYTES>()?;
        if head.first() != Some(&VERSION) {
            return None;
        }
        let plain = match cbc::Decryptor::<Aes256>::new_from_slices(&self.encryption, iv) {
            Ok(cipher) => cipher.decrypt_padded_vec_mut::<Pkcs7>(text),
            Err(_short) => cbc::Decryptor::<Aes128>::new_from_slices(&self.encryption, iv)
                .ok()?
                .decrypt_padded_vec_mut::<Pkcs7>(text),
        };
        String::from_utf8(plain.ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Made by `cloudify.cryptography_utils` of cloudify-common 7.0.5 with the passphrase `open sesame`.
    const TOKEN: &str = "gAAAAABrJGWDSz1Dn9k3oime69jfNtO0SRdKcNl25KCFwHo77QJyc8VoIp19LVrJUfY0KEW7CAPaYBrMYBCjxok4HUCWtincFOF2zsH4ZWof-MWSHIIZjZo=";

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
