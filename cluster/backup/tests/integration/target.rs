//! The identity and the passphrase of a target.

use std::path::PathBuf;

use bytes::Bytes;
use conclave_backup::{BackupError, BackupRepository, BackupTarget, TargetUser};
use conclave_cluster_state::backup::KnownTarget;
use conclave_config::BackupSection;
use conclave_net::ClusterKey;

use crate::{OWNER, PASSPHRASE, directory_section, temp_dir, tree, user, with_passphrase};

const SYSTEM_ID: &str = "7";

/// An encrypted target, and the cluster that uses it.
struct Fixture {
    dir: tempfile::TempDir,
    root: PathBuf,
    section: BackupSection,
    target: BackupTarget,
    cluster_key: ClusterKey,
    known: KnownTarget,
}

impl Fixture {
    async fn new() -> Self {
        let dir = temp_dir();
        let section = with_passphrase(directory_section(dir.path()), dir.path());
        let target = BackupTarget::new(&section).unwrap();
        let cluster_key = ClusterKey::generate().unwrap();
        Self {
            known: target.adopt(user(&cluster_key, SYSTEM_ID)).await.unwrap(),
            root: section.target.clone().into(),
            dir,
            section,
            target,
            cluster_key,
        }
    }

    async fn open(&self) -> Result<BackupRepository, BackupError> {
        self.target.open_known(&self.known, &self.cluster_key).await
    }

    async fn change_passphrase(&self, owner: &str) -> Result<KnownTarget, BackupError> {
        let user = TargetUser {
            owner,
            ..user(&self.cluster_key, SYSTEM_ID)
        };
        self.target.change_passphrase(Some(&self.known), user).await
    }

    fn set_passphrase(&self, text: &str) {
        std::fs::write(self.section.passphrase_file.as_ref().unwrap(), text).unwrap();
    }
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, BackupError>, expected: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(expected), "{error}");
}

#[tokio::test]
async fn nothing_is_written_to_an_empty_mount_point() {
    let fixture = Fixture::new().await;
    let repository = fixture.open().await.unwrap();
    std::fs::rename(&fixture.root, fixture.dir.path().join("unmounted")).unwrap();
    for has_mount_point in [false, true] {
        if has_mount_point {
            std::fs::create_dir(&fixture.root).unwrap();
        }
        assert_fails(fixture.open().await, "Check that it is mounted");
        assert_fails(fixture.change_passphrase(OWNER).await, "Check that it is mounted");
        assert_fails(repository.put_history(SYSTEM_ID, 2, Bytes::new()).await, "is mounted");
        assert_fails(repository.claim(SYSTEM_ID, OWNER).await, "is mounted");
        assert_fails(repository.contents(SYSTEM_ID).await, "is mounted");
        assert_eq!(fixture.root.exists(), has_mount_point);
        assert_eq!(tree(&fixture.root).len(), 1);
    }
    fixture
        .target
        .adopt(user(&fixture.cluster_key, SYSTEM_ID))
        .await
        .unwrap();
    assert_fails(fixture.open().await, "it is not the cluster's target");
    let new_target = tree(&fixture.root);
    assert_fails(
        repository.put_history(SYSTEM_ID, 2, Bytes::new()).await,
        "another target",
    );
    assert_fails(repository.claim(SYSTEM_ID, OWNER).await, "another target");
    assert_eq!(tree(&fixture.root), new_target);
}

#[tokio::test]
async fn the_passphrase_changes_only_deliberately_and_then_opens_earlier_objects() {
    let mut fixture = Fixture::new().await;
    fixture.set_passphrase("another passphrase");
    assert_fails(fixture.open().await, "it is not the cluster's passphrase");
    assert_fails(fixture.target.open().await, "the passphrase is wrong");
    assert_fails(fixture.change_passphrase("a restored copy").await, "can only read it");
    let without = BackupTarget::new(&directory_section(fixture.dir.path())).unwrap();
    assert_fails(
        without.open_known(&fixture.known, &fixture.cluster_key).await,
        "passphrase_file is not set",
    );
    assert_fails(without.open().await, "it is encrypted");

    fixture.known = fixture.change_passphrase(OWNER).await.unwrap();
    let owner = fixture.open().await.unwrap().owner(SYSTEM_ID).await.unwrap();
    assert_eq!(owner.as_deref(), Some(OWNER));
    fixture.set_passphrase(PASSPHRASE);
    assert_fails(fixture.target.open().await, "the passphrase is wrong");
}

#[tokio::test]
async fn a_lost_key_is_reported_and_repaired_but_never_replaced() {
    let fixture = Fixture::new().await;
    std::fs::remove_file(fixture.root.join("target.json")).unwrap();
    assert_fails(fixture.open().await, "has no target.json");
    assert_fails(
        fixture.target.adopt(user(&fixture.cluster_key, "8")).await,
        "the key in target.json is missing",
    );
    assert_eq!(fixture.change_passphrase(OWNER).await.unwrap().id, fixture.known.id);
    fixture.open().await.unwrap().claim(SYSTEM_ID, OWNER).await.unwrap();
}

#[tokio::test]
async fn a_second_cluster_is_refused_but_an_upgraded_database_of_the_first_is_not() {
    let fixture = Fixture::new().await;
    let before = tree(&fixture.root);
    let upgraded = user(&fixture.cluster_key, "8");
    let second = TargetUser {
        owner: "second",
        ..upgraded
    };
    assert_fails(fixture.target.adopt(second).await, "another cluster, test");
    assert_fails(
        fixture.target.change_passphrase(None, second).await,
        "another cluster, test",
    );
    fixture.set_passphrase("a generated passphrase");
    assert_fails(fixture.target.adopt(second).await, "may be another cluster's");
    assert_eq!(tree(&fixture.root), before);

    fixture.set_passphrase(PASSPHRASE);
    let recovered = TargetUser {
        owner: "test/recovered",
        ..upgraded
    };
    assert_eq!(fixture.target.adopt(recovered).await.unwrap().id, fixture.known.id);
}

#[tokio::test]
async fn a_target_of_an_earlier_release_stays_unencrypted_and_a_copy_leaves_it_alone() {
    let dir = temp_dir();
    let section = with_passphrase(directory_section(dir.path()), dir.path());
    let root = PathBuf::from(&section.target);
    std::fs::create_dir_all(root.join(SYSTEM_ID)).unwrap();
    std::fs::write(root.join(SYSTEM_ID).join("owner.json"), r#"{"owner": "test"}"#).unwrap();
    let before = tree(&root);
    let target = BackupTarget::new(&section).unwrap();
    let cluster_key = ClusterKey::generate().unwrap();
    let owner = user(&cluster_key, SYSTEM_ID);
    assert_fails(
        target.adopt(TargetUser { owner: "copy", ..owner }).await,
        "can only read it",
    );
    assert_eq!(tree(&root), before);

    let known = target.adopt(owner).await.unwrap();
    assert!(known.sealed_key.is_none() && known.passphrase_fingerprint.is_some());
    crate::encryption::assert_private(&[root.clone(), root.join(SYSTEM_ID)]);
}
