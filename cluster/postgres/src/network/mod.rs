//! The network layer for PostgreSQL. It runs in this process, and the server itself listens only on a Unix socket.
//!
//! | Listener | Forwards to | Used by |
//! | --- | --- | --- |
//! | proxy (TCP, local by default) | the configured primary | clients; remote ones must use TLS |
//! | relay (mutual TLS) | this node's server | the other nodes' proxies and standbys |
//! | upstream (Unix socket) | the relay of this node's upstream | this node's WAL receiver |
//! | copy (Unix socket) | the relay of this node's upstream | base backups, rewinds and the driver |
//!
//! A connection lasts only while its gate is open. A change of the replication configuration, an epoch promise by this
//! node or the end of this process closes it. If the manager hangs, its PostgreSQL server becomes unreachable too.

mod channel_binding;
mod forwarding;
mod origin;
mod primary_check;
mod protocol;
mod startup;
mod warm_session;

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_consensus::Consensus;
use conclave_net::{PeerConnector, PeerIdentity, PeerStream, ServerTls, accept_peers};
use conclave_runtime::{FailureTimeout, Shutdown, Tasks};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::DatabaseError;
use crate::driver::{Driver, Gates, Layout, is_switchover_in_progress};
pub(crate) use channel_binding::start_without_channel_binding;
use forwarding::forward_bidirectional;
pub(crate) use forwarding::{
    Clients, ProtocolState, SHUTTING_DOWN_MESSAGE, forward_client, reject_client, send_termination_error,
};
pub(crate) use primary_check::MIN_PROMOTION_TIME;
pub use primary_check::PrimaryCheck;
pub(crate) use startup::Acceptor;
pub use warm_session::warm_session_options;

/// How long a node that has lost contact with the majority keeps routing clients to the last known primary.
const ROUTE_LEASE: FailureTimeout = FailureTimeout::from_millis(1500);
/// Time without quorum contact after which a node counts as isolated and sends its clients elsewhere. It is longer than
/// any election.
const ISOLATION_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long a WAL request from the local server waits for an upstream.
const UPSTREAM_WAIT_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(5);
/// Interval between attempts to connect to the upstream.
const UPSTREAM_RETRY_INTERVAL: Duration = Duration::from_millis(15);
/// How long the relay keeps a standby's connection while its gate is closed. A candidate opens the gate at about the
/// time at which its standbys connect.
const GATE_WAIT: Duration = Duration::from_millis(100);
/// Timeout for each step of the relay handshake. Peers send these bytes immediately.
const HANDSHAKE_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(2);

/// Error message for clients of an isolated node.
const NO_QUORUM_MESSAGE: &str =
    "this node has no quorum and cannot route connections to the database: use another node";

/// The first byte on a relay connection, which states its purpose. The relay responds with [`OPEN`] or closes the
/// connection.
const FOR_CLIENTS: u8 = b'C';
const FOR_REPLICATION: u8 = b'R';
/// After its activation, such a connection repeats the handshake with [`FOR_CLIENTS`].
const FOR_WARM_SESSION: u8 = b'W';
const OPEN: u8 = b'O';

/// The connection that a client already has to the primary's node. Only a warm session has one.
enum ServerConnection {
    None,
    Local(UnixStream),
    Peer(Box<PeerStream>),
}

