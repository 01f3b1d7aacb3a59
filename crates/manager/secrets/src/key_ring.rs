//! The key ring: all encryption keys, and the choice of the current one. This module does no I/O.
//!
//! Each key is stored in its own setting with a unique name. If two nodes create a key concurrently, neither overwrites
//! the other. Values encrypted with either key stay readable, and both nodes then choose the same current key.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use conclave_cluster_state::settings::{SettingFamily, secrets_key};
use conclave_net::{ClusterKey, EncryptionKey, NetError};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;

use crate::settings_store::Settings;
use crate::{KeyError, SecretError};

const KEYS: SettingFamily<StoredKey> = secrets_key();
const ID_BYTES: usize = 16;

/// A key as it is stored in the cluster settings.
#[derive(Serialize, Deserialize)]
struct StoredKey {
    generation: u64,
    /// The rotation request that the key was created for.
    #[serde(rename = "order")]
    request_id: Option<Uuid>,
    /// The key, encrypted with the cluster key and encoded as Base64.
    sealed: String,
}

struct Key {
    generation: u64,
    request_id: Option<Uuid>,
    key: EncryptionKey,
}

/// All of the cluster's encryption keys.
#[derive(Default)]
pub(crate) struct KeyRing(BTreeMap<Uuid, Key>);

impl KeyRing {
    /// Loads and decrypts the keys in the settings.
    pub(crate) fn load(settings: &Settings, cluster_key: &ClusterKey) -> Result<Self, SecretError> {
        let first = KEYS.prefix().to_owned();
        let stored = settings
            .range(first..)
            .map_while(|(name, value)| Some((name.strip_prefix(KEYS.prefix())?, value)));
        let mut keys = BTreeMap::new();
        for (id, value) in stored {
            let (key_id, key) = load_key(id, value, cluster_key).map_err(|reason| SecretError::InvalidKey {
                setting: KEYS.of(id).key().to_owned(),
                reason,
            })?;
            keys.insert(key_id, key);
        }
        Ok(Self(keys))
    }

    /// Generates a key of the next generation, and returns the name and value of its setting.
    pub(crate) fn generate_next(
        &self,
        request_id: Option<Uuid>,
        cluster_key: &ClusterKey,
    ) -> Result<(String, Value), NetError> {
        let key = EncryptionKey::generate()?;
        let stored = StoredKey {
            generation: self.generation() + 1,
            request_id,
            sealed: STANDARD.encode(cluster_key.seal(key.as_bytes())?),
        };
        Ok(KEYS.of(Uuid::new_v4()).entry(&stored))
    }

    /// Returns the key for new encryptions, which is the latest one. Ties within a generation are broken by ID, so all
    /// nodes choose the same key.
    fn current_key(&self) -> Option<(Uuid, &Key)> {
        let keys = self.0.iter().map(|(id, key)| (*id, key));
        keys.max_by_key(|(id, key)| (key.generation, *id))
    }

    /// Returns the ID of the current key.
    pub(crate) fn current(&self) -> Option<Uuid> {
        self.current_key().map(|(id, _)| id)
    }

    pub(crate) fn ids(&self) -> Vec<Uuid> {
        self.0.keys().copied().collect()
    }

    /// Returns the generation of the current key, or 0 if there is none.
    pub(crate) fn generation(&self) -> u64 {
        self.current_key().map_or(0, |(_, key)| key.generation)
    }

    /// Returns whether a key was created for this rotation request.
    pub(crate) fn has_key_for_request(&self, request_id: Uuid) -> bool {
        self.0.values().any(|key| key.request_id == Some(request_id))
    }

    /// Encrypts `plaintext` with the current key. Returns `None` if there is no key yet.
    pub(crate) fn encrypt(&self, plaintext: &[u8], associated_data: &[u8]) -> Option<Result<Vec<u8>, NetError>> {
        let (id, key) = self.current_key()?;
        let ciphertext = key.key.seal(plaintext, associated_data);
        Some(ciphertext.map(|ciphertext| [id.as_bytes().as_slice(), &ciphertext].concat()))
    }

