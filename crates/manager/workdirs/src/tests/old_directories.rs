//! Tests the import of the directories that release 3 kept in the manifest.

use conclave_filesync::{FileSyncError, parse_path};

use super::*;
use crate::OldDirectories;

const STATE: &str = "workdirs/default_tenant/app/1/files/state";
const RESOURCE: &str = "deployments/default_tenant/app/resource";

impl Node {
    fn old_directories(&self) -> OldDirectories {
        OldDirectories::new(&self.workdirs, &self.tasks)
    }

    async fn import(&self) -> crate::Result<()> {
        self.old_directories().import(TENANT.into(), "app".into()).await
    }

    async fn read(&self, path: &str) -> Option<Bytes> {
        self.workdirs.tree().read(path).await.unwrap()
    }

    async fn try_begin(&self, id: &str, number: i64) -> crate::Result<Session> {
        let deployment = self.workdirs.open_deployment(&DeploymentKey::new(TENANT, id, number))?;
        Ok(deployment.begin(None).await?.0)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_import_blocks_only_its_deployment_until_it_succeeds() {
    let node = Node::start().await;
    node.execute("INSERT INTO directories.heads VALUES (2, 'default_tenant', 'other')")
        .await;
    node.put_resource(STATE, "old".into()).await;
    node.execute("ALTER TABLE directories.heads ADD CONSTRAINT broken CHECK (NOT is_migrated)")
        .await;
    node.import().await.unwrap_err();
    let refusal = node.try_begin("app", 1).await.err().unwrap();
    assert!(matches!(refusal, FileSyncError::Unavailable(_)), "{refusal}");
    node.try_begin("other", 2).await.unwrap();

    node.execute("ALTER TABLE directories.heads DROP CONSTRAINT broken")
        .await;
    node.import().await.unwrap();
    node.begin().await;
    let name = DirectoryName::new(TENANT, "app");
    let directory = node.workdirs.shared.directories.path(Area::Work, &name);
    assert_eq!(std::fs::read(directory.join("state")).unwrap(), b"old");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_imports_store_one_version_and_leave_copies_without_a_deployment() {
    let node = Node::start().await;
    node.put_resource(STATE, "state".into()).await;
    node.put_resource(RESOURCE, "resource".into()).await;
    node.put_resource("deployments/default_tenant/unknown/file", "kept".into())
        .await;
    tokio::try_join!(node.import(), node.import(), node.import()).unwrap();
    let old = node.old_directories();
    old.import(TENANT.into(), "unknown".into()).await.unwrap();

    assert_eq!(node.read(STATE).await.unwrap(), "state");
    assert_eq!(node.read(RESOURCE).await.unwrap(), "resource");
    assert_eq!(node.workdirs.shared.store.directory_versions(1).await.unwrap().len(), 1);
    let remaining = Vec::from_iter(old.manifest_copies().await.unwrap());
    assert_eq!(remaining, [(TENANT.to_owned(), "unknown".to_owned())]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_outlives_its_import_is_deleted_without_changing_the_tree() {
    let node = Node::start().await;
    node.put_resource(STATE, "old".into()).await;
    node.import().await.unwrap();
    // A node that is killed between the commit and the deletion leaves the copy.
    node.put_resource(STATE, "old".into()).await;
    let session = node.begin().await;
    node.write_file(b"new");
    session.commit(Purpose::Final).await.unwrap();

    node.import().await.unwrap();
    assert_eq!(node.read(STATE).await.unwrap(), "new");
    assert!(node.old_directories().manifest_copies().await.unwrap().is_empty());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unfinished_upgrade_keeps_the_changes_of_both_the_tree_and_the_manifest() {
    let node = Node::start().await;
    let session = node.begin().await;
    node.write_file(b"synchronized");
    session.checkpoint().await.unwrap();
    node.execute("UPDATE directories.heads SET mirrored = tree").await;
    node.write_file(b"changed in the tree");
    session.commit(Purpose::Final).await.unwrap();
    let synchronized = node.workdirs.shared.store.directory_versions(1).await.unwrap();
    let tree = crate::storage::decode_tree(&synchronized[0].1).unwrap();
    let read_entry = move |storage: &crate::Storage| tree.entry(storage, &parse_path("files/state")?);
    let entry = node.workdirs.storage.run(read_entry).await.unwrap().unwrap();
    let file = entry.file().unwrap();
    let content = std::io::Cursor::new(b"synchronized");
    let files = &node.workdirs.shared.files;
    let mirroring = files.put_file(STATE, content, file.mode, Some(file.modified), Expected::Anything);
    mirroring.await.unwrap();
    node.put_resource(RESOURCE, "added in the manifest".into()).await;

    node.import().await.unwrap();
    assert_eq!(node.read(STATE).await.unwrap(), "changed in the tree");
    assert_eq!(node.read(RESOURCE).await.unwrap(), "added in the manifest");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_requests_the_import_and_waits_for_it() {
    let node = Node::start().await;
    node.put_resource(STATE, "old".into()).await;
    let dump = async {
        while node.workdirs.tree().prepare_dump().await.is_err() {}
        node.workdirs.shared.store.directory_versions(1).await.unwrap()
    };
    let import = async {
        node.old_directories().import_requested().await;
        node.import().await.unwrap();
    };
    let (versions, ()) = tokio::join!(dump, import);
    assert_eq!(versions.len(), 1);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_a_restore_has_discarded_is_not_imported_by_a_slower_node() {
    let node = Node::start().await;
    node.put_resource(STATE, "old".into()).await;
    let discard_during_import = |storage: &crate::Storage| {
        let head = storage.stored_head(&storage.node, TENANT, "app")?.unwrap();
        storage.discard_manifest_copy(&DeploymentKey::of(&head))?;
        let commit = storage.replacement(&head, Default::default());
        storage.query(|| storage.store.directory_commit(&commit))
    };
    node.workdirs
        .storage
        .run(discard_during_import)
        .await
        .unwrap()
        .unwrap_err();
    node.import().await.unwrap();
    assert_eq!(node.read(STATE).await, None);
    node.stop().await;
}
