//! The probe writes with which a drill measures the cluster as a client.

use std::collections::HashSet;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_cluster_state::{NodeId, NodeRecord};
use conclave_runtime::{FailureTimeout, Shutdown};
use futures::future::join_all;
use http::{Request, header};
use http_body_util::Full;
use tokio::sync::watch;
use uuid::Uuid;

use crate::client::{Client, PROBE_TIMEOUT, REQUEST_TIMEOUT};
use crate::measure::{LastWrite, StepWrites, WRITE_INTERVAL, Write};
use crate::protocol::DrillToken;
use crate::user_address::UserAddress;

/// The number of nodes that probe the virtual IP during a fault. One of them may become its holder.
const OBSERVERS: usize = 2;

/// The way on which a probe reaches the database.
#[derive(Clone, Copy)]
enum ProbePath<'a> {
    Node(&'a NodeRecord),
    Users(&'a UserAddress),
    /// This node's probe of the virtual IP must succeed, and then a write through the holder.
    VirtualIp(&'a NodeRecord),
}

pub(crate) struct Probes<'a> {
    client: &'a Client,
    nodes: &'a [NodeRecord],
    run: Uuid,
    next_number: AtomicI64,
    token: Option<DrillToken>,
    /// It changes with each acknowledged write whose pauses the objective limits.
    last_write: watch::Sender<LastWrite>,
    /// The nodes that can probe the virtual IP, if that is the users' address.
    observers: Vec<&'a NodeRecord>,
    /// Whether the probes are REST requests. Otherwise, they use the nodes' internal port.
    pub(crate) uses_rest: bool,
    pub(crate) user_address: Option<UserAddress>,
}

impl<'a> Probes<'a> {
    pub(crate) fn new(client: &'a Client, nodes: &'a [NodeRecord], run: Uuid) -> Self {
        Self {
            client,
            nodes,
            run,
            next_number: AtomicI64::new(0),
            token: None,
            last_write: watch::Sender::default(),
            observers: Vec::new(),
            uses_rest: false,
            user_address: None,
        }
    }

    /// Obtains an API token, and switches to REST requests if every node accepts them.
    pub(crate) async fn use_rest(&mut self, own: &NodeRecord) -> Result<()> {
        self.token = Some(self.client.create_token(own).await?);
        for node in self.nodes {
            self.send_rest(ProbePath::Node(node), self.number(), REQUEST_TIMEOUT)
                .await?;
        }
        self.uses_rest = true;
        Ok(())
    }

    /// Adds a client at the users' address. Only this cluster accepts the token, so the address must lead to it.
    pub(crate) async fn use_address(&mut self, address: UserAddress) -> Result<()> {
        self.send_rest(ProbePath::Users(&address), self.number(), REQUEST_TIMEOUT)
            .await?;
        for node in self.nodes.iter().filter(|_| address.is_virtual_ip) {
            match self.client.probe_virtual_ip(node).await {
                Ok(_) => self.observers.push(node),
                Err(error) => tracing::debug!("a node cannot probe the virtual IP for the drill: {error:#}"),
            }
        }
        self.user_address = Some(address);
        Ok(())
    }

    /// Returns whether the virtual IP is measured from this machine, because too few nodes can probe it.
    pub(crate) fn lacks_observers(&self) -> bool {
        let is_virtual_ip = self.user_address.as_ref().is_some_and(|address| address.is_virtual_ip);
        is_virtual_ip && self.observers.len() <= OBSERVERS
    }

    pub(crate) fn last_write(&self) -> LastWrite {
        *self.last_write.borrow()
    }

    /// Deletes the probes and revokes the token, through the first of `nodes` that can do so.
    pub(crate) async fn remove(&self, nodes: &[&NodeRecord]) -> Result<()> {
        let mut result = Ok(());
        for node in nodes {
            result = self.remove_through(node).await;
            if result.is_ok() {
                break;
            }
        }
        result.context("failed to delete the drill's probes and token")
    }

    async fn remove_through(&self, node: &NodeRecord) -> Result<()> {
        if let Some(token) = &self.token {
            self.client.revoke_token(node, &token.id).await?;
        }
        self.client.delete_probes(node).await
    }

    /// Writes through every node and through the users' address. The times count from `started`.
    pub(crate) async fn write_until(&self, started: Instant, target: NodeId, finished: &Shutdown) -> StepWrites {
        let mut node_writers = Vec::new();
        for node in self.nodes {
            node_writers.push(self.write_through(ProbePath::Node(node), started, finished));
        }
        let user_writer = async {
            let address = self.user_address.as_ref()?;
            let mut writers = Vec::new();
            for path in self.user_paths(address, target) {
                writers.push(self.write_through(path, started, finished));
            }
            Some(join_all(writers).await.concat())
        };
        let (by_node, users) = tokio::join!(join_all(node_writers), user_writer);
        StepWrites {
            nodes: by_node.concat(),
            users,
        }
    }

    /// Returns the paths to the users' address while the node `target` has a fault or becomes active.
    ///
    /// The holder's own requests to the virtual IP never leave its machine, so only another node can judge it.
    fn user_paths<'b>(&'b self, address: &'b UserAddress, target: NodeId) -> Vec<ProbePath<'b>> {
        if !address.is_virtual_ip || self.lacks_observers() {
            return vec![ProbePath::Users(address)];
        }
        let observers = self.observers.iter().filter(|node| node.id != target);
        observers
            .take(OBSERVERS)
            .map(|node| ProbePath::VirtualIp(node))
            .collect()
    }

    async fn write_through(&self, path: ProbePath<'_>, started: Instant, finished: &Shutdown) -> Vec<Write> {
        let is_measured = self.user_address.is_none() || !matches!(path, ProbePath::Node(_));
        let node = match (path, self.nodes) {
            (ProbePath::Node(node), _) | (_, [node]) => Some(node.id),
            _ => None,
        };
        let mut writes = Vec::new();
        while !finished.is_requested() {
            let number = self.number();
            let sent = started.elapsed().as_secs_f64();
            if let Some(result) = self.write(path, number).await {
                let write = Write {
                    node,
                    number,
                    sent,
                    finished: started.elapsed().as_secs_f64(),
                    is_acknowledged: result.is_ok(),
                };
                if is_measured && write.is_acknowledged {
                    self.last_write.send_modify(|last| {
                        last.sent = last.sent.max(write.sent);
                        last.finished = write.finished;
                    });
                }
                writes.push(write);
            }
            finished.sleep(WRITE_INTERVAL).await;
        }
        writes
    }

    /// Returns `None` if the path's node holds the virtual IP itself.
    async fn write(&self, path: ProbePath<'_>, number: i64) -> Option<Result<()>> {
        Some(match path {
            ProbePath::Node(node) if !self.uses_rest => self.client.add_probe(node, self.run, number).await,
            ProbePath::VirtualIp(observer) => match self.client.probe_virtual_ip(observer).await.transpose()? {
                Ok(holder) => self.write_through_holder(holder, number).await,
                Err(error) => Err(error),
            },
            _ => self.send_rest(path, number, PROBE_TIMEOUT).await,
        })
    }

    async fn write_through_holder(&self, holder: NodeId, number: i64) -> Result<()> {
        let holder = self.nodes.iter().find(|node| node.id == holder);
        let holder = holder.context("a node that has joined during the drill holds the virtual IP")?;
        self.send_rest(ProbePath::Node(holder), number, PROBE_TIMEOUT).await
    }

    /// Waits for the next measured write, because a pause can outlast its fault and the cluster's recovery. A timeout
    /// appears in the report as a pause.
    pub(crate) async fn wait_for_write(&self, timeout: Duration) {
        let _written_or_timed_out = tokio::time::timeout(timeout, self.last_write.subscribe().changed()).await;
    }

    fn number(&self) -> i64 {
        self.next_number.fetch_add(1, Ordering::Relaxed)
    }

    async fn send_rest(&self, path: ProbePath<'_>, number: i64, timeout: FailureTimeout) -> Result<()> {
        let token = self.token.as_ref().context("the drill has no API token")?;
        // Each `cfy` command opens a new connection. A reused one would test only one backend of a load balancer.
        let (url, https, connection) = match path {
            ProbePath::Node(node) | ProbePath::VirtualIp(node) => {
                let address = conclave_net::host_port(&node.address, node.ports.rest);
                (format!("https://{address}"), &self.client.https, "keep-alive")
            }
            ProbePath::Users(address) => (address.url.clone(), &address.https, "close"),
        };
        let request = Request::put(format!("{url}/api/v3.1/cluster/drill-probes/{}/{number}", self.run))
            .header("authentication-token", &token.value)
            .header(header::CONNECTION, connection)
            .header(header::CONTENT_LENGTH, "0")
            .body(Full::default())?;
        let status = https.send(request, timeout.get()).await?.status;
        ensure!(
            (200..300).contains(&status),
            "{url} rejected a probe write with status {status}"
        );
        Ok(())
    }

    /// Returns how many acknowledged writes cannot be read back through every node.
    pub(crate) async fn count_lost(&self, acknowledged: &[i64]) -> Result<usize> {
        let mut lost = HashSet::<i64>::new();
        for node in self.nodes {
            let stored: HashSet<i64> = self.client.probes(node, self.run).await?.into_iter().collect();
            lost.extend(acknowledged.iter().filter(|number| !stored.contains(number)));
        }
        Ok(lost.len())
    }
}
