//! The keys of a cluster that is not running: the first one of a new cluster, and those in a backup.

use conclave_net::ClusterKey;
use conclave_store::{EncryptedValueKind, RecoveredStore};
use serde_json::Value;

use crate::SecretError;
use crate::key_ring::KeyRing;
use crate::secrets::{associated_data, describe, encryption_error};
use crate::settings_store::Settings;

const BATCH_SIZE: i64 = 200;

/// Generates the first encryption key, and returns the name and value of its setting.
///
/// # Errors
/// Fails if the random number generator fails.
pub fn first_key(cluster_key: &ClusterKey) -> Result<(String, Value), SecretError> {
    KeyRing::default()
        .generate_next(None, cluster_key)
        .map_err(encryption_error)
}

/// Tries to decrypt every value in a recovered database with the keys in `settings`. Describes the ones that fail.
///
/// # Errors
/// Fails if the database cannot be read or a key is damaged.
pub async fn undecryptable_values(
    store: &RecoveredStore,
    settings: &Settings,
    cluster_key: &ClusterKey,
) -> Result<Vec<String>, SecretError> {
    let ring = KeyRing::load(settings, cluster_key)?;
    let mut undecryptable = Vec::new();
    for kind in EncryptedValueKind::ALL {
        let mut batch = store.encrypted_values(kind, None, BATCH_SIZE).await?;
        while let Some((last, _)) = batch.last() {
            for (location, ciphertext) in &batch {
                let decrypted = ring.decrypt(ciphertext, &associated_data(location));
                if !matches!(decrypted, Some(Ok(_))) {
                    undecryptable.push(describe(location));
                }
            }
            batch = store.encrypted_values(kind, Some(last), BATCH_SIZE).await?;
        }
    }
    Ok(undecryptable)
}
