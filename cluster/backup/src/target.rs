//! A configured backup target: its ID, its key, and the comparison with the target that the cluster remembers.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use age::secrecy::ExposeSecret;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use conclave_cluster_state::backup::KnownTarget;
use conclave_config::BackupSection;
use conclave_net::ClusterKey;
use conclave_runtime::{DetachedThreads, run_blocking};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::claim::cluster_id;
use crate::encryption::TargetKey;
use crate::passphrase::Passphrase;
use crate::storage::{MissingFeature, Storage};
use crate::{BackupError, BackupRepository, state};

/// The object that identifies a target. Releases 1 to 3 did not write it.
pub(crate) const TARGET_FILE: &str = "target.json";
const VERSION: u32 = 1;
const PASSPHRASE_READ_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct TargetFile {
    version: u32,
    id: String,
    /// The key of an encrypted target: an age identity file under the passphrase, encoded as Base64.
    key: Option<String>,
}

/// The cluster that uses a target.
#[derive(Debug, Clone, Copy)]
pub struct TargetUser<'a> {
    pub cluster_key: &'a ClusterKey,
    /// The system identifier of its database.
    pub system_id: &'a str,
    /// Its name as the owner of that database's backups.
    pub owner: &'a str,
}

/// The target that a node's configuration names. Cheap to clone.
#[derive(Clone)]
pub struct BackupTarget {
    storage: Storage,
    passphrase_file: Option<PathBuf>,
    threads: DetachedThreads,
    /// Unwrapping is slow, and a node checks its target every few seconds.
    last_unwrapped: Arc<Mutex<Option<UnwrappedKey>>>,
}

#[derive(Clone)]
struct UnwrappedKey {
    wrapped: String,
    passphrase: Passphrase,
    /// `None` if the passphrase does not decrypt the key.
    key: Option<Arc<TargetKey>>,
}

impl BackupTarget {
    /// Prepares the access to a target, without contacting it.
    ///
    /// # Errors
    /// Fails if the target is malformed or `s3.ca_file` is unusable.
    pub fn new(section: &BackupSection) -> Result<Self, BackupError> {
        Ok(Self {
            storage: Storage::new(section)?,
            passphrase_file: section.passphrase_file.clone(),
            threads: DetachedThreads::default(),
            last_unwrapped: Arc::default(),
        })
    }

    /// Returns the location as it was configured.
    pub fn location(&self) -> &str {
        self.storage.location()
    }

    /// Returns the system identifiers of the stored databases, which needs no passphrase.
    pub(crate) async fn databases(&self) -> Result<Vec<String>, BackupError> {
        self.storage.databases().await
    }

    /// Returns the ID of a target that is set up, which needs no passphrase.
    pub(crate) async fn id(&self) -> Result<Option<String>, BackupError> {
        Ok(self.read_target_file().await?.map(|file| file.id))
    }

    /// Opens whatever is at the location, in order to read it. This writes nothing.
    ///
    /// # Errors
    /// Fails if the target or the passphrase file cannot be read, or the passphrase does not decrypt the target.
    pub async fn open(&self) -> Result<BackupRepository, BackupError> {
        let passphrase = self.read_passphrase().await?;
        self.open_with(self.read_target_file().await?, passphrase).await
    }

    /// Opens the target if it is the one that the cluster remembers, and this node has the cluster's passphrase.
    ///
    /// # Errors
    /// The message names the difference and its remedy.
    pub async fn open_known(
        &self,
        known: &KnownTarget,
        cluster_key: &ClusterKey,
    ) -> Result<BackupRepository, BackupError> {
        let passphrase = self.read_passphrase().await?;
        let file = self.read_target_file().await?;
        self.check_identity(file.as_ref(), known)?;
        match (&known.passphrase_fingerprint, &passphrase) {
            (Some(_), None) => Err(BackupError::Other(
                "the cluster's backups have a passphrase, but backup.passphrase_file is not set on this node".into(),
            )),
            (Some(expected), Some(passphrase)) if passphrase.fingerprint(cluster_key) != *expected => Err(passphrase
                .error(
                    "it is not the cluster's passphrase. Correct the file, or run `conclave backup change-passphrase` \
                     if you have changed it on all nodes",
                )),
            _ => self.open_with(file, passphrase).await,
        }
    }

