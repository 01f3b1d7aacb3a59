//! Tests that the jobs report real failures, on one node with a database and without Raft.

mod copies;
mod history;
mod old_directories;
mod space;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conclave_cluster_state::NodeId;
use conclave_consensus::{BootstrapOptions, InMemoryStateLog, bootstrap_cluster, identity_dir};
use conclave_filesync::{Expected, FileSync, FileSyncOptions, chunk_hash};
use conclave_net::NodeIdentity;
use conclave_operations::{Area, Directories, DirectoryName, TenantAccounts};
use conclave_runtime::Tasks;
use conclave_runtime::account::Account;
use conclave_testkit::wait_until_async;
use conclave_testkit_store::TestDatabase;
use conclave_trees::{ObjectStore, Purpose};
use tempfile::TempDir;
use tokio::net::TcpListener;

use crate::deployment::Session;
use crate::state_dir::StateDir;
use crate::storage::DeploymentKey;
use crate::{NodeSettings, Quota, Workdirs, WorkdirsOptions};

const TENANT: &str = "default_tenant";
const COLLECTION: &str = "directory garbage collection";
const QUOTA: Quota = Quota {
    bytes: 1 << 20,
    entries: 100,
};

struct Node {
    workdirs: Workdirs,
    tasks: Tasks,
    client: tokio_postgres::Client,
    _database: TestDatabase,
    _directory: TempDir,
}

async fn start_file_store(node: &NodeSettings, tasks: &Tasks) -> FileSync {
    let bootstrap = BootstrapOptions {
        data_dir: node.data_dir.clone(),
        node_name: node.name.clone(),
        address: "127.0.0.1".into(),
        ports: Default::default(),
        settings: Default::default(),
    };
    bootstrap_cluster(&bootstrap).unwrap();
    let identity = NodeIdentity::load(&identity_dir(&node.data_dir)).unwrap();
    let state_log = InMemoryStateLog::bootstrap(&node.data_dir, NodeId(identity.node_id)).unwrap();
    let options = FileSyncOptions {
        data_dir: node.data_dir.clone(),
        identity,
        listener: TcpListener::bind("127.0.0.1:0").await.unwrap(),
    };
    FileSync::start(options, Arc::new(state_log), tasks).unwrap()
}

impl Node {
    async fn start() -> Self {
        Self::start_with(None).await
    }

    async fn start_with(tenant_bytes: Option<u64>) -> Self {
        let tasks = Tasks::new("test");
        let database = TestDatabase::create().await;
        let connected = tokio_postgres::connect(&database.connection_string(), tokio_postgres::NoTls).await;
        let (client, connection) = connected.unwrap();
        tasks.spawn("connection", tasks.until_shutdown(connection));
        let add_deployment = "INSERT INTO directories.heads (deployment, tenant, id) VALUES (1, $1, 'app')";
        client.execute(add_deployment, &[&TENANT]).await.unwrap();

        let directory = tempfile::tempdir().unwrap();
        let node = NodeSettings {
            name: "node1".into(),
            data_dir: directory.path().join("node1"),
            quota: QUOTA,
        };
        let files = start_file_store(&node, &tasks).await;
        let accounts = TenantAccounts::single(Account::for_children("nobody").unwrap());
        let directories = Directories::prepare(node.data_dir.join("operations"), Arc::new(accounts)).unwrap();
        let options = WorkdirsOptions {
            node,
            files,
            store: database.store().await,
            directories: Arc::new(directories),
            cache_bytes: u64::MAX,
            release_tenant: Box::new(|_| Ok(())),
            tenant_bytes,
        };
        Self {
            workdirs: Workdirs::start(options, &tasks).unwrap(),
            tasks,
            client,
            _database: database,
            _directory: directory,
        }
    }

    async fn begin(&self) -> Session {
        let key = DeploymentKey::new(TENANT, "app", 1);
        let deployment = self.workdirs.open_deployment(&key).unwrap();
        deployment.begin(None).await.unwrap().0
    }

    fn write_file(&self, content: &[u8]) {
        let name = DirectoryName::new(TENANT, "app");
        let directory = self.workdirs.shared.directories.path(Area::Work, &name);
        std::fs::write(directory.join("state"), content).unwrap();
    }

