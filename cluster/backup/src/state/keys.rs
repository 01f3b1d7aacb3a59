//! The cluster's keys, CA and settings in the backup repository, encrypted with the operator's passphrase.
//!
//! An object is a MessagePack [`Backup`]. In a target that is not encrypted as a whole, it is stored as `CCK1`, a
//! 32-byte salt and the ChaCha20-Poly1305 ciphertext, with a key from Argon2id. The newest object works for every point
//! in time, because a rotation keeps the old secrets keys.

use argon2::{Algorithm, Argon2, Params, Version};
use bytes::Bytes;
use conclave_consensus::Backup;
use conclave_net::EncryptionKey;
use conclave_runtime::run_blocking;

use super::record::RecordName;
use crate::passphrase::Passphrase;
use crate::{BackupError, BackupRepository};

const MAGIC: &[u8] = b"CCK1";
const SALT_BYTES: usize = 32;
/// Argon2 memory cost. The parameters are the second recommended option of RFC 9106, with a parallelism of 1.
const ARGON2_KIB: u32 = 64 << 10;
const ARGON2_PASSES: u32 = 3;

/// The cluster state from a repository, which has no files.
pub struct ArchivedKeys {
    pub backup: Backup,
    /// The number of newer versions that are damaged or have another passphrase.
    pub skipped: usize,
}

fn derive(passphrase: &[u8], salt: &[u8]) -> Result<EncryptionKey, String> {
    let mut key = [0; 32];
    let params = Params::new(ARGON2_KIB, ARGON2_PASSES, 1, Some(key.len())).map_err(|error| error.to_string())?;
    let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
    argon2
        .hash_password_into(passphrase, salt, &mut key)
        .map_err(|error| error.to_string())?;
    EncryptionKey::from_bytes(&key).map_err(|error| error.to_string())
}

fn encrypt(plain: &[u8], passphrase: &[u8]) -> Result<Vec<u8>, String> {
    let salt = EncryptionKey::generate().map_err(|error| error.to_string())?;
    let ciphertext = derive(passphrase, salt.as_bytes())?.seal(plain, MAGIC);
    Ok([MAGIC, salt.as_bytes(), &ciphertext.map_err(|error| error.to_string())?].concat())
}

fn decrypt(stored: &[u8], passphrase: &[u8]) -> Result<Vec<u8>, String> {
    let parts = stored
        .strip_prefix(MAGIC)
        .and_then(|rest| rest.split_at_checked(SALT_BYTES));
    let (salt, ciphertext) = parts.ok_or("the archived keys are damaged, or were written by a newer conclave")?;
    let wrong =
        |_| "it does not decrypt the archived keys: the passphrase is wrong, or the keys are damaged".to_owned();
    derive(passphrase, salt)?.open(ciphertext, MAGIC).map_err(wrong)
}

async fn with_passphrase(
    passphrase: &Passphrase,
    work: impl FnOnce(&[u8]) -> Result<Vec<u8>, String> + Send + 'static,
) -> Result<Bytes, BackupError> {
    let secret = passphrase.clone();
    let done = run_blocking(move || std::io::Result::Ok(work(secret.bytes()))).await;
    let done = done.map_err(BackupError::other)?;
    done.map(Bytes::from).map_err(|reason| passphrase.error(reason))
}

/// Returns the names of the objects, oldest first.
pub(super) async fn objects(repository: &BackupRepository, system_id: &str) -> Result<Vec<String>, BackupError> {
    let listed = repository.list(&format!("{system_id}/keys")).await?;
    let mut names: Vec<String> = listed
        .into_iter()
        .map(|object| format!("{system_id}/keys/{}", object.name))
        .collect();
    names.sort_unstable();
    Ok(names)
}

pub(crate) async fn newest_keys(repository: &BackupRepository, system_id: &str) -> Result<Option<String>, BackupError> {
    Ok(objects(repository, system_id).await?.pop())
}

fn object(system_id: &str, (timeline, number): (u32, u64)) -> String {
    format!("{system_id}/keys/{timeline:08X}-{number:012}")
}