/// The reason why a connection could not be forwarded. No data was exchanged, so it is safe to retry.
#[derive(Debug, thiserror::Error)]
enum ForwardError {
    #[error("the target node is no longer the primary")]
    Deposed,
    #[error("this node is becoming primary and does not accept connections yet")]
    NotServing,
    #[error("the primary is about to stop for a planned change")]
    Draining,
    #[error("node {0} is not in the cluster")]
    NotAMember(NodeId),
    #[error("{0} is not accepting connections")]
    Rejected(String),
    #[error(transparent)]
    Peer(#[from] conclave_net::NetError),
    #[error(transparent)]
    LocalSocket(#[from] std::io::Error),
}

/// Dependencies of the listeners.
pub(crate) struct Network {
    pub(crate) consensus: Consensus,
    pub(crate) driver: Driver,
    pub(crate) layout: Layout,
    pub(crate) connector: PeerConnector,
    pub(crate) tls: ServerTls,
    pub(crate) acceptor: Acceptor,
    /// How long a new client waits for a primary before it receives an error.
    pub(crate) primary_wait_timeout: Duration,
    pub(crate) clients: Clients,
}

/// The current routing decision for clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Route {
    primary: Option<NodeId>,
    epoch: u64,
    /// Whether new clients must wait because a switchover is in progress.
    paused: bool,
    /// Whether this node has had no quorum contact for a long time. New clients are then rejected without waiting.
    isolated: bool,
}

#[derive(Clone)]
struct ListenerContext {
    consensus: Consensus,
    driver: Driver,
    connector: PeerConnector,
    local_socket: PathBuf,
    acceptor: Acceptor,
    primary_wait_timeout: Duration,
    clients: Clients,
}

impl Network {
    /// Starts all listeners. The caller has already bound the TCP ports.
    pub(crate) fn start(
        self,
        proxy: TcpListener,
        relay: TcpListener,
        tasks: &Tasks,
    ) -> Result<PrimaryCheck, DatabaseError> {
        let context = ListenerContext {
            consensus: self.consensus,
            driver: self.driver,
            connector: self.connector,
            local_socket: self.layout.local_socket(),
            acceptor: self.acceptor,
            primary_wait_timeout: self.primary_wait_timeout,
            clients: self.clients,
        };
        start_relay(&context, relay, self.tls, tasks);
        start_upstream(&context, &self.layout.upstream_socket(), true, tasks)?;
        start_upstream(&context, &self.layout.copy_socket(), false, tasks)?;
        let consensus = context.consensus.clone();
        let routes = start_proxy(context, proxy, tasks);
        Ok(start_primary_check(consensus, routes, tasks))
    }
}

fn start_primary_check(consensus: Consensus, routes: watch::Receiver<Route>, tasks: &Tasks) -> PrimaryCheck {
    let check = PrimaryCheck::new(routes);
    let server = check.clone();
    let shutdown = tasks.shutdown();
    tasks.spawn_event_loop("primary check", async move {
        let serving = server.serve(|| primary_check::read_current_primary(&consensus));
        shutdown.run_until(serving).await;
    });
    check
}

fn start_relay(context: &ListenerContext, listener: TcpListener, tls: ServerTls, tasks: &Tasks) {
    let context = context.clone();
    let shutdown = tasks.shutdown();
    accept_peers(tasks, "database relay", listener, tls, move |stream, peer| {
        let context = context.clone();
        let shutdown = shutdown.clone();
        async move {
            if let Err(reason) = relay(&context, stream, &peer, &shutdown).await {
                tracing::debug!(peer = peer.node_id, reason, "relay connection refused");
            }
        }
    });
}

async fn relay<S: AsyncRead + AsyncWrite + Unpin>(
    context: &ListenerContext,
    mut peer: S,
    identity: &PeerIdentity,
    shutdown: &Shutdown,
) -> Result<(), &'static str> {
    let id = NodeId(identity.node_id);
    let mut members = context.consensus.state();
    if !members.borrow_and_update().nodes().contains_key(&id) {
        return Err("the peer is not a member of this cluster");
    }
    let mut purpose = read_purpose(&mut peer).await?;
    let mut warm_session = None;
    if purpose == FOR_WARM_SESSION {
        let mut local = connect_to_local_server(context).await?;
        peer.write_u8(OPEN).await.map_err(|_| "the peer has disconnected")?;
        let removed = async {
            let _removed_or_stopping = members.wait_for(|state| !state.nodes().contains_key(&id)).await;
        };
        tokio::select! {
            () = removed => return Ok(()),
            () = shutdown.requested() => return Ok(()),
            result = warm_session::forward_until_activation(&mut peer, &mut local) => {
                result.map_err(|_| "the warm session has ended")?;
            }
        }
        purpose = read_purpose(&mut peer).await?;
        if purpose != FOR_CLIENTS {
            return Err("a warm session can only become a client's connection");
        }
        warm_session = Some(local);
    }
    if purpose == FOR_CLIENTS {
        let epoch = tokio::time::timeout(HANDSHAKE_TIMEOUT.get(), peer.read_u64()).await;
        let Ok(Ok(epoch)) = epoch else {
            return Err("the peer did not send its replication epoch");
        };
        if epoch < members.borrow().database().primary_since(context.consensus.me()) {
            return Err("the peer's replication epoch is out of date");
        }
    }
    let is_open = move |gates: &Gates| match purpose {
        FOR_REPLICATION => gates.replication,
        FOR_CLIENTS => gates.serving.is_some(),
        _ => false,
    };
    let mut gates = context.driver.gates();
    if purpose == FOR_REPLICATION {
        let _opened_or_waited = tokio::time::timeout(GATE_WAIT, gates.wait_for(is_open)).await;
    }
    let before = *gates.borrow_and_update();
    if !is_open(&before) {
        return Err("this node's server does not accept that kind of connection");
    }
    let admitted = (purpose == FOR_CLIENTS).then(|| context.driver.admit());
    if matches!(admitted, Some(None)) {
        return Err("this node's server is about to stop for a planned change");
    }
    let (mut local, protocol) = match warm_session {
        Some(local) => (local, ProtocolState::logged_in()),
        None => (connect_to_local_server(context).await?, ProtocolState::default()),
    };
    peer.write_u8(OPEN).await.map_err(|_| "the peer has disconnected")?;
    let closed = async {
        // A new serving epoch does not close connections, because the primary is the same.
        let gate_closed = async {
            let _closed_or_stopping = gates.wait_for(|gates| !is_open(gates)).await;
        };
        // Removing a node from the cluster also closes its open connections.
        let removed = async {
            let _removed_or_stopping = members.wait_for(|state| !state.nodes().contains_key(&id)).await;
        };
        tokio::select! { () = gate_closed => {}, () = removed => {} }
    };
    if purpose != FOR_CLIENTS {
        forward_bidirectional(&mut peer, &mut local, closed, shutdown).await;
        return Ok(());
    }
    let _entered = context.clients.register();
    let client = (&mut peer, protocol);
    let closing = Some(context.driver.closing());
    let termination = forward_client(client, &mut local, &context.clients, closing, closed, shutdown).await;
    drop((local, admitted));
    if let Some(reason) = termination {
        send_termination_error(&mut peer, reason).await;
    }
    Ok(())
}