    /// Opens the cluster's encrypted target with the key that the cluster remembers. The claim must stay readable when
    /// the site that has taken it changes the passphrase. Returns `None` for any other target.
    pub(crate) async fn open_without_passphrase(
        &self,
        known: Option<&KnownTarget>,
        cluster_key: &ClusterKey,
    ) -> Result<Option<BackupRepository>, BackupError> {
        let Some((known, sealed_key)) = known.and_then(|known| Some((known, known.sealed_key.as_deref()?))) else {
            return Ok(None);
        };
        if self.id().await?.as_ref() != Some(&known.id) {
            return Ok(None);
        }
        let key = Arc::new(unseal(sealed_key, cluster_key)?);
        let storage = self.storage.requiring(&known.id);
        Ok(Some(BackupRepository::new(
            storage,
            Some(known.id.clone()),
            Some(key),
            None,
        )))
    }

    /// Checks that [`Self::change_passphrase`] would get a valid passphrase and the cluster's target.
    ///
    /// # Errors
    /// Fails if the passphrase is too short, or this is another target.
    pub async fn check_new_passphrase(&self, known: &KnownTarget) -> Result<(), BackupError> {
        self.read_passphrase().await?;
        self.check_identity(self.read_target_file().await?.as_ref(), known)
    }

    fn check_identity(&self, file: Option<&TargetFile>, known: &KnownTarget) -> Result<(), BackupError> {
        let problem = match file {
            None => format!("it has no {TARGET_FILE}, so it is not the cluster's target. Check that it is mounted"),
            Some(file) if file.id != known.id => "it is not the cluster's target. Check the configuration".into(),
            Some(file) if file.key.is_some() != known.sealed_key.is_some() => {
                let reason = format!("its {TARGET_FILE} was modified: run `conclave backup change-passphrase`");
                return Err(self.unusable(reason));
            }
            Some(_) => return Ok(()),
        };
        Err(self.unusable(format!(
            "{problem}, or run `conclave backup change-target` to use this target from now on"
        )))
    }

    /// Makes this the target of a cluster, and sets it up if it is new. Returns what the cluster must remember.
    ///
    /// # Errors
    /// Fails if the target lacks a feature, the passphrase is missing or does not decrypt what it has, or the target is
    /// another cluster's. Nothing is written to another cluster's target.
    pub async fn adopt(&self, user: TargetUser<'_>) -> Result<KnownTarget, BackupError> {
        self.check_not_shared(user.system_id, user.owner).await?;
        let mut repository = self.open().await?;
        repository.check_owner(user.system_id, user.owner).await?;
        if repository.passphrase().is_some() && state::has_keys(&repository, user.system_id).await? {
            state::read_keys(&repository, user.system_id).await?;
        }
        if repository.id().is_none() {
            self.set_up(&repository).await?;
            repository = self.open().await?;
        }
        repository.claim(user.system_id, user.owner).await?;
        self.describe(&repository, user.cluster_key)
    }

    /// Writes the target's ID and its key. A target that has backups of releases 1 to 3 gets no key.
    async fn set_up(&self, existing: &BackupRepository) -> Result<(), BackupError> {
        self.check_encryption().await?;
        let databases = existing.databases().await?;
        for system_id in &databases {
            // This fails for an encrypted target that has lost its key, which must not get a new ID.
            existing.owner(system_id).await?;
        }
        self.storage.prepare().await?;
        let mut key = None;
        if databases.is_empty() {
            let missing = self.storage.missing_features().await?;
            let required: Vec<String> = missing
                .iter()
                .filter(|missing| missing.is_required)
                .map(ToString::to_string)
                .collect();
            if !required.is_empty() {
                return Err(self.unusable(required.join("; ")));
            }
            if let Some(passphrase) = existing.passphrase() {
                key = Some(wrap(Arc::new(TargetKey::generate()), passphrase).await?);
            }
        }
        let file = encode_target_file(uuid::Uuid::new_v4().to_string(), key)?;
        // If another node is faster, its file counts.
        self.storage.create(TARGET_FILE, file).await.map(drop)
    }

