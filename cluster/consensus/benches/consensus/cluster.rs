//! Starts and controls a cluster of node processes.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command as Process, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use conclave_cluster_state::NodePorts;
use conclave_consensus::{AdminClient, BootstrapOptions, JoinOptions, bootstrap_cluster, identity_dir, join};
use conclave_net::{NodeIdentity, PeerConnector};
use conclave_proto::consensus::membership_client::MembershipClient;
use conclave_proto::consensus::propose_response::Outcome as Proposed;
use conclave_proto::consensus::{ProposeRequest, ProposeResponse};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::load::{Client, Load, Outcome, Target, put};

pub(crate) const ADDRESS: &str = "127.0.0.1";

pub(crate) struct Cluster {
    pub(crate) nodes: BTreeMap<u64, Node>,
}

/// A node process and the stdin and stdout pipes that control it.
pub(crate) struct Node {
    dir: PathBuf,
    pub(crate) port: u16,
    child: Child,
    pipes: Mutex<(ChildStdin, BufReader<std::process::ChildStdout>)>,
    /// Startup time as measured by the node itself, from the start of its `main`.
    pub(crate) started_ms: f64,
}

pub(crate) fn free_port() -> u16 {
    let listener = std::net::TcpListener::bind((ADDRESS, 0)).expect("a free port");
    listener.local_addr().expect("an address").port()
}

fn ports(peer: u16) -> NodePorts {
    NodePorts {
        peer,
        ..NodePorts::default()
    }
}

