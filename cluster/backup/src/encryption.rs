//! The encryption of a target's objects in the age format (<https://age-encryption.org/v1>). This module does no I/O.
//!
//! Each target has one age identity, which is stored under the operator's passphrase. Its recipient is never published,
//! so an object that decrypts was written by a holder of the key. An additional stanza in the authenticated header
//! names the object, so that one object cannot be put in place of another.

use std::collections::HashSet;

use age::secrecy::{ExposeSecret, SecretString};
use age::{DecryptError, EncryptError, pq, scrypt};
use age_core::format::{FileKey, Stanza};
use conclave_cluster_state::files::ContentHash;

use crate::passphrase::Passphrase;

const NAME_STANZA: &str = "conclave-object";
const HEADER: &[u8] = b"age-encryption.org/v1\n";
/// The cost of scrypt, which then needs 64 MiB. A fixed value works on a slower machine too.
const WORK_FACTOR: u8 = 16;
const MAX_WORK_FACTOR: u8 = 20;

/// A key or an object cannot be encrypted or decrypted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EncryptionError {
    #[error("failed to encrypt it: {0}")]
    Encrypt(#[from] EncryptError),
    #[error("failed to decrypt it: {0}")]
    Decrypt(#[from] DecryptError),
    #[error("it is not a valid key")]
    InvalidKey,
}

/// The key of an encrypted target.
pub(crate) struct TargetKey {
    identity: pq::Identity,
    recipient: pq::Recipient,
    chunk_name_key: [u8; 32],
}

impl std::fmt::Debug for TargetKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TargetKey(..)")
    }
}

impl TargetKey {
    pub(crate) fn generate() -> Self {
        Self::new(pq::Identity::generate())
    }

    fn new(identity: pq::Identity) -> Self {
        let secret = identity.to_string();
        Self {
            recipient: identity.to_public(),
            chunk_name_key: blake3::derive_key("conclave backup chunk names", secret.expose_secret().as_bytes()),
            identity,
        }
    }

    /// Parses the content of an age identity file.
    pub(crate) fn parse(file: &[u8]) -> Result<Self, EncryptionError> {
        let identity = String::from_utf8_lossy(file).trim().parse();
        Ok(Self::new(identity.map_err(|_| EncryptionError::InvalidKey)?))
    }

    /// Returns the content of an age identity file.
    pub(crate) fn identity_file(&self) -> SecretString {
        format!("{}\n", self.identity.to_string().expose_secret()).into()
    }

    /// Encrypts the key with a passphrase. This takes a fraction of a second.
    pub(crate) fn wrap(&self, passphrase: &Passphrase) -> Result<Vec<u8>, EncryptionError> {
        let mut recipient = scrypt::Recipient::new(passphrase.text().into());
        recipient.set_work_factor(WORK_FACTOR);
        Ok(age::encrypt(
            &recipient,
            self.identity_file().expose_secret().as_bytes(),
        )?)
    }

    /// Decrypts the output of [`Self::wrap`].
    pub(crate) fn unwrap(wrapped: &[u8], passphrase: &Passphrase) -> Result<Self, EncryptionError> {
        let mut identity = scrypt::Identity::new(passphrase.text().into());
        identity.set_max_work_factor(MAX_WORK_FACTOR);
        Self::parse(&age::decrypt(&identity, wrapped)?)
    }

    pub(crate) fn encrypt(&self, name: &str, content: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        Ok(age::encrypt(&ObjectKey { key: self, name }, content)?)
    }

    pub(crate) fn decrypt(&self, name: &str, stored: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        Ok(age::decrypt(&ObjectKey { key: self, name }, stored)?)
    }

    /// Returns the name of a chunk. The plain hash would let a reader of the target confirm a guess at a file.
    pub(crate) fn chunk_name(&self, hash: ContentHash) -> ContentHash {
        ContentHash(blake3::keyed_hash(&self.chunk_name_key, &hash.0).into())
    }
}

/// Returns whether an object is in the age format.
pub(crate) fn is_encrypted(stored: &[u8]) -> bool {
    stored.starts_with(HEADER)
}

/// The key for the object with one name.
struct ObjectKey<'a> {
    key: &'a TargetKey,
    name: &'a str,
}

impl age::Recipient for ObjectKey<'_> {
    fn wrap_file_key(&self, file_key: &FileKey) -> Result<(Vec<Stanza>, HashSet<String>), EncryptError> {
        let (mut stanzas, labels) = self.key.recipient.wrap_file_key(file_key)?;
        stanzas.push(Stanza {
            tag: NAME_STANZA.into(),
            args: Vec::new(),
            body: self.name.into(),
        });
        Ok((stanzas, labels))
    }
}

impl age::Identity for ObjectKey<'_> {
    fn unwrap_stanza(&self, stanza: &Stanza) -> Option<Result<FileKey, DecryptError>> {
        self.key.identity.unwrap_stanza(stanza)
    }

    fn unwrap_stanzas(&self, stanzas: &[Stanza]) -> Option<Result<FileKey, DecryptError>> {
        let name = stanzas.iter().find(|stanza| stanza.tag == NAME_STANZA)?;
        (name.body == self.name.as_bytes()).then(|| self.key.identity.unwrap_stanzas(stanzas))?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_decrypts_only_unchanged_under_its_own_name_and_key() {
        let key = TargetKey::generate();
        let stored = key.encrypt("1/wal/a", b"terraform state").unwrap();
        assert!(is_encrypted(&stored));
        assert_eq!(key.decrypt("1/wal/a", &stored).unwrap(), b"terraform state");
        assert!(key.decrypt("1/wal/b", &stored).is_err());
        assert!(key.decrypt("1/wal/a", b"terraform state").is_err());
        assert!(key.decrypt("1/wal/a", &stored[..stored.len() - 1]).is_err());
        assert!(TargetKey::generate().decrypt("1/wal/a", &stored).is_err());
        for position in (0..stored.len()).step_by(13) {
            let mut changed = stored.clone();
            changed[position] ^= 1;
            assert!(key.decrypt("1/wal/a", &changed).is_err(), "byte {position}");
        }
    }

    #[test]
    fn only_the_same_passphrase_unwraps_the_key() {
        let passphrase = |text: &str| Passphrase::new("/file".as_ref(), text.into()).unwrap();
        let key = TargetKey::generate();
        let wrapped = key.wrap(&passphrase("correct horse")).unwrap();
        let unwrapped = TargetKey::unwrap(&wrapped, &passphrase("correct horse")).unwrap();
        assert_eq!(unwrapped.chunk_name_key, key.chunk_name_key);
        assert!(TargetKey::unwrap(&wrapped, &passphrase("correct house")).is_err());
    }
}