    /// Makes the content of the passphrase file the target's passphrase, without needing the previous one. Returns what
    /// the cluster must remember. This also repairs a lost or damaged `target.json`.
    ///
    /// # Errors
    /// Fails if this is not the cluster's target, or another cluster owns it.
    pub async fn change_passphrase(
        &self,
        known: Option<&KnownTarget>,
        user: TargetUser<'_>,
    ) -> Result<KnownTarget, BackupError> {
        let no_file = || BackupError::Other("backup.passphrase_file is not set".into());
        let passphrase = self.read_passphrase().await?.ok_or_else(no_file)?;
        let sealed_key = known.and_then(|known| known.sealed_key.as_deref());
        let Some((known, sealed_key)) = known.zip(sealed_key) else {
            return self.change_plain_passphrase(known, user).await;
        };
        let key = Arc::new(unseal(sealed_key, user.cluster_key)?);
        let id = Some(known.id.clone());
        let repository = BackupRepository::new(
            self.storage.clone(),
            id,
            Some(Arc::clone(&key)),
            Some(passphrase.clone()),
        );
        // Only the cluster's own target has a claim that this key decrypts.
        if repository.read_claim(user.system_id).await?.is_none() {
            return Err(self.unusable("it has no backups of this cluster. Check that it is mounted".into()));
        }
        repository.check_owner(user.system_id, user.owner).await?;
        let file = encode_target_file(known.id.clone(), Some(wrap(key, &passphrase).await?))?;
        self.storage.overwrite(TARGET_FILE, file).await?;
        self.describe(&repository, user.cluster_key)
    }

    /// Writes `target.json` again if it is missing or in cold storage, although the cluster's backups are there.
    /// Returns whether it did.
    pub(crate) async fn put_back_target_file(
        &self,
        known: &KnownTarget,
        user: TargetUser<'_>,
    ) -> Result<bool, BackupError> {
        match self.storage.get(TARGET_FILE).await {
            Ok(None) | Err(BackupError::Damaged { .. }) => {}
            other => return other.map(|_| false),
        }
        let passphrase = self.read_passphrase().await?;
        let fingerprint = passphrase
            .as_ref()
            .map(|passphrase| passphrase.fingerprint(user.cluster_key));
        let sealed_key = known.sealed_key.as_deref();
        let key = sealed_key
            .map(|sealed| unseal(sealed, user.cluster_key))
            .transpose()?
            .map(Arc::new);
        let id = Some(known.id.clone());
        let repository = BackupRepository::new(self.storage.clone(), id, key.clone(), passphrase.clone());
        let owner = repository.owner(user.system_id).await?;
        let is_own = owner.is_some_and(|owner| cluster_id(&owner) == cluster_id(user.owner));
        if !is_own || fingerprint != known.passphrase_fingerprint {
            return Ok(false);
        }
        let wrapped = match key.zip(passphrase) {
            Some((key, passphrase)) => Some(wrap(key, &passphrase).await?),
            None => None,
        };
        self.storage
            .overwrite(TARGET_FILE, encode_target_file(known.id.clone(), wrapped)?)
            .await?;
        tracing::warn!("{TARGET_FILE} in the backup target was missing or unreadable, and has been put back");
        Ok(true)
    }

    /// In an unencrypted target, the primary's node archives the keys again once the cluster has the new passphrase.
    async fn change_plain_passphrase(
        &self,
        known: Option<&KnownTarget>,
        user: TargetUser<'_>,
    ) -> Result<KnownTarget, BackupError> {
        self.check_not_shared(user.system_id, user.owner).await?;
        let mut repository = self.open().await?;
        repository.check_owner(user.system_id, user.owner).await?;
        match known {
            Some(known) => self.check_identity(self.read_target_file().await?.as_ref(), known)?,
            None if repository.id().is_none() => {
                self.set_up(&repository).await?;
                repository = self.open().await?;
            }
            None => {}
        }
        self.describe(&repository, user.cluster_key)
    }

    /// Tries the features that backups need with temporary objects, and returns the ones that the target lacks.
    ///
    /// # Errors
    /// Fails if nothing can be written to the target.
    pub async fn missing_features(&self) -> Result<Vec<MissingFeature>, BackupError> {
        self.storage.missing_features().await
    }

    fn describe(&self, repository: &BackupRepository, cluster_key: &ClusterKey) -> Result<KnownTarget, BackupError> {
        let id = repository
            .id()
            .ok_or_else(|| self.unusable(format!("its {TARGET_FILE} has disappeared")))?;
        let seal = |key: &TargetKey| cluster_key.seal(key.identity_file().expose_secret().as_bytes());
        let sealed_key = repository.key().map(seal).transpose().map_err(BackupError::other)?;
        let passphrase = repository.passphrase();
        Ok(KnownTarget {
            id: id.to_owned(),
            passphrase_fingerprint: passphrase.map(|passphrase| passphrase.fingerprint(cluster_key)),
            sealed_key: sealed_key.map(hex::encode),
        })
    }

