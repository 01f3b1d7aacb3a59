//! The cluster's keys, CA and settings in the backup repository, encrypted with the operator's passphrase.
//!
//! An object consists of `CCK1`, a 32-byte salt, and the ChaCha20-Poly1305 ciphertext of a MessagePack [`Backup`]. The
//! key is derived with Argon2id. The newest object works for every point in time, because a rotation keeps the old
//! secrets keys.

use std::path::Path;

use argon2::{Algorithm, Argon2, Params, Version};
use conclave_consensus::Backup;
use conclave_net::EncryptionKey;

use super::record::RecordName;
use crate::repository::run_blocking;
use crate::{BackupError, BackupRepository};

const MAGIC: &[u8] = b"CCK1";
const SALT_BYTES: usize = 32;
const PASSPHRASE_BYTES_MIN: usize = 12;
/// Argon2 memory cost. The parameters are the second recommended option of RFC 9106, with a parallelism of 1.
const ARGON2_KIB: u32 = 64 << 10;
const ARGON2_PASSES: u32 = 3;

fn unusable(path: &Path) -> impl Fn(String) -> BackupError {
    let path = path.to_owned();
    move |reason| BackupError::Passphrase {
        path: path.clone(),
        reason,
    }
}

/// Reads the passphrase and strips the trailing line ending that editors add.
fn read_passphrase(file: &Path) -> Result<Vec<u8>, String> {
    let mut passphrase = std::fs::read(file).map_err(|error| format!("failed to read it: {error}"))?;
    while passphrase.pop_if(|last| b"\r\n".contains(last)).is_some() {}
    if passphrase.len() < PASSPHRASE_BYTES_MIN {
        return Err(format!("it must contain at least {PASSPHRASE_BYTES_MIN} bytes"));
    }
    Ok(passphrase)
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

async fn with_passphrase<T: Send + 'static>(
    file: &Path,
    work: impl FnOnce(&[u8]) -> Result<T, String> + Send + 'static,
) -> Result<T, BackupError> {
    let path = file.to_owned();
    let done = run_blocking(move || Ok(read_passphrase(&path).and_then(|passphrase| work(&passphrase)))).await;
    done.map_err(BackupError::file("read", file))?.map_err(unusable(file))
}

/// Returns the names of the objects, oldest first.
async fn objects(repository: &BackupRepository, system_id: &str) -> Result<Vec<String>, BackupError> {
    let listed = repository.list(&format!("{system_id}/keys")).await?;
    let mut names: Vec<String> = listed
        .into_iter()
        .map(|(name, ..)| format!("{system_id}/keys/{name}"))
        .collect();
    names.sort_unstable();
    Ok(names)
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
    file: &Path,
) -> Result<(), BackupError> {
    let encrypt_backup = move |passphrase: &[u8]| {
        encrypt(
            &rmp_serde::to_vec_named(&backup).map_err(|error| error.to_string())?,
            passphrase,
        )
    };
    repository
        .put_overwrite(
            &object(system_id, order),
            with_passphrase(file, encrypt_backup).await?.into(),
        )
        .await
}

/// Removes the objects before a record, except the newest one.
pub(super) async fn prune(
    repository: &BackupRepository,
    system_id: &str,
    first_kept: &RecordName,
) -> Result<(), BackupError> {
    let (mut names, limit) = (
        objects(repository, system_id).await?,
        object(system_id, first_kept.order()),
    );
    names.pop();
    for name in names.iter().filter(|name| **name < limit) {
        repository.remove(name).await?;
    }
    Ok(())
}

/// Returns whether the repository holds the keys of a database's cluster.
///
/// # Errors
/// Fails if the repository cannot be read.
pub async fn has_keys(repository: &BackupRepository, system_id: &str) -> Result<bool, BackupError> {
    Ok(!objects(repository, system_id).await?.is_empty())
}

/// Returns the newest archived cluster state, which has no files.
///
/// # Errors
/// Fails if there is none or the passphrase does not decrypt it.
pub async fn read_keys(
    repository: &BackupRepository,
    system_id: &str,
    passphrase_file: &Path,
) -> Result<Backup, BackupError> {
    let none = || {
        BackupError::Other("the backup target has no keys, because the cluster had no backup.passphrase_file".into())
    };
    let stored = repository
        .get_required(&objects(repository, system_id).await?.pop().ok_or_else(none)?)
        .await?;
    let decrypt_backup = move |passphrase: &[u8]| {
        rmp_serde::from_slice(&decrypt(&stored, passphrase)?).map_err(|error| error.to_string())
    };
    with_passphrase(passphrase_file, decrypt_backup).await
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

    #[test]
    fn a_passphrase_needs_a_minimum_length_and_loses_its_line_ending() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |text: &str| {
            std::fs::write(file.path(), text).unwrap();
            read_passphrase(file.path())
        };
        assert_eq!(read("correct horse\r\n").unwrap(), b"correct horse");
        assert!(read("short\n").unwrap_err().contains("at least 12"));
    }
}
