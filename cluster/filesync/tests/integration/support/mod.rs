//! A test cluster in one process. Each node runs consensus and file replication on free loopback ports, in a separate
//! Tokio runtime.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_cluster_state::NodePorts;
use conclave_cluster_state::settings::COPYING_FILES;
use conclave_consensus::{
    AdminClient, BootstrapOptions, Consensus, JoinOptions, Profile, StartOptions, bootstrap_cluster, identity_dir,
    join, start,
};
use conclave_filesync::{FileSync, FileSyncOptions, FilesClient, FilesDetails};
use conclave_net::{NodeIdentity, ServerTls, bind, serve};
use conclave_runtime::Tasks;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

pub const DEADLINE: Duration = Duration::from_secs(60);

struct Running {
    runtime: tokio::runtime::Runtime,
    consensus: Consensus,
    files: FileSync,
}

pub struct Node {
    running: Option<Running>,
    pub dir: PathBuf,
    peer: u16,
    files_port: u16,
}

impl Node {
    fn start(dir: PathBuf, peer: u16, files_port: u16) -> Self {
        let mut node = Self {
            running: None,
            dir,
            peer,
            files_port,
        };
        node.resume();
        node
    }

    /// Starts a node that was just created or was killed.
    pub fn resume(&mut self) {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let identity = NodeIdentity::load(&identity_dir(&self.dir)).unwrap();
        let dir = self.dir.clone();
        let peer = self.peer;
        let port = self.files_port;
        let (consensus, files) = runtime.block_on(async move {
            let tasks = Tasks::new("node");
            let tls = ServerTls::for_peers_and_joiners(&identity).unwrap();
            let address = |port| format!("127.0.0.1:{port}").parse().unwrap();
            let listener = bind(address(peer)).await.unwrap();
            let options = StartOptions {
                data_dir: dir.clone(),
                identity: identity.clone(),
                peer_address: format!("127.0.0.1:{peer}"),
                profile: Profile::Cautious,
                report: Arc::new(|| serde_json::Value::Null),
            };
            let (consensus, routes) = start(options, &tasks).await.unwrap();
            serve(&tasks, "peers", listener, tls, routes.into_router());
            let options = FileSyncOptions {
                data_dir: dir,
                identity,
                listener: bind(address(port)).await.unwrap(),
            };
            let files = FileSync::start(options, Arc::new(consensus.clone()), &tasks).unwrap();
            std::mem::forget(tasks);
            (consensus, files)
        });
        self.running = Some(Running {
            runtime,
            consensus,
            files,
        });
    }

    /// Stops the node abruptly, as if its process had been killed.
    pub fn kill(&mut self) {
        let running = self.running.take().unwrap();
        running.runtime.shutdown_timeout(Duration::from_secs(5));
    }

    fn running(&self) -> &Running {
        self.running.as_ref().unwrap()
    }

    pub fn files(&self) -> &FileSync {
        &self.running().files
    }

    /// Returns the client that `conclave files` uses.
    pub fn client(&self) -> FilesClient {
        let identity = NodeIdentity::load(&identity_dir(&self.dir)).unwrap();
        self.block_on(async { FilesClient::new(&identity, "127.0.0.1", self.files_port).unwrap() })
    }

    pub fn consensus(&self) -> &Consensus {
        &self.running().consensus
    }

    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.running().runtime.block_on(work)
    }

    pub fn root(&self) -> PathBuf {
        self.dir.join("resources")
    }

    pub fn at(&self, path: impl AsRef<Path>) -> PathBuf {
        self.root().join(path)
    }

    pub fn version(&self) -> u64 {
        self.consensus().state().borrow().files().version()
    }

    pub fn status(&self) -> FilesDetails {
        self.files().status()
    }

    /// Writes a file through the API.
    pub fn put(&self, path: &str, bytes: impl AsRef<[u8]>) -> u64 {
        let source = std::io::Cursor::new(bytes.as_ref().to_vec());
        let upload = self
            .files()
            .put_file(path, source, 0o644, None, conclave_filesync::Expected::Anything);
        self.block_on(upload).unwrap()
    }

    /// Returns whether the node has applied `version` and has no pending work.
    pub fn is_idle(&self, version: u64) -> bool {
        let status = self.status();
        let is_open = !status.watching.is_empty();
        is_open && status.applied >= version && status.missing == 0 && status.edits == 0 && status.missing_chunks == 0
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(running) = self.running.take() {
            running.runtime.shutdown_background();
        }
    }
}

