//! Key rotation: commits a new key and re-encrypts every value with it.
//!
//! The leader runs the rotation, and resumes one that a previous leader did not finish. No data is lost at any point:
//! old keys stay in the key ring, and a ciphertext is only replaced if it has not changed since it was decrypted. For
//! the same reasons, no epoch is needed: a deposed leader that continues does no harm.

use conclave_cluster_state::settings::SECRETS_ROTATION;
pub use conclave_status::details::SecretsDetails;
use conclave_store::{EncryptedValueKind, EncryptedValueLocation};
use uuid::Uuid;

use crate::secrets::encryption_error;
use crate::{SecretError, Secrets};

const BATCH_SIZE: i64 = 200;

impl Secrets {
    /// Creates the requested key if needed, and re-encrypts all values that use another key with the latest one.
    ///
    /// # Errors
    /// Fails if the rotation could not be completed. Progress is kept, and the next call resumes.
    pub async fn run_key_rotation(&self) -> Result<(), SecretError> {
        let mut settings = self.settings_store.latest().await?;
        let request_id = SECRETS_ROTATION.decode(settings.get(SECRETS_ROTATION.key()));
        let request_id = request_id.map_err(|error| SecretError::Unavailable(error.to_string()))?;
        let mut ring = self.ring(&settings)?;
        let is_requested = request_id.is_some_and(|request_id| !ring.has_key_for_request(request_id));
        if is_requested || ring.current().is_none() {
            let (name, value) = ring
                .generate_next(request_id, &self.cluster_key)
                .map_err(encryption_error)?;
            self.settings_store.put(name, value).await?;
            settings = self.settings_store.latest().await?;
            ring = self.ring(&settings)?;
            tracing::info!(generation = ring.generation(), "created a new secrets encryption key");
        }
        let mut progress = SecretsDetails {
            generation: ring.generation(),
            request_id,
            ..SecretsDetails::default()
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
        progress: &mut SecretsDetails,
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
                        progress.unreadable += 1;
                        // The check is repeated until the operator has replaced the values.
                        if progress.unreadable > self.progress.borrow().unreadable {
                            tracing::warn!("no key of this cluster can decrypt {description}; leaving it unchanged");
                        }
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