impl Node {
    pub(crate) fn start(dir: PathBuf, port: u16) -> anyhow::Result<Self> {
        let mut child = Process::new(std::env::current_exe()?)
            .args([crate::NODE_FLAG, &dir.display().to_string(), ADDRESS, &port.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let stdin = child.stdin.take().context("a pipe")?;
        let mut stdout = BufReader::new(child.stdout.take().context("a pipe")?);
        let mut first = String::new();
        stdout.read_line(&mut first)?;
        let first: Value = serde_json::from_str(&first).context("the node did not start")?;
        Ok(Self {
            dir,
            port,
            child,
            pipes: Mutex::new((stdin, stdout)),
            started_ms: first["started_ms"].as_f64().unwrap_or(f64::NAN),
        })
    }

    /// Sends a command to the node and blocks until it responds.
    pub(crate) fn send_command(&self, command: &str) -> anyhow::Result<Value> {
        let mut pipes = self.pipes.lock();
        writeln!(pipes.0, "{command}")?;
        pipes.0.flush()?;
        let mut response = String::new();
        pipes.1.read_line(&mut response)?;
        let response: Value = serde_json::from_str(&response)?;
        match response.get("error") {
            Some(error) => anyhow::bail!("{command}: {error}"),
            None => Ok(response),
        }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn signal(&self, signal: nix::sys::signal::Signal) -> anyhow::Result<()> {
        let pid = nix::unistd::Pid::from_raw(i32::try_from(self.pid())?);
        Ok(nix::sys::signal::kill(pid, signal)?)
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub(crate) fn kill(&mut self) -> anyhow::Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    pub(crate) fn restart(&mut self) -> anyhow::Result<()> {
        *self = Self::start(self.dir.clone(), self.port)?;
        Ok(())
    }

    pub(crate) fn admin(&self) -> anyhow::Result<AdminClient> {
        let identity = NodeIdentity::load(&identity_dir(&self.dir))?;
        Ok(AdminClient::new(identity, ADDRESS, self.port)?)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // Errors are ignored because the process may have exited already.
        let _already_gone = self.child.kill();
        let _reaped = self.child.wait();
    }
}

impl Cluster {
    pub(crate) async fn start(root: &Path, size: usize) -> anyhow::Result<Self> {
        let dir = root.join("1");
        let port = free_port();
        bootstrap_cluster(&BootstrapOptions {
            data_dir: dir.clone(),
            node_name: "node1".into(),
            address: ADDRESS.into(),
            ports: ports(port),
            settings: BTreeMap::new(),
        })?;
        let mut cluster = Self {
            nodes: BTreeMap::from([(1, Node::start(dir, port)?)]),
        };
        for _ in 1..size {
            cluster.add_node(root).await?;
        }
        cluster
            .wait_for("all nodes become voters", |status| {
                status["voters"] == size && status["quorum"] == true
            })
            .await?;
        Ok(cluster)
    }

    /// Joins one more node to the cluster and returns its ID.
    pub(crate) async fn add_node(&mut self, root: &Path) -> anyhow::Result<u64> {
        let number = self.nodes.len() as u64 + 1;
        let dir = root.join(number.to_string());
        let port = free_port();
        let first = &self.nodes[&1];
        let admin = first.admin()?;
        let deadline = Instant::now() + Duration::from_secs(20);
        let token = loop {
            match admin.create_join_token(Duration::from_secs(600)).await {
                Ok(token) => break token,
                Err(error) if Instant::now() > deadline => return Err(error.into()),
                Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        };
        let identity = join(&JoinOptions {
            data_dir: dir.clone(),
            node_name: format!("node{number}"),
            address: ADDRESS.into(),
            ports: ports(port),
            token: token.into(),
            peer: format!("{ADDRESS}:{}", first.port),
        })
        .await?;
        self.nodes.insert(identity.node_id, Node::start(dir, port)?);
        Ok(identity.node_id)
    }

    pub(crate) async fn wait_for(&self, description: &str, predicate: impl Fn(&Value) -> bool) -> anyhow::Result<()> {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let statuses: Vec<_> = self.nodes.values().map(|node| node.send_command("status")).collect();
            if statuses.iter().all(|status| status.as_ref().is_ok_and(&predicate)) {
                return Ok(());
            }
            anyhow::ensure!(
                Instant::now() < deadline,
                "{description}: not within a minute: {statuses:?}"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until a node reports that it is the leader, and returns its ID.
    pub(crate) async fn leader(&self) -> anyhow::Result<u64> {
        let deadline = Instant::now() + Duration::from_secs(20);
        while Instant::now() < deadline {
            for (number, node) in &self.nodes {
                if node.send_command("status")?["leads"] == true {
                    return Ok(*number);
                }
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        anyhow::bail!("no leader was elected")
    }

    pub(crate) fn identity_of(&self, node: u64) -> anyhow::Result<NodeIdentity> {
        Ok(NodeIdentity::load(&identity_dir(&self.nodes[&node].dir))?)
    }

    /// Returns a load target whose clients connect to `node`.
    pub(crate) fn target(&self, node: u64) -> anyhow::Result<GrpcTarget> {
        Ok(GrpcTarget {
            identity: self.identity_of(node)?,
            port: self.nodes[&node].port,
        })
    }

    /// Returns a transport-only load target whose clients connect to a follower.
    pub(crate) fn transport(&self, leader: u64) -> anyhow::Result<TransportTarget> {
        let follower = self.nodes.keys().find(|node| **node != leader);
        let follower = *follower.context("a follower")?;
        Ok(TransportTarget {
            identity: self.identity_of(follower)?,
            port: self.nodes[&follower].port,
        })
    }

    pub(crate) async fn run_load_in_process(&self, node: u64, load: &Load) -> anyhow::Result<Outcome> {
        let command = format!("load {}", serde_json::to_string(load)?);
        let response = tokio::task::block_in_place(|| self.nodes[&node].send_command(&command))?;
        Ok(serde_json::from_value(response)?)
    }

    pub(crate) fn stop(self) {
        for node in self.nodes.values() {
            let mut pipes = node.pipes.lock();
            // The node may have exited already.
            let _already_gone = writeln!(pipes.0, "stop").and_then(|()| pipes.0.flush());
        }
        std::thread::sleep(Duration::from_millis(500));
    }
}

/// Load target whose clients propose over gRPC.
pub(crate) struct GrpcTarget {
    identity: NodeIdentity,
    port: u16,
}

#[async_trait::async_trait]
impl Target for GrpcTarget {
    async fn client(&self) -> anyhow::Result<Arc<dyn Client>> {
        Ok(Arc::new(GrpcClient(AdminClient::new(
            self.identity.clone(),
            ADDRESS,
            self.port,
        )?)))
    }
}

pub(crate) struct GrpcClient(pub(crate) AdminClient);

#[async_trait::async_trait]
impl Client for GrpcClient {
    async fn put(&self, key: String, value: String) -> anyhow::Result<()> {
        self.0.propose(put(&key, value)).await?;
        Ok(())
    }
}

/// Load target that measures the transport alone. Its clients call a follower, which immediately responds "not leader"
/// and writes nothing.
pub(crate) struct TransportTarget {
    identity: NodeIdentity,
    port: u16,
}

struct TransportClient(tokio::sync::Mutex<(mpsc::Sender<ProposeRequest>, tonic::Streaming<ProposeResponse>)>);

#[async_trait::async_trait]
impl Target for TransportTarget {
    async fn client(&self) -> anyhow::Result<Arc<dyn Client>> {
        let channel = PeerConnector::new(&self.identity)?.channel(self.identity.node_id, ADDRESS, self.port)?;
        let (requests, stream) = mpsc::channel(1);
        let responses = MembershipClient::new(channel)
            .propose(ReceiverStream::new(stream))
            .await?
            .into_inner();
        Ok(Arc::new(TransportClient((requests, responses).into())))
    }
}

#[async_trait::async_trait]
impl Client for TransportClient {
    async fn put(&self, key: String, value: String) -> anyhow::Result<()> {
        let (requests, responses) = &mut *self.0.lock().await;
        let request = ProposeRequest {
            id: 1,
            proposal: (key + &value).into_bytes().into(),
            to_leader_only: true,
        };
        requests.send(request).await?;
        let response = responses.message().await?.context("the stream has ended")?;
        anyhow::ensure!(
            matches!(response.outcome, Some(Proposed::NotLeader(_))),
            "expected a follower, but the node is the leader"
        );
        Ok(())
    }
}