pub struct Cluster {
    pub nodes: Vec<Node>,
    disks: Vec<SmallDisk>,
    pub dir: tempfile::TempDir,
}

/// A tmpfs of limited size that is unmounted on drop.
pub struct SmallDisk {
    subdir: PathBuf,
}

impl SmallDisk {
    /// Creates a directory and mounts a tmpfs on it. `options` are tmpfs options such as `size` and `nr_inodes`.
    pub fn mount(subdir: &Path, options: &str) -> Self {
        std::fs::create_dir_all(subdir).unwrap();
        let no_flags = MsFlags::empty();
        mount(Some("conclave-test"), subdir, Some("tmpfs"), no_flags, Some(options)).unwrap();
        Self {
            subdir: subdir.to_owned(),
        }
    }

    /// Changes the limits of the disk and keeps its contents.
    pub fn resize(&self, options: &str) {
        let none = None::<&str>;
        mount(none, &self.subdir, none, MsFlags::MS_REMOUNT, Some(options)).unwrap();
    }

    pub fn free(&self) -> u64 {
        let disk = nix::sys::statvfs::statvfs(&self.subdir).unwrap();
        disk.blocks_available() * disk.fragment_size()
    }

    /// Creates a file that leaves only `free_bytes` free. Removing the file releases the space.
    pub fn fill_up_to(&self, free_bytes: u64) -> PathBuf {
        let ballast = self.subdir.join("ballast");
        let length = i64::try_from(self.free().checked_sub(free_bytes).unwrap()).unwrap();
        let file = std::fs::File::create(&ballast).unwrap();
        nix::fcntl::posix_fallocate(&file, 0, length).unwrap();
        ballast
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        if let Err(error) = umount2(&self.subdir, MntFlags::MNT_DETACH) {
            eprintln!("{} is still mounted: {error}", self.subdir.display());
        }
    }
}

pub fn wait(description: &str, condition: impl Fn() -> bool) {
    wait_within(DEADLINE, description, condition);
}

