//! The Conclave benchmark subject: a cluster of three managers.

use std::fs::File;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use conclave_chaos_tests::benchmark::{self, Silent};
use conclave_chaos_tests::poll_until;
use conclave_consensus::identity_dir;
use conclave_filesync::{Expected, FilePath, FilesClient, Modified};
use conclave_localcluster::LocalCluster;
use conclave_net::NodeIdentity;

use crate::subject::{FILES_PORT, NODES, Subject, WAIT_TIMEOUT, WriteMethod};
use crate::visible::{ExpectedContent, ExpectedFile, wait_until_visible};

const BENCH_DIR: &str = "global-resources/bench";
/// The directory to which archives are uploaded through the file server.
const SETS_DIR: &str = "deployments/default_tenant/bench/sets";
const MODE: u32 = 0o644;

/// A cluster of complete managers.
pub struct Conclave {
    cluster: LocalCluster,
    clients: Vec<FilesClient>,
    version: String,
}

impl Conclave {
    /// Starts the cluster and waits until files replicate.
    pub async fn start(dir: &Path, program: PathBuf, first_address: Ipv4Addr) -> Result<Self> {
        let output = std::process::Command::new(&program).arg("--version").output()?;
        let version = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        let spec = benchmark::three_nodes(dir.join("cluster"), program, serde_json::Map::new());
        let outcome = async {
            let cluster = benchmark::start(&spec, first_address).await?;
            let mut clients = Vec::new();
            for node in NODES {
                let info = cluster.node(node);
                let identity = NodeIdentity::load(&identity_dir(&info.data_dir))?;
                clients.push(FilesClient::new(&identity, &info.address, FILES_PORT)?);
            }
            let conclave = Self {
                cluster,
                clients,
                version,
            };
            conclave.warm_up().await?;
            Ok(conclave)
        };
        let outcome: Result<Self> = outcome.await;
        if outcome.is_err()
            && let Ok(partial) = LocalCluster::load(&spec.dir)
        {
            partial.down(false, &Silent).await?;
        }
        outcome
    }

    /// Waits until every node watches its disk, then replicates one file from each node.
    async fn warm_up(&self) -> Result<()> {
        for client in &self.clients {
            let watching = || async {
                let status = client.status().await.ok()?;
                (status.watching == "events").then_some(())
            };
            poll_until(WAIT_TIMEOUT, watching)
                .await
                .context("a node does not watch its disk")?;
        }
        let source = self.cluster.layout().dir().join("warm-up");
        std::fs::write(&source, b"warm")?;
        let mut expected = Vec::new();
        for node in NODES {
            let name = format!("warm-up-{node}");
            self.put(node, &name, &source).await?;
            expected.extend(NODES.map(|node| ExpectedFile {
                path: self.dir(node).join(&name),
                content: ExpectedContent::Bytes(b"warm".to_vec()),
            }));
        }
        let since = std::time::Instant::now();
        tokio::task::spawn_blocking(move || wait_until_visible(expected, since, WAIT_TIMEOUT)).await??;
        Ok(())
    }

    fn resources_dir(&self, node: u8) -> PathBuf {
        self.cluster.node(node).data_dir.join("resources")
    }
}

impl Subject for Conclave {
    fn name(&self) -> &str {
        "Conclave"
    }

    fn version(&self) -> &str {
        &self.version
    }

    fn write_methods(&self) -> &'static [WriteMethod] {
        &[WriteMethod::Api, WriteMethod::Disk]
    }

    fn dir(&self, node: u8) -> PathBuf {
        self.resources_dir(node).join(BENCH_DIR)
    }

    fn sets_dir(&self, node: u8, method: WriteMethod) -> PathBuf {
        match method {
            WriteMethod::Api => self.resources_dir(node).join(SETS_DIR),
            WriteMethod::Disk => self.dir(node),
        }
    }

    async fn put(&self, node: u8, name: &str, source: &Path) -> Result<()> {
        let client = self
            .clients
            .get(usize::from(node) - 1)
            .context("the node does not exist")?;
        let path = FilePath::from_text(&format!("{BENCH_DIR}/{name}")).context("the file path is invalid")?;
        let source = File::open(source)?;
        let modified = Modified {
            seconds: 0,
            nanoseconds: 0,
        };
        let size = source.metadata()?.len();
        client
            .put(&path, source, Some(size), MODE, modified, Expected::Anything)
            .await?;
        Ok(())
    }

    async fn put_set(&self, node: u8, archive: Vec<u8>) -> Result<()> {
        let url_path = format!("/resources/{SETS_DIR}?extract=true");
        let client = self.cluster.client(node)?;
        let response = client.call("PUT", &url_path, archive.into(), WAIT_TIMEOUT).await?;
        ensure!(
            response.status == 200,
            "the file server responded with {}: {}",
            response.status,
            response.body
        );
        Ok(())
    }

    /// Does nothing, because Conclave detects changes itself.
    async fn notify_change(&self, _node: u8) -> Result<()> {
        Ok(())
    }

    async fn scan_now(&self, _node: u8) -> Result<()> {
        Ok(())
    }

    /// Counts only chunk data. Protocol overhead appears in the kernel's count. A node counts the chunks that it pushes
    /// as sent and the chunks that it fetches as received, so each chunk is counted once.
    async fn transferred_bytes(&self) -> Result<u64> {
        let mut total = 0;
        for client in &self.clients {
            let status = client.status().await?;
            total += status.bytes_sent + status.bytes_received;
        }
        Ok(total)
    }

    fn addresses(&self) -> Vec<String> {
        NODES.map(|node| self.cluster.node(node).address).into()
    }

    async fn stop(&mut self) -> Result<()> {
        Ok(self.cluster.down(false, &Silent).await?)
    }
}