    /// Decrypts a value. Returns `None` if its key is not in the ring.
    pub(crate) fn decrypt(&self, ciphertext: &[u8], associated_data: &[u8]) -> Option<Result<Vec<u8>, NetError>> {
        let (id, ciphertext) = ciphertext.split_first_chunk::<ID_BYTES>()?;
        let key = self.0.get(&Uuid::from_bytes(*id))?;
        Some(key.key.open(ciphertext, associated_data))
    }
}

/// Parses and decrypts the setting of one key.
fn load_key(id: &str, value: &Value, cluster_key: &ClusterKey) -> Result<(Uuid, Key), KeyError> {
    let id = Uuid::parse_str(id)?;
    let stored: StoredKey = serde_json::from_value(value.clone())?;
    let encrypted_key = STANDARD.decode(&stored.sealed)?;
    let bytes = cluster_key.open(&encrypted_key)?;
    let key = Key {
        generation: stored.generation,
        request_id: stored.request_id,
        key: EncryptionKey::from_bytes(&bytes)?,
    };
    Ok((id, key))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(settings: &mut Settings, cluster_key: &ClusterKey, request_id: Option<Uuid>) {
        let (name, value) = KeyRing::load(settings, cluster_key)
            .unwrap()
            .generate_next(request_id, cluster_key)
            .unwrap();
        settings.insert(name, value);
    }

    #[test]
    fn concurrent_first_keys_converge_without_data_loss() {
        let cluster_key = ClusterKey::generate().unwrap();
        let mut one = Settings::new();
        let mut other = Settings::new();
        add(&mut one, &cluster_key, None);
        add(&mut other, &cluster_key, None);
        let encrypt_with = |settings: &Settings, plaintext: &[u8]| {
            let ring = KeyRing::load(settings, &cluster_key).unwrap();
            ring.encrypt(plaintext, b"p").unwrap().unwrap()
        };
        let ciphertext_one = encrypt_with(&one, b"1");
        let ciphertext_other = encrypt_with(&other, b"2");
        let both = one.clone().union(other.clone());
        let ring = KeyRing::load(&both, &cluster_key).unwrap();
        assert_eq!(ring.generation(), 1);
        assert_eq!(ring.decrypt(&ciphertext_one, b"p").unwrap().unwrap(), b"1");
        assert_eq!(ring.decrypt(&ciphertext_other, b"p").unwrap().unwrap(), b"2");
        let reversed = other.union(one);
        assert_eq!(
            KeyRing::load(&reversed, &cluster_key).unwrap().current(),
            ring.current()
        );
    }

    #[test]
    fn new_key_encrypts_and_old_keys_still_decrypt() {
        let cluster_key = ClusterKey::generate().unwrap();
        let mut settings = Settings::from_iter([("secrets.rotation".to_owned(), Value::Null), ("t".into(), 1.into())]);
        assert!(
            KeyRing::load(&settings, &cluster_key)
                .unwrap()
                .encrypt(b"x", b"p")
                .is_none()
        );
        add(&mut settings, &cluster_key, None);
        let first = KeyRing::load(&settings, &cluster_key).unwrap();
        let ciphertext = first.encrypt(b"x", b"p").unwrap().unwrap();
        let request_id = Uuid::new_v4();
        add(&mut settings, &cluster_key, Some(request_id));
        let second = KeyRing::load(&settings, &cluster_key).unwrap();
        assert_eq!((first.generation(), second.generation()), (1, 2));
        assert!(second.has_key_for_request(request_id) && !first.has_key_for_request(request_id));
        assert_eq!(second.decrypt(&ciphertext, b"p").unwrap().unwrap(), b"x");
        assert!(
            second.decrypt(&ciphertext, b"q").unwrap().is_err(),
            "decryption fails with different associated data"
        );
        let new_ciphertext = second.encrypt(b"x", b"p").unwrap().unwrap();
        assert!(first.decrypt(&new_ciphertext, b"p").is_none());
        assert!(second.decrypt(b"short", b"p").is_none());
        assert!(KeyRing::load(&settings, &ClusterKey::generate().unwrap()).is_err());
    }
}