async fn read_purpose(peer: &mut (impl AsyncRead + Unpin)) -> Result<u8, &'static str> {
    match tokio::time::timeout(HANDSHAKE_TIMEOUT.get(), peer.read_u8()).await {
        Ok(Ok(purpose)) => Ok(purpose),
        _ => Err("the peer did not send a connection request"),
    }
}

async fn connect_to_local_server(context: &ListenerContext) -> Result<UnixStream, &'static str> {
    let connected = UnixStream::connect(&context.local_socket).await;
    connected.map_err(|_| "the local server is not listening")
}

/// Starts a Unix socket listener that forwards to the upstream. `from_server` is true for the socket that only the
/// local server uses.
fn start_upstream(
    context: &ListenerContext,
    socket: &Path,
    from_server: bool,
    tasks: &Tasks,
) -> Result<(), DatabaseError> {
    if socket.exists() {
        std::fs::remove_file(socket).map_err(DatabaseError::file("remove", socket))?;
    }
    let listener = UnixListener::bind(socket).map_err(DatabaseError::file("listen on", socket))?;
    // Only the server's account can access the directory, so the socket itself needs no restriction.
    std::fs::set_permissions(socket, std::fs::Permissions::from_mode(0o777))
        .map_err(DatabaseError::file("open", socket))?;
    let context = context.clone();
    let connections = tasks.clone();
    let shutdown = tasks.shutdown();
    tasks.spawn_event_loop("database upstream", async move {
        let mut listener = conclave_net::Acceptor::new("database upstream", listener);
        while let Some(stream) = shutdown.run_until(listener.next_connection()).await {
            if from_server {
                context.driver.record_wal_request();
            }
            let context = context.clone();
            let shutdown = shutdown.clone();
            connections.spawn("upstream connection", async move {
                upstream(&context, stream, from_server, &shutdown).await;
            });
        }
    });
    Ok(())
}