/// Stores the keys under the timeline and number of the next record.
pub(super) async fn write(
    repository: &BackupRepository,
    system_id: &str,
    order: (u32, u64),
    backup: Backup,
    passphrase: &Passphrase,
) -> Result<(), BackupError> {
    let plain = run_blocking(move || rmp_serde::to_vec_named(&backup).map_err(std::io::Error::other)).await;
    let plain = plain.map_err(BackupError::other)?;
    let content = match repository.is_encrypted() {
        true => plain.into(),
        false => with_passphrase(passphrase, move |passphrase| encrypt(&plain, passphrase)).await?,
    };
    repository.put_overwrite(&object(system_id, order), content).await
}

/// Removes the objects that were not current at any of the `kept` records, which are sorted. The newest one stays.
pub(super) async fn prune(
    repository: &BackupRepository,
    system_id: &str,
    kept: &[RecordName],
) -> Result<(), BackupError> {
    let names = objects(repository, system_id).await?;
    let count_before = |name: &String| kept.partition_point(|record| object(system_id, record.order()) < *name);
    for (name, successor) in names.iter().zip(names.iter().skip(1)) {
        if count_before(name) == count_before(successor) {
            repository.remove(name).await?;
        }
    }
    Ok(())
}

/// Returns whether the repository holds the keys of a database's cluster.
pub async fn has_keys(repository: &BackupRepository, system_id: &str) -> Result<bool, BackupError> {
    Ok(!objects(repository, system_id).await?.is_empty())
}

/// Returns the newest archived cluster state that the passphrase decrypts.
///
/// # Errors
/// Fails if there is none.
pub async fn read_keys(repository: &BackupRepository, system_id: &str) -> Result<ArchivedKeys, BackupError> {
    read_keys_until(repository, system_id, u32::MAX).await
}

/// Like [`read_keys`], but ignores the timelines after `timeline`, which may belong to a cluster with fewer keys.
///
/// # Errors
/// Fails if there is no such state.
pub async fn read_keys_until(
    repository: &BackupRepository,
    system_id: &str,
    timeline: u32,
) -> Result<ArchivedKeys, BackupError> {
    let mut names = objects(repository, system_id).await?;
    let limit = object(system_id, (timeline, u64::MAX));
    // Pruning may have left only later keys.
    names.truncate(names.partition_point(|name| *name <= limit).max(1));
    let no_passphrase = || BackupError::Other("backup.passphrase_file is not set".into());
    let passphrase = repository.passphrase().ok_or_else(no_passphrase)?;
    let mut first_error = None;
    for (skipped, name) in names.iter().rev().enumerate() {
        match read_object(repository, name, passphrase).await {
            Ok(backup) => return Ok(ArchivedKeys { backup, skipped }),
            Err(error @ (BackupError::Passphrase { .. } | BackupError::Damaged { .. })) => {
                first_error.get_or_insert(error);
            }
            Err(error) => return Err(error),
        }
    }
    Err(first_error.unwrap_or_else(|| {
        BackupError::Other("the backup target has no keys, because the cluster had no backup.passphrase_file".into())
    }))
}

async fn read_object(
    repository: &BackupRepository,
    name: &str,
    passphrase: &Passphrase,
) -> Result<Backup, BackupError> {
    let stored = repository.get_required(name).await?;
    let plain = match repository.is_encrypted() {
        true => stored,
        false => with_passphrase(passphrase, move |passphrase| decrypt(&stored, passphrase)).await?,
    };
    rmp_serde::from_slice(&plain).map_err(|error| BackupError::Damaged {
        what: name.to_owned(),
        reason: error.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_passphrase_decrypts_the_keys() {
        let stored = encrypt(b"cluster key", b"correct horse").unwrap();
        assert!(!stored.windows(11).any(|part| part == b"cluster key"));
        assert_eq!(decrypt(&stored, b"correct horse").unwrap(), b"cluster key");
        assert!(
            decrypt(&stored, b"correct house")
                .unwrap_err()
                .contains("passphrase is wrong")
        );
        assert!(decrypt(&stored[..9], b"correct horse").unwrap_err().contains("damaged"));
    }
}