    async fn open_with(
        &self,
        file: Option<TargetFile>,
        passphrase: Option<Passphrase>,
    ) -> Result<BackupRepository, BackupError> {
        let Some(file) = file else {
            return Ok(BackupRepository::new(self.storage.clone(), None, None, passphrase));
        };
        let key = match (file.key, &passphrase) {
            (None, _) => None,
            (Some(wrapped), Some(passphrase)) => Some(self.unwrap_key(wrapped, passphrase).await?),
            (Some(_), None) => return Err(self.unusable("it is encrypted: set backup.passphrase_file".into())),
        };
        let storage = self.storage.requiring(&file.id);
        Ok(BackupRepository::new(storage, Some(file.id), key, passphrase))
    }

    async fn unwrap_key(&self, wrapped: String, passphrase: &Passphrase) -> Result<Arc<TargetKey>, BackupError> {
        let last_unwrapped = || self.last_unwrapped.lock();
        let cached = last_unwrapped().clone();
        let unwrapped = match cached.filter(|cached| cached.wrapped == wrapped && cached.passphrase == *passphrase) {
            Some(cached) => cached,
            None => {
                let passphrase = passphrase.clone();
                let unwrap = move || -> std::io::Result<UnwrappedKey> {
                    let bytes = STANDARD.decode(&wrapped).ok();
                    let key = bytes.and_then(|bytes| TargetKey::unwrap(&bytes, &passphrase).ok());
                    Ok(UnwrappedKey {
                        wrapped,
                        passphrase,
                        key: key.map(Arc::new),
                    })
                };
                run_blocking(unwrap).await.map_err(BackupError::other)?
            }
        };
        *last_unwrapped() = Some(unwrapped.clone());
        unwrapped.key.ok_or_else(|| {
            passphrase.error(format!(
                "it does not decrypt the backup target: the passphrase is wrong, or {TARGET_FILE} is damaged"
            ))
        })
    }

    async fn read_passphrase(&self) -> Result<Option<Passphrase>, BackupError> {
        let Some(file) = &self.passphrase_file else {
            return Ok(None);
        };
        let path = file.clone();
        let content = self.threads.run(PASSPHRASE_READ_TIMEOUT, |_| std::fs::read(path)).await;
        let content = content.map_err(|error| BackupError::Passphrase {
            path: file.clone(),
            reason: format!("failed to read it: {error}"),
        })?;
        Passphrase::new(file, content).map(Some)
    }

    async fn read_target_file(&self) -> Result<Option<TargetFile>, BackupError> {
        let Some(text) = self.storage.get(TARGET_FILE).await? else {
            return Ok(None);
        };
        let damaged = |error| self.unusable(format!("its {TARGET_FILE} is damaged: {error}"));
        let file: TargetFile = serde_json::from_slice(&text).map_err(damaged)?;
        if file.version > VERSION {
            return Err(self.unusable("a newer conclave has set it up. Use the newer program".into()));
        }
        Ok(Some(file))
    }

    pub(crate) fn unusable(&self, reason: String) -> BackupError {
        let target = self.location().to_owned();
        BackupError::Target { target, reason }
    }
}

fn encode_target_file(id: String, key: Option<String>) -> Result<Bytes, BackupError> {
    let version = VERSION;
    let text = serde_json::to_vec_pretty(&TargetFile { version, id, key });
    Ok(text.map_err(BackupError::other)?.into())
}

async fn wrap(key: Arc<TargetKey>, passphrase: &Passphrase) -> Result<String, BackupError> {
    let passphrase = passphrase.clone();
    let wrapped = run_blocking(move || key.wrap(&passphrase).map_err(std::io::Error::other)).await;
    Ok(STANDARD.encode(wrapped.map_err(BackupError::other)?))
}

fn unseal(sealed_key: &str, cluster_key: &ClusterKey) -> Result<TargetKey, BackupError> {
    let sealed = hex::decode(sealed_key).map_err(BackupError::other)?;
    let identity_file = cluster_key.open(&sealed).map_err(BackupError::other)?;
    TargetKey::parse(&identity_file).map_err(BackupError::other)
}
