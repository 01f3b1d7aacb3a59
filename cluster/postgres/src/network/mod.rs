//! The network of PostgreSQL, all of it in this process: the server itself listens on a Unix socket only.
//!
//! | listener | leads to | for |
//! | --- | --- | --- |
//! | proxy, TCP on this machine, unless the operator wants it elsewhere | the primary of the rule in force | clients; from other machines over TLS |
//! | relay, mutual TLS | this node's server | the other nodes' proxies and standbys |
//! | upstream, Unix socket | the relay of the node that feeds this one | this node's WAL receiver |
//! | copy, Unix socket | the same | base backup, rewind, the driver |
//!
//! Each connection lives as long as its gate is open: when the rule changes, when this node pledges, or when this process
//! stops, it is cut. A manager that hangs takes its PostgreSQL off the network with it.

mod binding;
mod greeting;
mod origin;
mod passage;
mod talk;

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use conclave_catalog::NodeId;
use conclave_consensus::Consensus;
use conclave_net::{PeerConnector, PeerIdentity, PeerStream, ServerTls, accept_peers};
use conclave_runtime::{Shutdown, Tasks};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::DatabaseError;
use crate::driver::{Driver, Gates, Layout, is_planned};
pub(crate) use binding::begin_unbound;
pub(crate) use greeting::Door;
use passage::join;
pub(crate) use passage::{Clients, STOPPING, Talk, farewell, serve, tell_refused};

/// How long a node that has lost touch with the majority goes on leading clients to the primary that it knows.
const ROUTE_LEASE: Duration = Duration::from_millis(1500);
/// A node that is out of touch for longer than any election takes is alone: its clients are better off elsewhere.
const ALONE_AFTER: Duration = Duration::from_secs(3);
const RETRY: Duration = Duration::from_millis(50);
/// How long a server that asks for log waits for somebody to give it.
const UPSTREAM_WAIT: Duration = Duration::from_secs(5);
/// Between two tries to reach the one that feeds it.
const UPSTREAM_RETRY: Duration = Duration::from_millis(15);
/// A peer says at once what it wants.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(2);

/// What a client of a node that is alone is told.
const ALONE: &str = "this node has no quorum and cannot route connections to the database: use another node";

/// What a peer connects for: the first byte on a relay connection. The answer is [`OPEN`] or the end.
const FOR_CLIENTS: u8 = b'C';
const FOR_REPLICATION: u8 = b'R';
const OPEN: u8 = b'O';

/// Listeners and what they need.
pub(crate) struct Network {
    pub(crate) consensus: Consensus,
    pub(crate) driver: Driver,
    pub(crate) layout: Layout,
    pub(crate) connector: PeerConnector,
    pub(crate) tls: ServerTls,
    pub(crate) door: Door,
    /// How long a new client waits for a primary before it is told that there is none.
    pub(crate) client_wait: Duration,
    pub(crate) clients: Clients,
}

/// Where clients are led.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Route {
    primary: Option<NodeId>,
    epoch: u64,
    /// Whether new clients wait: the primary is about to be another, as planned.
    hold: bool,
    /// Whether this node has been out of touch with the majority for long: nobody is waited for then.
    alone: bool,
}

#[derive(Clone)]
struct Paths {
    consensus: Consensus,
    driver: Driver,
    connector: PeerConnector,
    local: PathBuf,
    door: Door,
    client_wait: Duration,
    clients: Clients,
}

impl Network {
    /// Opens all. The TCP ports have been bound before.
    pub(crate) fn start(self, proxy: TcpListener, relay: TcpListener, tasks: &Tasks) -> Result<(), DatabaseError> {
        let paths = Paths {
            consensus: self.consensus,
            driver: self.driver,
            connector: self.connector,
            local: self.layout.local_socket(),
            door: self.door,
            client_wait: self.client_wait,
            clients: self.clients,
        };
        start_relay(&paths, relay, self.tls, tasks);
        start_upstream(&paths, &self.layout.upstream_socket(), true, tasks)?;
        start_upstream(&paths, &self.layout.copy_socket(), false, tasks)?;
        start_proxy(paths, proxy, tasks);
        Ok(())
    }
}

fn start_relay(paths: &Paths, listener: TcpListener, tls: ServerTls, tasks: &Tasks) {
    let paths = paths.clone();
    let shutdown = tasks.shutdown();
    accept_peers(tasks, "database relay", listener, tls, move |stream, peer| {
        let (paths, shutdown) = (paths.clone(), shutdown.clone());
        async move {
            if let Err(reason) = relay(&paths, stream, &peer, &shutdown).await {
                tracing::debug!(peer = peer.node_id, reason, "relay connection refused");
            }
        }
    });
}

