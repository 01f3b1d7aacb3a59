//! Tests the client of `conclave files`.

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::files::{Entry, PreviousVersion};
use conclave_filesync::{
    DirectoryRestore, Expected, FilePath, FileReader, FileSync, FileSyncError, Listing, Modified, Namespace, NewFile,
    RestorePoint,
};

use crate::support::Cluster;

/// With long names, this many entries exceed the default size limit of a gRPC message.
const CHILDREN: usize = 15_000;

/// A node's files, with a delay before each operation, and with many entries in every directory.
struct LargeTree {
    files: FileSync,
    delay: Duration,
}

impl LargeTree {
    async fn delayed(&self) -> &dyn Namespace {
        tokio::time::sleep(self.delay).await;
        &self.files
    }
}

#[tonic::async_trait]
impl Namespace for LargeTree {
    async fn restore_directory(&self, path: &FilePath, point: RestorePoint) -> Result<DirectoryRestore, FileSyncError> {
        self.delayed().await.restore_directory(path, point).await
    }

    async fn entry(&self, path: &FilePath) -> Result<Option<Listing>, FileSyncError> {
        Ok(self.files.entry(path))
    }

    async fn children(&self, _directory: Option<&FilePath>) -> Result<Vec<Listing>, FileSyncError> {
        tokio::time::sleep(self.delay).await;
        let child = |number| Listing {
            path: FilePath::new(format!("{number:0250}")).unwrap(),
            entry: Entry::Directory { mode: 0o755 },
            version: 1,
        };
        Ok((0..CHILDREN).map(child).collect())
    }

    async fn versions(&self, path: &FilePath) -> Result<Vec<PreviousVersion>, FileSyncError> {
        self.delayed().await.versions(path).await
    }

    async fn open(&self, path: &FilePath, version: Option<u64>) -> Result<FileReader, FileSyncError> {
        self.delayed().await.open(path, version).await
    }

    async fn put(&self, path: &FilePath, file: NewFile, expected: Expected) -> Result<u64, FileSyncError> {
        self.delayed().await.put(path, file, expected).await
    }

    async fn remove(&self, path: &FilePath, expected: Expected) -> Result<u64, FileSyncError> {
        self.delayed().await.remove(path, expected).await
    }

    async fn restore(&self, path: &FilePath, version: Option<u64>) -> Result<u64, FileSyncError> {
        self.delayed().await.restore(path, version).await
    }
}

fn check_every_command(delay: Duration) {
    let cluster = Cluster::with_nodes(1);
    cluster.wait_until_converged();
    let node = &cluster.nodes[0];
    let file_with_two_versions = |path: &str| {
        node.put(path, "first");
        node.put(path, "second");
        FilePath::new(path).unwrap()
    };
    let unchanged = file_with_two_versions("plugins/unchanged");
    let replaced = file_with_two_versions("plugins/replaced");
    let removed = file_with_two_versions("plugins/removed");
    let restored = file_with_two_versions("plugins/restored");
    let files = node.files().clone();
    let tree: Arc<dyn Namespace> = Arc::new(LargeTree { files, delay });
    node.files().serve_namespace(Arc::downgrade(&tree));

    let client = node.client();
    let mut content = Vec::new();
    let new_content = b"third".as_slice();
    let modified = Modified::default();
    let commands = async {
        tokio::try_join!(
            client.list(b""),
            client.versions(&unchanged),
            client.read(&unchanged, None, &mut content),
            client.put(&replaced, new_content, None, 0o644, modified, Expected::Anything),
            client.remove(&removed, Expected::Anything),
            client.restore(&restored, None),
        )
    };
    let (children, versions, ..) = node.block_on(commands).unwrap();
    assert_eq!(children.len(), CHILDREN);
    assert_eq!(versions.len(), 2);
    assert_eq!(content, b"second");
    assert_eq!(node.block_on(node.files().read(&replaced)).unwrap(), "third");
    assert_eq!(node.files().entry(&removed), None);
    assert_eq!(node.block_on(node.files().read(&restored)).unwrap(), "first");
}

#[test]
fn every_file_command_works_on_a_large_tree() {
    check_every_command(Duration::ZERO);
}

#[test]
#[ignore = "extended suite `full`; the regular test has no delay"]
fn every_file_command_waits_for_a_slow_node() {
    // A node waits up to 10 s for a commit, and as long again for its disk.
    check_every_command(Duration::from_secs(20));
}

#[test]
fn versions_of_a_directory_name_its_deleted_files() {
    let cluster = Cluster::with_nodes(1);
    cluster.wait_until_converged();
    let node = &cluster.nodes[0];
    for path in ["site/a/deleted", "site/edited", "site/edited", "site-2/other"] {
        node.put(&format!("global-resources/{path}"), node.version().to_string());
    }
    let remove = |path| node.block_on(node.files().remove(format!("global-resources/{path}")));
    let versions = || {
        let directory = FilePath::new("global-resources/site").unwrap();
        let entries = node.block_on(node.client().versions(&directory)).unwrap();
        let paths = entries.iter().map(|entry| entry.path.to_string());
        Vec::from_iter(paths.map(|path| path.replace("global-resources/", "")))
    };
    remove("site-2").unwrap();
    remove("site/a").unwrap();
    assert_eq!(versions(), ["site/a/deleted", "site"]);
    remove("site").unwrap();
    assert_eq!(versions(), ["site/a/deleted", "site/edited", "site/edited"]);
}