pub fn wait_within(timeout: Duration, description: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + timeout;
    while !condition() {
        assert!(Instant::now() < deadline, "{description} did not happen in time");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Returns a loopback port that the kernel gives to no other socket for a minute.
///
/// A connection in the state `TIME_WAIT` holds the port, and a listener can still bind it with `SO_REUSEADDR`.
#[expect(clippy::disallowed_methods, reason = "the connection only reserves a port")]
fn reserve_port() -> u16 {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let _client = std::net::TcpStream::connect(address).unwrap();
    // The side that closes first enters `TIME_WAIT`.
    drop(listener.accept().unwrap());
    address.port()
}

fn free_ports() -> (u16, u16) {
    (reserve_port(), reserve_port())
}

impl Cluster {
    pub fn with_nodes(count: usize) -> Self {
        Self::with_small_disks(count, &[])
    }

    /// Starts a cluster with small disks. Each disk is a directory relative to the cluster's directory, with its tmpfs
    /// options.
    pub fn with_small_disks(count: usize, disks: &[(&str, &str)]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let disks = disks
            .iter()
            .map(|(subdir, options)| SmallDisk::mount(&dir.path().join(subdir), options));
        let mut cluster = Self {
            disks: disks.collect(),
            nodes: Vec::new(),
            dir,
        };
        let (peer, files) = free_ports();
        let options = BootstrapOptions {
            data_dir: cluster.dir.path().join("node1"),
            node_name: "node1".into(),
            address: "127.0.0.1".into(),
            ports: ports(peer, files),
            settings: BTreeMap::new(),
        };
        bootstrap_cluster(&options).unwrap();
        cluster.nodes.push(Node::start(options.data_dir, peer, files));
        wait("the cluster bootstrap", || {
            cluster.nodes[0].consensus().state().borrow().facts().is_some()
        });
        for _ in 1..count {
            cluster.add_node();
        }
        wait("the voters", || {
            let settled = |node: &Node| node.consensus().voters().is_some_and(|all| all.len() == count);
            cluster.nodes.iter().all(settled)
        });
        cluster
    }

    pub fn disk(&self) -> &SmallDisk {
        &self.disks[0]
    }

    /// Adds a new node to the cluster.
    pub fn add_node(&mut self) {
        let (peer, files) = free_ports();
        let name = format!("node{}", self.nodes.len() + 1);
        let first = &self.nodes[0];
        let identity = NodeIdentity::load(&identity_dir(&first.dir)).unwrap();
        let options = first.block_on(async {
            let admin = AdminClient::new(identity, "127.0.0.1", first.peer).unwrap();
            let options = JoinOptions {
                replaces: None,
                data_dir: self.dir.path().join(&name),
                node_name: name,
                address: "127.0.0.1".into(),
                ports: ports(peer, files),
                token: admin.create_join_token(Duration::from_secs(600)).await.unwrap().into(),
                peer: format!("127.0.0.1:{}", first.peer),
            };
            let id = join(&options).await.unwrap().node_id;
            // A manager reports this when it has copied the files.
            admin.propose(COPYING_FILES.of(id).clear()).await.unwrap();
            options
        });
        self.nodes.push(Node::start(options.data_dir, peer, files));
    }

    /// Waits until every node has applied the latest manifest and all trees are identical.
    pub fn wait_until_converged(&self) {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let version = self.nodes.iter().map(Node::version).max().unwrap();
            let is_caught_up = |node: &Node| node.version() == version && node.is_idle(version);
            if self.nodes.iter().all(is_caught_up) {
                let trees: Vec<_> = self.nodes.iter().map(|node| tree(&node.root())).collect();
                if trees.iter().all(|tree| *tree == trees[0]) {
                    return;
                }
                if Instant::now() > deadline {
                    trees.iter().for_each(|tree| assert_same(tree, &trees[0]));
                }
            }
            let states = || {
                self.nodes
                    .iter()
                    .map(|node| (node.version(), node.status()))
                    .collect::<Vec<_>>()
            };
            assert!(Instant::now() < deadline, "the nodes did not converge: {:#?}", states());
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

pub fn assert_same(one: &BTreeMap<Vec<u8>, String>, other: &BTreeMap<Vec<u8>, String>) {
    for (path, description) in one {
        assert_eq!(
            Some(description),
            other.get(path),
            "{:?}",
            String::from_utf8_lossy(path)
        );
    }
    for path in other.keys() {
        assert!(one.contains_key(path), "{:?} is missing", String::from_utf8_lossy(path));
    }
}

pub fn ports(peer: u16, files: u16) -> NodePorts {
    NodePorts {
        peer,
        files,
        ..NodePorts::default()
    }
}

/// Returns every path below `root` with its type, mode and content hash.
pub fn tree(root: &Path) -> BTreeMap<Vec<u8>, String> {
    use std::os::unix::fs::PermissionsExt;
    let mut all = BTreeMap::new();
    let mut pending = vec![root.to_owned()];
    while let Some(subdir) = pending.pop() {
        let Ok(entries) = std::fs::read_dir(&subdir) else {
            continue;
        };
        for entry in entries {
            let path = entry.unwrap().path();
            let Ok(metadata) = path.symlink_metadata() else {
                continue;
            };
            let mode = metadata.permissions().mode() & 0o777;
            let name = path.strip_prefix(root).unwrap().as_os_str().as_bytes().to_vec();
            if name.starts_with(b".conclave-") {
                continue;
            }
            let description = if metadata.is_symlink() {
                format!("link {:?}", std::fs::read_link(&path).unwrap())
            } else if metadata.is_dir() {
                pending.push(path.clone());
                format!("folder {mode:o}")
            } else {
                format!(
                    "file {mode:o} {}",
                    blake3::hash(&std::fs::read(&path).unwrap_or_default())
                )
            };
            all.insert(name, description);
        }
    }
    all
}

/// Returns pseudo-random bytes that depend only on the seed.
pub fn random_bytes(bytes: usize, seed: u64) -> Vec<u8> {
    let mut reader = blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof();
    let mut random_bytes = vec![0; bytes];
    reader.fill(&mut random_bytes);
    random_bytes
}