async fn relay<S: AsyncRead + AsyncWrite + Unpin>(
    paths: &Paths,
    mut peer: S,
    identity: &PeerIdentity,
    shutdown: &Shutdown,
) -> Result<(), &'static str> {
    let id = NodeId(identity.node_id);
    let mut members = paths.consensus.state();
    if !members.borrow_and_update().nodes().contains_key(&id) {
        return Err("the peer is not a member of this cluster");
    }
    let purpose = tokio::time::timeout(FIRST_BYTES_TIMEOUT, peer.read_u8()).await;
    let Ok(Ok(purpose)) = purpose else {
        return Err("the peer did not send a connection request");
    };
    if purpose == FOR_CLIENTS {
        let epoch = tokio::time::timeout(FIRST_BYTES_TIMEOUT, peer.read_u64()).await;
        let Ok(Ok(epoch)) = epoch else {
            return Err("the peer did not send its replication epoch");
        };
        if epoch < members.borrow().database().primary_since(paths.consensus.me()) {
            return Err("the peer's replication epoch is out of date");
        }
    }
    let opens = move |gates: &Gates| match purpose {
        FOR_REPLICATION => gates.replication,
        FOR_CLIENTS => gates.serving.is_some(),
        _ => false,
    };
    let mut gates = paths.driver.gates();
    let before = *gates.borrow_and_update();
    if !opens(&before) {
        return Err("this node's server does not accept that kind of connection");
    }
    let admitted = (purpose == FOR_CLIENTS).then(|| paths.driver.admit());
    if matches!(admitted, Some(None)) {
        return Err("this node's server is about to stop for a planned change");
    }
    let mut local = UnixStream::connect(&paths.local)
        .await
        .map_err(|_| "the local server is not listening")?;
    peer.write_u8(OPEN).await.map_err(|_| "the peer has disconnected")?;
    let closed = async {
        // A change of the serving epoch cuts nobody: it is the same primary.
        let shut = async {
            let _closed_or_stopping = gates.wait_for(|gates| !opens(gates)).await;
        };
        // A node that is removed loses what it had open, too.
        let removed = async {
            let _removed_or_stopping = members.wait_for(|state| !state.nodes().contains_key(&id)).await;
        };
        tokio::select! { () = shut => {}, () = removed => {} }
    };
    if purpose != FOR_CLIENTS {
        join(&mut peer, &mut local, closed, shutdown).await;
        return Ok(());
    }
    let _entered = paths.clients.enter();
    let (client, closing) = ((&mut peer, Talk::default()), Some(paths.driver.closing()));
    let leaves = serve(client, &mut local, &paths.clients, closing, closed, shutdown).await;
    drop((local, admitted));
    if let Some(why) = leaves {
        farewell(&mut peer, why).await;
    }
    Ok(())
}

/// `from_server`: whether only the local server comes there.
fn start_upstream(paths: &Paths, socket: &Path, from_server: bool, tasks: &Tasks) -> Result<(), DatabaseError> {
    if socket.exists() {
        std::fs::remove_file(socket).map_err(DatabaseError::file("remove", socket))?;
    }
    let listener = UnixListener::bind(socket).map_err(DatabaseError::file("listen on", socket))?;
    // The folder is closed to all but the server's account.
    std::fs::set_permissions(socket, std::fs::Permissions::from_mode(0o777))
        .map_err(DatabaseError::file("open", socket))?;
    let (paths, connections, shutdown) = (paths.clone(), tasks.clone(), tasks.shutdown());
    tasks.spawn("database upstream", async move {
        while let Some(accepted) = shutdown.run_until(listener.accept()).await {
            let Ok((stream, _)) = accepted else { continue };
            if from_server {
                paths.driver.asks();
            }
            let (paths, shutdown) = (paths.clone(), shutdown.clone());
            connections.spawn("upstream connection", async move {
                upstream(&paths, stream, from_server, &shutdown).await;
            });
        }
    });
    Ok(())
}

async fn upstream(paths: &Paths, mut stream: UnixStream, waits: bool, shutdown: &Shutdown) {
    let mut gates = paths.driver.gates();
    let found = if waits {
        let finding = tokio::time::timeout(UPSTREAM_WAIT, wait_for_feeder(paths, &mut gates));
        shutdown.run_until(finding).await.and_then(Result::ok)
    } else {
        feeder(paths, &mut gates).await
    };
    let Some((node, mut peer)) = found else {
        return;
    };
    let moved = async {
        let _closed_or_stopping = gates.wait_for(|gates| gates.upstream != Some(node)).await;
    };
    join(&mut stream, &mut peer, moved, shutdown).await;
}

