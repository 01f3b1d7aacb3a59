//! Key rotation: commits a new key and re-encrypts every value with it.
//!
//! The leader runs the rotation, and resumes one that a previous leader did not finish. No data is lost at any point:
//! old keys stay in the key ring, and a ciphertext is only replaced if it has not changed since it was decrypted. For
//! the same reasons, no epoch is needed: a deposed leader that continues does no harm.

use conclave_store::{EncryptedValueKind, EncryptedValueLocation};
use serde::Serialize;
use serde_json::Value;
use uuid::Uuid;

use crate::secrets::encryption_error;
use crate::{SecretError, Secrets};

/// The cluster setting that requests a key rotation. Setting it to any new UUID starts one.
pub const ROTATION_SETTING: &str = "secrets.rotation";
const BATCH_SIZE: i64 = 200;

/// The leader's key rotation progress.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Rotation {
    /// The generation of the current key, or 0 if nothing has been encrypted yet.
    pub generation: u64,
    /// The last rotation request that was completed.
    #[serde(rename = "order")]
    pub request_id: Option<Uuid>,
    /// Number of values that this node re-encrypted for that request.
    #[serde(rename = "sealed_anew")]
    pub reencrypted: u64,
    /// Number of values that no key can decrypt.
    pub unreadable: u64,
}

impl Secrets {
    /// Creates the requested key if needed, and re-encrypts all values that use another key with the latest one.
    ///
    /// # Errors
    /// Fails if the rotation could not be completed. Progress is kept, and the next call resumes.
    pub async fn run_key_rotation(&self) -> Result<(), SecretError> {
        let mut settings = self.settings_store.latest().await?;
        let request_id = settings.get(ROTATION_SETTING).and_then(Value::as_str);
        let request_id: Option<Uuid> = request_id.and_then(|request_id| request_id.parse().ok());
        let mut ring = self.ring(&settings)?;
        if let Some(request_id) = request_id.filter(|request_id| !ring.has_key_for_request(*request_id)) {
            let (name, value) = ring
                .generate_next(Some(request_id), &self.cluster_key)
                .map_err(encryption_error)?;
            self.settings_store.put(name, value).await?;
            settings = self.settings_store.latest().await?;
            ring = self.ring(&settings)?;
            tracing::info!(generation = ring.generation(), "created a new secrets encryption key");
        }
        let mut progress = Rotation {
            generation: ring.generation(),
            request_id,
            ..Rotation::default()
        };
        if let Some(current) = ring.current() {
            for kind in EncryptedValueKind::ALL {
                self.reencrypt_kind(kind, current, &mut progress).await?;
            }
        }
        self.progress.send_if_modified(|previous| {
            if previous.request_id == progress.request_id {
                progress.reencrypted += previous.reencrypted;
            }
            *previous != progress && {
                *previous = progress;
                true
            }
        });
        Ok(())
    }

    async fn reencrypt_kind(
        &self,
        kind: EncryptedValueKind,
        current: Uuid,
        progress: &mut Rotation,
    ) -> Result<(), SecretError> {
        let mut last: Option<EncryptedValueLocation> = None;
        loop {
            let batch = self
                .store
                .encrypted_with_other_keys(kind, current, last.as_ref(), BATCH_SIZE)
                .await?;
            for (location, ciphertext) in &batch {
                match self.decrypt(location, ciphertext).await {
                    Ok(plaintext) => {
                        let new_ciphertext = self.encrypt(location, &plaintext).await?;
                        progress.reencrypted += u64::from(
                            self.store
                                .encrypted_value_replace(location, ciphertext, &new_ciphertext)
                                .await?,
                        );
                    }
                    Err(SecretError::Unreadable(description)) => {
                        tracing::warn!("no key of this cluster can decrypt {description}; leaving it unchanged");
                        progress.unreadable += 1;
                    }
                    Err(other) => return Err(other),
                }
            }
            match batch.into_iter().next_back() {
                Some((location, _)) => last = Some(location),
                None => return Ok(()),
            }
        }
    }
}