async fn upstream(context: &ListenerContext, mut stream: UnixStream, from_server: bool, shutdown: &Shutdown) {
    let mut gates = context.driver.gates();
    let connection = if from_server {
        let connecting = tokio::time::timeout(UPSTREAM_WAIT_TIMEOUT.get(), retry_connect_upstream(context, &mut gates));
        shutdown.run_until(connecting).await.and_then(Result::ok)
    } else {
        connect_upstream(context, &mut gates).await
    };
    let Some((node, mut peer)) = connection else {
        return;
    };
    let mut upstream_changed = std::pin::pin!(async {
        let _closed_or_stopping = gates.wait_for(|gates| gates.upstream != Some(node)).await;
    });
    // The check asks the upstream, which may never respond. That must not delay the connection to its successor.
    let may_stream = tokio::select! {
        may_stream = async { !from_server || context.driver.may_stream(node).await } => may_stream,
        () = &mut upstream_changed => false,
    };
    if !may_stream {
        return;
    }
    forward_bidirectional(&mut stream, &mut peer, upstream_changed, shutdown).await;
}

/// Connects to this node's upstream. Returns `None` if there is none or it is unreachable.
async fn connect_upstream(
    context: &ListenerContext,
    gates: &mut watch::Receiver<Gates>,
) -> Option<(NodeId, PeerStream)> {
    let node = gates.borrow_and_update().upstream?;
    // The previous primary may respond late or never, which must not delay the connection to its successor.
    let mut changes = gates.clone();
    let replaced = async {
        let _changed_or_stopping = changes.wait_for(|gates| gates.upstream != Some(node)).await;
    };
    tokio::select! {
        connected = connect_to_relay(context, node, &[FOR_REPLICATION]) => Some((node, connected.ok()?)),
        () = replaced => None,
    }
}

/// Retries until it is connected to the upstream. A server whose connection is rejected only reconnects after a delay,
/// and a new primary cannot commit until its standbys have connected.
async fn retry_connect_upstream(context: &ListenerContext, gates: &mut watch::Receiver<Gates>) -> (NodeId, PeerStream) {
    loop {
        if let Some(connection) = connect_upstream(context, gates).await {
            return connection;
        }
        let _changed_or_waited = tokio::time::timeout(UPSTREAM_RETRY_INTERVAL, gates.changed()).await;
    }
}

/// Returns the channel of the proxy's route.
fn start_proxy(context: ListenerContext, listener: TcpListener, tasks: &Tasks) -> watch::Receiver<Route> {
    let (route, routes) = watch::channel(Route::default());
    let published_routes = routes.clone();
    let consensus = context.consensus.clone();
    let shutdown = tasks.shutdown();
    let routing = update_route(consensus, context.driver.clone(), route, shutdown.clone());
    tasks.spawn_event_loop("database route", routing);
    let connections = tasks.clone();
    tasks.spawn_event_loop("database proxy", async move {
        let mut listener = conclave_net::Acceptor::new("database proxy", listener);
        while let Some((stream, _)) = shutdown.run_until(listener.next_connection()).await {
            let context = context.clone();
            let routes = routes.clone();
            let shutdown = shutdown.clone();
            connections.spawn("proxy connection", async move {
                proxy(&context, stream, routes, &shutdown).await;
            });
        }
    });
    published_routes
}

/// Tracks how long this node has been without contact with the majority.
struct QuorumContact {
    last_contact: Instant,
    had_contact: bool,
}

impl QuorumContact {
    fn new(now: Instant) -> Self {
        Self {
            last_contact: now,
            had_contact: true,
        }
    }

    /// Returns the time since contact was lost. Call this whenever `has_quorum` changes; additional calls are harmless.
    fn time_without_contact(&mut self, has_quorum: bool, now: Instant) -> Duration {
        // If the node had contact at the previous call, it had contact until now, however long ago that call was.
        if has_quorum || self.had_contact {
            self.last_contact = now;
        }
        self.had_contact = has_quorum;
        now.duration_since(self.last_contact)
    }
}

