//! Tests with a real PostgreSQL server, directories and S3 servers.

#![allow(clippy::unwrap_used, reason = "tests may panic on unexpected errors")]

mod encryption;
mod idle;
mod roundtrip;
mod s3;
mod s3_mock;
mod space;
mod target;

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use conclave_backup::{BackupRepository, BackupTarget, TargetUser};
use conclave_config::BackupSection;
use conclave_net::ClusterKey;

const PASSPHRASE: &str = "correct horse battery";
/// The owner name of the tests' cluster.
const OWNER: &str = "test";

fn temp_dir() -> tempfile::TempDir {
    let dir = tempfile::Builder::new().prefix("cbk").tempdir().unwrap();
    std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    dir
}

/// Returns the section for the target `backups` in a directory.
const KEEP_ONE: conclave_backup::RetentionPolicy = conclave_backup::RetentionPolicy {
    newest: 1,
    daily: 0,
    weekly: 0,
    monthly: 0,
};

fn directory_section(dir: &Path) -> BackupSection {
    BackupSection::new(dir.join("backups").display().to_string())
}

/// Returns the section of a target that version 0.6 has set up without a passphrase. Tests can read and forge its
/// objects.
fn unencrypted_section(dir: &Path) -> BackupSection {
    let section = directory_section(dir);
    let file = Path::new(&section.target).join("target.json");
    std::fs::create_dir_all(&section.target).unwrap();
    std::fs::write(&file, r#"{"version": 1, "id": "unencrypted", "key": null}"#).unwrap();
    std::fs::set_permissions(&section.target, std::fs::Permissions::from_mode(0o700)).unwrap();
    std::fs::set_permissions(file, std::fs::Permissions::from_mode(0o600)).unwrap();
    section
}

fn with_passphrase(section: BackupSection, dir: &Path) -> BackupSection {
    let file = dir.join("passphrase");
    std::fs::write(&file, PASSPHRASE).unwrap();
    BackupSection {
        passphrase_file: Some(file),
        ..section
    }
}

fn user<'a>(cluster_key: &'a ClusterKey, system_id: &'a str) -> TargetUser<'a> {
    TargetUser {
        cluster_key,
        system_id,
        owner: OWNER,
    }
}

/// Sets a target up as the primary's node does.
async fn adopt(section: &BackupSection, system_id: &str) -> BackupRepository {
    conclave_net::install_crypto_provider();
    let target = BackupTarget::new(section).unwrap();
    let cluster_key = ClusterKey::generate().unwrap();
    let known = target.adopt(user(&cluster_key, system_id)).await.unwrap();
    target.open_known(&known, &cluster_key).await.unwrap()
}

/// Returns a path and everything below it.
fn tree(path: &Path) -> Vec<PathBuf> {
    let entries = path.read_dir().into_iter().flatten().flatten();
    let below = entries.flat_map(|entry| tree(&entry.path()));
    below.chain([path.to_owned()]).collect()
}
