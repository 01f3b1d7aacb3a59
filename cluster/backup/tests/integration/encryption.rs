//! What a reader of the target can see.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::Engine;
use bytes::Bytes;
use conclave_backup::{BackupError, BackupTarget};
use conclave_net::ClusterKey;

use crate::roundtrip::round_trip;
use crate::{PASSPHRASE, adopt, directory_section, temp_dir, tree, user, with_passphrase};

const HISTORY: &str = "1\t0/3000000\tno recovery target specified\n";

pub(crate) fn assert_private(paths: &[PathBuf]) {
    for path in paths {
        let mode = path.metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "{}", path.display());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_object_is_encrypted_and_private() {
    let dir = temp_dir();
    let section = with_passphrase(directory_section(dir.path()), dir.path());
    std::fs::create_dir(&section.target).unwrap();
    round_trip(&section).await;
    let paths = tree(section.target.as_ref());
    assert_private(&paths);
    let objects = paths
        .iter()
        .filter(|path| path.is_file() && !path.ends_with("target.json"));
    assert!(objects.clone().count() > 5);
    for object in objects {
        let content = std::fs::read(object).unwrap();
        assert!(content.starts_with(b"age-encryption.org/v1"), "{}", object.display());
    }
}

#[tokio::test]
async fn a_forged_or_moved_object_is_damaged() {
    let dir = temp_dir();
    let section = with_passphrase(directory_section(dir.path()), dir.path());
    let repository = adopt(&section, "7").await;
    repository.put_history("7", 2, Bytes::from(HISTORY)).await.unwrap();
    let wal = Path::new(&section.target).join("7/wal");
    for content in [HISTORY.into(), std::fs::read(wal.join("00000002.history")).unwrap()] {
        std::fs::write(wal.join("00000003.history"), content).unwrap();
        let error = repository.contents("7").await.unwrap_err();
        assert!(matches!(error, BackupError::Damaged { .. }), "{error}");
    }
}

#[tokio::test]
async fn a_new_target_needs_a_passphrase() {
    let dir = temp_dir();
    let section = directory_section(dir.path());
    let cluster_key = ClusterKey::generate().unwrap();
    let target = BackupTarget::new(&section).unwrap();
    let error = target.adopt(user(&cluster_key, "7")).await.unwrap_err();
    assert!(error.to_string().contains("must be encrypted"), "{error}");
    assert!(!Path::new(&section.target).exists());

    assert!(adopt(&with_passphrase(section, dir.path()), "7").await.is_encrypted());
}

/// Follows the manual's steps. age reads a passphrase only from a terminal, which `script` provides.
#[tokio::test]
#[ignore = "needs age 1.3: deploy/test --extended backups"]
async fn the_age_program_decrypts_an_object() {
    let dir = temp_dir();
    let section = with_passphrase(directory_section(dir.path()), dir.path());
    let repository = adopt(&section, "7").await;
    repository.put_history("7", 2, Bytes::from(HISTORY)).await.unwrap();
    let target_file = std::fs::read(dir.path().join("backups/target.json")).unwrap();
    let target_file: serde_json::Value = serde_json::from_slice(&target_file).unwrap();
    let key = base64::engine::general_purpose::STANDARD.decode(target_file["key"].as_str().unwrap());
    std::fs::write(dir.path().join("key.age"), key.unwrap()).unwrap();
    let decrypt = "age --decrypt --identity key.age --output plain backups/7/wal/00000002.history";
    let script = format!("echo {PASSPHRASE} | script --quiet --return --command '{decrypt}' /dev/null");
    let output = Command::new("sh")
        .args(["-c", &script])
        .current_dir(&dir)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(std::fs::read_to_string(dir.path().join("plain")).unwrap(), HISTORY);
}