/// Keeps the route pointed at the configured primary, for as long as this node can trust its copy of the configuration:
/// while it has quorum contact, and for a lease period after that.
///
/// A Raft election is shorter than the lease, so it disconnects no clients. The lease is not needed for safety: a
/// deposed primary acknowledges no write, and [`PrimaryCheck`] detects its stale reads.
async fn update_route(consensus: Consensus, driver: Driver, route: watch::Sender<Route>, shutdown: Shutdown) {
    let mut state = consensus.state();
    let mut leadership = consensus.leadership();
    let mut requested_pause = driver.requested_pause();
    let mut contact = QuorumContact::new(Instant::now());
    loop {
        let has_quorum = leadership.borrow_and_update().has_quorum;
        let database = state.borrow_and_update().database().clone();
        let without_contact = contact.time_without_contact(has_quorum, Instant::now());
        let remaining = |limit: Duration| limit.saturating_sub(without_contact);
        let lease = remaining(ROUTE_LEASE.get());
        let until_isolated = remaining(ISOLATION_TIMEOUT.get());
        let paused = is_switchover_in_progress(&database) && driver.pause_epoch().is_some();
        let config = database.replication_config.filter(|_| !lease.is_zero());
        let next = Route {
            primary: config.as_ref().map(|config| config.primary),
            epoch: config.map_or(0, |config| config.epoch),
            paused,
            isolated: until_isolated.is_zero(),
        };
        route.send_if_modified(|old| {
            // A new epoch with the same primary does not disconnect clients.
            let changed = (old.primary, old.paused, old.isolated) != (next.primary, next.paused, next.isolated);
            *old = next;
            changed
        });
        let lease_ends = async {
            match [lease, until_isolated]
                .into_iter()
                .find(|remaining| !remaining.is_zero())
            {
                Some(remaining) if !has_quorum => tokio::time::sleep(remaining).await,
                _ => std::future::pending().await,
            }
        };
        tokio::select! {
            () = shutdown.requested() => return,
            changed = state.changed() => if changed.is_err() { return },
            changed = leadership.changed() => if changed.is_err() { return },
            changed = requested_pause.changed() => if changed.is_err() { return },
            () = lease_ends => {}
        }
    }
}

async fn proxy(context: &ListenerContext, client: TcpStream, mut routes: watch::Receiver<Route>, shutdown: &Shutdown) {
    let Some(Some(mut client)) = shutdown.run_until(context.acceptor.accept(client)).await else {
        return;
    };
    if let Some(standby) = warm_session::requested_standby(&client) {
        let forwarding = Box::pin(warm_session::proxy(
            context,
            &mut client,
            standby,
            &mut routes,
            shutdown,
        ));
        if let Some(Err(error)) = shutdown.run_until(forwarding).await {
            reject_client(&mut client, &error.to_string()).await;
        }
        return;
    }
    let _entered = context.clients.register();
    let deadline = Instant::now() + context.primary_wait_timeout;
    let mut last_error = "there is no primary: a failover is in progress".to_owned();
    while Instant::now() < deadline && !shutdown.is_requested() {
        let route = *routes.borrow_and_update();
        if context.clients.is_stopping() {
            last_error = SHUTTING_DOWN_MESSAGE.to_owned();
            break;
        }
        if route.isolated {
            last_error = NO_QUORUM_MESSAGE.to_owned();
            break;
        }
        if let (Some(primary), false) = (route.primary, route.paused) {
            let target = (primary, route.epoch);
            let server = ServerConnection::None;
            match forward_to_primary(context, &mut client, target, server, &mut routes, shutdown).await {
                Ok(()) => return,
                Err(error) => last_error = error.to_string(),
            }
        }
        // A client that has given up must not cost the new primary a process.
        tokio::select! {
            biased;
            () = client.wait_for_disconnect() => return,
            _changed_or_waited = tokio::time::timeout(RETRY_INTERVAL, routes.changed()) => {}
        }
    }
    reject_client(&mut client, &last_error).await;
}