/// The node that feeds this one, if there is one and it can be reached.
async fn feeder(paths: &Paths, gates: &mut watch::Receiver<Gates>) -> Option<(NodeId, PeerStream)> {
    let node = gates.borrow_and_update().upstream?;
    let peer = reach(paths, node, &[FOR_REPLICATION]).await.ok()?;
    Some((node, peer))
}

/// The same, once it is so. A server that is turned away asks again only after a while, and a new primary can do nothing before its
/// standbys have come to it.
async fn wait_for_feeder(paths: &Paths, gates: &mut watch::Receiver<Gates>) -> (NodeId, PeerStream) {
    loop {
        if let Some(found) = feeder(paths, gates).await {
            return found;
        }
        let _changed_or_waited = tokio::time::timeout(UPSTREAM_RETRY, gates.changed()).await;
    }
}

fn start_proxy(paths: Paths, listener: TcpListener, tasks: &Tasks) {
    let (route, routes) = watch::channel(Route::default());
    let (consensus, shutdown) = (paths.consensus.clone(), tasks.shutdown());
    tasks.spawn("database route", follow_rule(consensus, route, shutdown.clone()));
    let connections = tasks.clone();
    tasks.spawn("database proxy", async move {
        while let Some(accepted) = shutdown.run_until(listener.accept()).await {
            let Ok((stream, _)) = accepted else { continue };
            if stream.set_nodelay(true).is_err() {
                continue;
            }
            let (paths, routes, shutdown) = (paths.clone(), routes.clone(), shutdown.clone());
            connections.spawn("proxy connection", async move {
                proxy(&paths, stream, routes, &shutdown).await;
            });
        }
    });
}

/// For how long this node has been out of touch with the majority.
struct Touch {
    until: Instant,
    is_kept: bool,
}

impl Touch {
    fn new(now: Instant) -> Self {
        Self {
            until: now,
            is_kept: true,
        }
    }

    /// To be called whenever that changes, and in between as often as one likes.
    fn silence(&mut self, in_touch: bool, now: Instant) -> Duration {
        // Who was in touch when he looked last has been so until now, however long ago that was.
        if in_touch || self.is_kept {
            self.until = now;
        }
        self.is_kept = in_touch;
        now.duration_since(self.until)
    }
}

/// The route is the primary of the rule in force, as long as this node may believe that it knows what is in force: while it is
/// in touch with the majority, and for a lease after that. An election of the Raft leader, which takes less, cuts nobody. A
/// lease that is too long can show an old row and no more: what a deposed primary is told to write is never acknowledged.
async fn follow_rule(consensus: Consensus, route: watch::Sender<Route>, shutdown: Shutdown) {
    let (mut state, mut leadership) = (consensus.state(), consensus.leadership());
    let mut touch = Touch::new(Instant::now());
    loop {
        let known = leadership.borrow_and_update().has_quorum;
        let database = state.borrow_and_update().database().clone();
        let silence = touch.silence(known, Instant::now());
        let left = |limit: Duration| limit.saturating_sub(silence);
        let (lease, company) = (left(ROUTE_LEASE), left(ALONE_AFTER));
        let hold = is_planned(&database);
        let rule = database.rule.filter(|_| !lease.is_zero());
        let next = Route {
            primary: rule.as_ref().map(|rule| rule.primary),
            epoch: rule.map_or(0, |rule| rule.epoch),
            hold,
            alone: company.is_zero(),
        };
        route.send_if_modified(|old| {
            // Another epoch of the same primary cuts nobody.
            let changed = (old.primary, old.hold, old.alone) != (next.primary, next.hold, next.alone);
            *old = next;
            changed
        });
        let lease_ends = async {
            match [lease, company].into_iter().find(|left| !left.is_zero()) {
                Some(left) if !known => tokio::time::sleep(left).await,
                _ => std::future::pending().await,
            }
        };
        tokio::select! {
            () = shutdown.requested() => return,
            changed = state.changed() => if changed.is_err() { return },
            changed = leadership.changed() => if changed.is_err() { return },
            () = lease_ends => {}
        }
    }
}

