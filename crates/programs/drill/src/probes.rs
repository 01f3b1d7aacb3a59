//! The probe writes with which a drill measures the cluster as a client.

use std::collections::HashSet;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use conclave_cluster_state::{NodeId, NodeRecord};
use conclave_net::HttpsClient;
use conclave_runtime::{FailureTimeout, Shutdown};
use futures::future::join_all;
use http::{Request, header};
use http_body_util::Full;
use tokio::sync::Notify;
use uuid::Uuid;

use crate::client::{Client, PROBE_TIMEOUT, REQUEST_TIMEOUT};
use crate::measure::{StepWrites, WRITE_INTERVAL, Write};
use crate::protocol::{DrillToken, RestProbe};
use crate::user_address::UserAddress;

/// How long a step waits for the users' address after the cluster has recovered.
const USER_ADDRESS_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(120);

/// The way on which a probe reaches the database.
#[derive(Clone, Copy)]
enum ProbePath<'a> {
    Node(&'a NodeRecord),
    Users(&'a UserAddress),
    /// Another node sends the request to the users' address.
    Relayed(&'a UserAddress, &'a NodeRecord),
}

impl RestProbe {
    pub(crate) async fn send(&self, https: &HttpsClient, timeout: FailureTimeout) -> Result<()> {
        let Self { url, run, number, .. } = self;
        let connection = if self.reuses_connection { "keep-alive" } else { "close" };
        let request = Request::put(format!("{url}/api/v3.1/cluster/drill-probes/{run}/{number}"))
            .header("authentication-token", self.token.expose())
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
}

pub(crate) struct Probes<'a> {
    client: &'a Client,
    nodes: &'a [NodeRecord],
    run: Uuid,
    next_number: AtomicI64,
    token: Option<DrillToken>,
    /// Is notified of each acknowledged write through the users' address.
    user_write: Notify,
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
            user_write: Notify::new(),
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
        self.user_address = Some(address);
        Ok(())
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
    pub(crate) async fn write_until(
        &self,
        started: Instant,
        own: NodeId,
        target: NodeId,
        finished: &Shutdown,
    ) -> StepWrites {
        let mut node_writers = Vec::new();
        for node in self.nodes {
            node_writers.push(self.write_through(ProbePath::Node(node), started, finished));
        }
        let user_writer = async {
            let address = self.user_address.as_ref()?;
            let mut writers = Vec::new();
            for path in self.user_paths(address, own, target) {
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
    /// A client on the old or the new holder of the virtual IP sees a longer pause than any user, because its kernel
    /// treats that address as local. Of two nodes other than the target, at least one is neither.
    fn user_paths<'b>(&'b self, address: &'b UserAddress, own: NodeId, target: NodeId) -> Vec<ProbePath<'b>> {
        if !address.is_virtual_ip || self.nodes.len() == 1 {
            return vec![ProbePath::Users(address)];
        }
        let mut paths = Vec::new();
        for node in self.nodes.iter().filter(|node| node.id != target).take(2) {
            if node.id == own {
                paths.push(ProbePath::Users(address));
            } else {
                paths.push(ProbePath::Relayed(address, node));
            }
        }
        paths
    }

    async fn write_through(&self, path: ProbePath<'_>, started: Instant, finished: &Shutdown) -> Vec<Write> {
        let mut writes = Vec::new();
        while !finished.is_requested() {
            let number = self.number();
            let sent = started.elapsed().as_secs_f64();
            let result = match path {
                ProbePath::Node(node) if !self.uses_rest => self.client.add_probe(node, self.run, number).await,
                _ => self.send_rest(path, number, PROBE_TIMEOUT).await,
            };
            writes.push(Write {
                number,
                sent,
                finished: started.elapsed().as_secs_f64(),
                is_acknowledged: result.is_ok(),
            });
            if result.is_ok() && !matches!(path, ProbePath::Node(_)) {
                self.user_write.notify_waiters();
            }
            finished.sleep(WRITE_INTERVAL).await;
        }
        writes
    }

    /// Waits for the next write through the users' address, because a load balancer can recover later than the cluster.
    /// A timeout appears in the report as a pause.
    pub(crate) async fn wait_for_user_address(&self) {
        if self.user_address.is_some() {
            let _written_or_timed_out =
                tokio::time::timeout(USER_ADDRESS_TIMEOUT.get(), self.user_write.notified()).await;
        }
    }

    fn number(&self) -> i64 {
        self.next_number.fetch_add(1, Ordering::Relaxed)
    }

    async fn send_rest(&self, path: ProbePath<'_>, number: i64, timeout: FailureTimeout) -> Result<()> {
        let token = self.token.as_ref().context("the drill has no API token")?;
        let url = match path {
            ProbePath::Node(node) => format!("https://{}", conclave_net::host_port(&node.address, node.ports.rest)),
            ProbePath::Users(address) | ProbePath::Relayed(address, _) => address.url.clone(),
        };
        let probe = RestProbe {
            url,
            token: token.value.clone().into(),
            run: self.run,
            number,
            // Each `cfy` command opens a new connection. A reused one would test only one backend of a load balancer.
            reuses_connection: matches!(path, ProbePath::Node(_)),
        };
        match path {
            ProbePath::Node(_) => probe.send(&self.client.https, timeout).await,
            ProbePath::Users(address) => probe.send(&address.https, timeout).await,
            ProbePath::Relayed(_, node) => self.client.relay_probe(node, &probe).await,
        }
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