/// Forwards a client to the primary of the given epoch until either side disconnects or the primary changes.
async fn forward_to_primary<S: AsyncRead + AsyncWrite + Unpin>(
    context: &ListenerContext,
    client: &mut S,
    (primary, epoch): (NodeId, u64),
    server: ServerConnection,
    routes: &mut watch::Receiver<Route>,
    shutdown: &Shutdown,
) -> Result<(), ForwardError> {
    let deposed = async {
        let _closed_or_stopping = routes.wait_for(|route| route.primary != Some(primary)).await;
    };
    tokio::pin!(deposed);
    let (protocol, greeting) = match server {
        ServerConnection::None => (ProtocolState::default(), &[][..]),
        _ => (ProtocolState::logged_in(), warm_session::ACTIVATED),
    };
    if primary != context.consensus.me() {
        let handshake = [&[FOR_CLIENTS], epoch.to_be_bytes().as_slice()].concat();
        let connecting = async {
            match server {
                ServerConnection::Peer(peer) => request_access(*peer, "the new primary", &handshake).await,
                _ => connect_to_relay(context, primary, &handshake).await,
            }
        };
        // A lost primary does not respond, and waiting for it must not delay the switch to its successor.
        let connected = tokio::select! {
            connected = connecting => connected,
            () = &mut deposed => Err(ForwardError::Deposed),
        };
        let mut peer = connected?;
        client.write_all(greeting).await?;
        let connection = (&mut *client, protocol);
        let termination = forward_client(connection, &mut peer, &context.clients, None, deposed, shutdown).await;
        drop(peer);
        if let Some(reason) = termination {
            send_termination_error(client, reason).await;
        }
        return Ok(());
    }
    let mut gates = context.driver.gates();
    if gates.borrow_and_update().serving.is_none() {
        return Err(ForwardError::NotServing);
    }
    let Some(admitted) = context.driver.admit() else {
        return Err(ForwardError::Draining);
    };
    let mut local = match server {
        ServerConnection::Local(local) => local,
        _ => UnixStream::connect(&context.local_socket).await?,
    };
    let closed = async {
        let gate_closed = async {
            let _closed_or_stopping = gates.wait_for(|gates| gates.serving.is_none()).await;
        };
        tokio::select! { () = deposed => {}, () = gate_closed => {} }
    };
    client.write_all(greeting).await?;
    let connection = (&mut *client, protocol);
    let closing = Some(context.driver.closing());
    let termination = forward_client(connection, &mut local, &context.clients, closing, closed, shutdown).await;
    drop((local, admitted));
    if let Some(reason) = termination {
        send_termination_error(client, reason).await;
    }
    Ok(())
}

/// Connects to a node's relay. `handshake` holds the purpose byte and, for clients, the epoch of the configuration that
/// routed them there.
async fn connect_to_relay(
    context: &ListenerContext,
    node: NodeId,
    handshake: &[u8],
) -> Result<PeerStream, ForwardError> {
    let state = Arc::clone(&context.consensus.state().borrow());
    let record = state.nodes().get(&node).ok_or(ForwardError::NotAMember(node))?;
    let peer = context
        .connector
        .connect(node.0, &record.address, record.ports.database)
        .await?;
    request_access(peer, &record.name, handshake).await
}

/// Sends a handshake to the relay of the node `name`, and waits for its consent.
async fn request_access(mut peer: PeerStream, name: &str, handshake: &[u8]) -> Result<PeerStream, ForwardError> {
    let rejected = |_| ForwardError::Rejected(name.to_owned());
    peer.write_all(handshake).await.map_err(rejected)?;
    match tokio::time::timeout(HANDSHAKE_TIMEOUT.get(), peer.read_u8()).await {
        Ok(Ok(OPEN)) => Ok(peer),
        _ => Err(ForwardError::Rejected(name.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_without_contact_starts_at_loss_not_at_previous_check() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut contact = QuorumContact::new(start);
        assert_eq!(contact.time_without_contact(true, at(1)), Duration::ZERO);
        assert_eq!(
            contact.time_without_contact(false, at(600)),
            Duration::ZERO,
            "contact has only just been lost"
        );
        assert_eq!(contact.time_without_contact(false, at(602)), Duration::from_secs(2));
        assert_eq!(contact.time_without_contact(true, at(603)), Duration::ZERO);
        assert_eq!(contact.time_without_contact(false, at(700)), Duration::ZERO);
    }
}