async fn proxy(paths: &Paths, client: TcpStream, mut routes: watch::Receiver<Route>, shutdown: &Shutdown) {
    let Some(Some(mut client)) = shutdown.run_until(paths.door.receive(client)).await else {
        return;
    };
    let _entered = paths.clients.enter();
    let end = Instant::now() + paths.client_wait;
    let mut last = "there is no primary: a failover is in progress".to_owned();
    while Instant::now() < end && !shutdown.is_requested() {
        let route = *routes.borrow_and_update();
        if paths.clients.is_stopping() {
            last = STOPPING.to_owned();
            break;
        }
        if route.alone {
            last = ALONE.to_owned();
            break;
        }
        if let (Some(primary), false) = (route.primary, route.hold) {
            match lead(paths, &mut client, (primary, route.epoch), &mut routes, shutdown).await {
                Ok(()) => return,
                Err(why) => last = why,
            }
        }
        let _changed_or_waited = tokio::time::timeout(RETRY, routes.changed()).await;
    }
    tell_refused(&mut client, &last).await;
}

/// Leads a client to the primary of that epoch until one of them ends or the primary is another. An error means that nothing was
/// exchanged, so that another try is harmless.
async fn lead<S: AsyncRead + AsyncWrite + Unpin>(
    paths: &Paths,
    client: &mut S,
    (primary, epoch): (NodeId, u64),
    routes: &mut watch::Receiver<Route>,
    shutdown: &Shutdown,
) -> Result<(), String> {
    let deposed = async {
        let _closed_or_stopping = routes.wait_for(|route| route.primary != Some(primary)).await;
    };
    tokio::pin!(deposed);
    if primary != paths.consensus.me() {
        let wish = [&[FOR_CLIENTS], epoch.to_be_bytes().as_slice()].concat();
        // A lost primary does not answer, and its successor must not be kept waiting for that.
        let reached = tokio::select! {
            reached = reach(paths, primary, &wish) => reached,
            () = &mut deposed => Err("the target node is no longer the primary".into()),
        };
        let mut peer = reached?;
        let talk = (&mut *client, Talk::default());
        let leaves = serve(talk, &mut peer, &paths.clients, None, deposed, shutdown).await;
        drop(peer);
        if let Some(why) = leaves {
            farewell(client, why).await;
        }
        return Ok(());
    }
    let mut gates = paths.driver.gates();
    if gates.borrow_and_update().serving.is_none() {
        return Err("this node is becoming primary and does not accept connections yet".into());
    }
    let Some(admitted) = paths.driver.admit() else {
        return Err("the primary is about to stop for a planned change".into());
    };
    let mut local = UnixStream::connect(&paths.local)
        .await
        .map_err(|error| error.to_string())?;
    let closed = async {
        let shut = async {
            let _closed_or_stopping = gates.wait_for(|gates| gates.serving.is_none()).await;
        };
        tokio::select! { () = deposed => {}, () = shut => {} }
    };
    let (talk, closing) = ((&mut *client, Talk::default()), Some(paths.driver.closing()));
    let leaves = serve(talk, &mut local, &paths.clients, closing, closed, shutdown).await;
    drop((local, admitted));
    if let Some(why) = leaves {
        farewell(client, why).await;
    }
    Ok(())
}

/// `wish`: the purpose and, for clients, the epoch of the rule by which they are led there.
async fn reach(paths: &Paths, node: NodeId, wish: &[u8]) -> Result<PeerStream, String> {
    let state = Arc::clone(&paths.consensus.state().borrow());
    let record = state
        .nodes()
        .get(&node)
        .ok_or_else(|| format!("node {node} is not in the cluster"))?;
    let mut peer = paths
        .connector
        .connect(node.0, &record.address, record.ports.database)
        .await
        .map_err(|error| error.to_string())?;
    let refused = |_| format!("{} is not accepting connections", record.name);
    peer.write_all(wish).await.map_err(refused)?;
    match tokio::time::timeout(FIRST_BYTES_TIMEOUT, peer.read_u8()).await {
        Ok(Ok(OPEN)) => Ok(peer),
        _ => Err(format!("{} is not accepting connections", record.name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_begins_when_touch_is_lost_and_not_when_it_was_looked_at_last() {
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let mut touch = Touch::new(begun);
        assert_eq!(touch.silence(true, at(1)), Duration::ZERO);
        assert_eq!(touch.silence(false, at(600)), Duration::ZERO, "it is lost just now");
        assert_eq!(touch.silence(false, at(602)), Duration::from_secs(2));
        assert_eq!(touch.silence(true, at(603)), Duration::ZERO);
        assert_eq!(touch.silence(false, at(700)), Duration::ZERO);
    }
}