    async fn execute(&self, sql: &str) {
        self.client.batch_execute(sql).await.unwrap();
    }

    fn failures(&self, job: &str) -> u32 {
        let progress = self.tasks.progress();
        progress.iter().find(|task| task.name == job).unwrap().failures
    }

    async fn stop(self) {
        self.tasks.stop(Duration::from_secs(60)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn directories_are_salvaged_from_a_database_and_quarantined_packs() {
    let node = Node::start().await;
    let session = node.begin().await;
    node.write_file(b"small");
    session.checkpoint().await.unwrap();
    let large: Vec<u8> = (0..200_000_u32).flat_map(u32::to_le_bytes).collect();
    node.write_file(&large);
    session.checkpoint().await.unwrap();
    let store = &node.workdirs.storage.store;
    let pack = store.packs_usage().await.unwrap().into_keys().next().unwrap();
    let pack_file = node
        .workdirs
        .shared
        .node
        .data_dir
        .join("resources/directory-packs")
        .join(&pack);
    wait_until_async("the pack's file", || pack_file.exists()).await;
    // This commit moves the listings out of the pack.
    let work = node
        .workdirs
        .shared
        .directories
        .path(Area::Work, &DirectoryName::new(TENANT, "app"));
    std::fs::write(work.join("note"), "small").unwrap();
    session.checkpoint().await.unwrap();

    let uncommitted = crate::uncommitted_copies(node.workdirs.shared.directories.root()).unwrap();
    assert!(uncommitted.contains(&work), "{uncommitted:?}");

    let data_dir = tempfile::tempdir().unwrap();
    let head = store.directory_heads(None).await.unwrap().remove(0);
    let extract = || {
        let destination = tempfile::tempdir().unwrap();
        let salvage = crate::Salvage::new(vec![store.clone()], data_dir.path()).unwrap();
        let missing = tokio::task::block_in_place(|| salvage.extract(&head, destination.path())).unwrap();
        assert_eq!(std::fs::read(destination.path().join("files/note")).unwrap(), b"small");
        (missing, std::fs::read(destination.path().join("files/state")).ok())
    };
    assert_eq!(extract(), (vec!["files/state".to_owned()], None));
    let quarantine = data_dir.path().join("files/quarantine");
    std::fs::create_dir_all(&quarantine).unwrap();
    std::fs::copy(pack_file, quarantine.join(format!("1f-directory-packs%{pack}"))).unwrap();
    assert!(extract() == (Vec::new(), Some(large)));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_collection_is_retried_in_its_epoch_until_it_succeeds() {
    let node = Node::start().await;
    let storage = &node.workdirs.storage;
    let session = node.begin().await;
    node.write_file(b"needed");
    session.commit(Purpose::Final).await.unwrap();
    let garbage = Bytes::from_static(b"garbage");
    let garbage_hash = chunk_hash(&garbage);
    storage.run(|storage| storage.write(vec![garbage])).await.unwrap();

    let damage = "CREATE TABLE saved AS TABLE directories.objects;
        UPDATE directories.objects SET content = 'damaged';
        UPDATE directories.state SET epoch = 10, collected_at = '2000-01-01'";
    node.execute(damage).await;
    // A change of the file store wakes the job.
    let content = std::io::Cursor::new(b"change".to_vec());
    let change = storage
        .files
        .put_file("global-resources/change", content, 0o600, None, Expected::Anything);
    change.await.unwrap();
    wait_until_async("a failed retry", || node.failures(COLLECTION) >= 2).await;

    let repair = "UPDATE directories.objects o SET content = s.content FROM saved s WHERE s.hash = o.hash";
    node.execute(repair).await;
    wait_until_async("a successful retry", || node.failures(COLLECTION) == 0).await;
    assert_eq!(storage.store.objects_epoch().await.unwrap(), 11);
    let remaining = storage.store.objects_unused(11, &[]).await.unwrap();
    assert!(!remaining.contains(&garbage_hash.0.to_vec()));
    assert!(!remaining.is_empty(), "the deployment's objects must stay");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_is_evicted_or_replaced_only_if_the_database_accounts_for_it() {
    for is_recorded in [true, false] {
        let node = Node::start().await;
        // The open deployment keeps the cleanup job away from the directory.
        let first = node
            .workdirs
            .open_deployment(&DeploymentKey::new(TENANT, "app", 1))
            .unwrap();
        let session = node.begin().await;
        node.write_file(b"resources");
        session.commit(Purpose::Final).await.unwrap();
        node.execute("DELETE FROM directories.heads").await;
        if !is_recorded {
            node.execute("DELETE FROM directories.deletions").await;
        }
        assert!(!first.evict().await.unwrap());

        node.execute("INSERT INTO directories.heads VALUES (2, 'default_tenant', 'app')")
            .await;
        let directories = &node.workdirs.shared.directories;
        // Discarded directories are moved into this one, which a worker normally creates.
        std::fs::create_dir(directories.root().join("scripts")).unwrap();
        let second = node
            .workdirs
            .open_deployment(&DeploymentKey::new(TENANT, "app", 2))
            .unwrap();
        second.begin(None).await.unwrap();
        let copies = crate::quarantined_copies(directories.root()).unwrap();
        assert_eq!(copies.len(), usize::from(!is_recorded));
        for copy in copies {
            assert_eq!(std::fs::read(copy.join("files/state")).unwrap(), b"resources");
        }
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_with_lost_writes_is_quarantined_before_its_next_operation() {
    let node = Node::start().await;
    let directories = &node.workdirs.shared.directories;
    // Discarded directories are moved into this one, which a worker normally creates.
    std::fs::create_dir(directories.root().join("scripts")).unwrap();
    let session = node.begin().await;
    node.write_file(b"resources");
    session.commit(Purpose::Final).await.unwrap();
    drop(session);
    let revert = "DELETE FROM directories.heads; DELETE FROM directories.deletions;
        INSERT INTO directories.heads VALUES (1, 'default_tenant', 'app')";
    node.execute(revert).await;

    crate::require_comparison(directories, "raft.lost-2-40").unwrap();
    drop(node.begin().await);
    let copies = crate::quarantined_copies(directories.root()).unwrap();
    assert_eq!(copies.len(), 1);
    assert_eq!(std::fs::read(copies[0].join("files/state")).unwrap(), b"resources");

    crate::require_comparison(directories, "raft.lost-2-40").unwrap();
    let state = StateDir::of(directories, Area::Work, &DirectoryName::new(TENANT, "app"));
    assert!(state.has_lineage(uuid::Uuid::nil()), "one loss causes one comparison");
    node.stop().await;
}

const REJECT_CHECKPOINTS: &str = "ALTER TABLE directories.versions ADD CONSTRAINT broken CHECK (NOT is_checkpoint)";

#[tokio::test(flavor = "multi_thread")]
async fn failed_checkpoint_is_reported_until_one_succeeds() {
    let node = Node::start().await;
    let session = node.begin().await;
    node.execute(REJECT_CHECKPOINTS).await;
    node.write_file(b"changed");
    session.checkpoint().await.unwrap_err();
    wait_until_async("a lasting report", || node.workdirs.commit_problem().is_some()).await;
    let (code, cause) = node.workdirs.commit_problem().unwrap();
    assert_eq!(code, conclave_status::CauseCode::CheckpointFailing);
    assert!(cause.contains("default_tenant/app"), "{cause}");

    node.execute("ALTER TABLE directories.versions DROP CONSTRAINT broken")
        .await;
    session.checkpoint().await.unwrap();
    assert_eq!(node.workdirs.commit_problem(), None);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exceeded_quota_and_ended_operation_are_not_reported_as_failed_checkpoints() {
    let node = Node::start().await;
    let failures = &node.workdirs.failures;
    let session = node.begin().await;
    node.execute(REJECT_CHECKPOINTS).await;
    node.write_file(&vec![1; 2 * QUOTA.bytes as usize]);
    session.checkpoint().await.unwrap();
    assert!(failures.is_empty());

    node.write_file(b"small");
    session.checkpoint().await.unwrap_err();
    assert!(!failures.is_empty());
    drop(session);
    assert!(failures.is_empty());
    node.stop().await;
}
