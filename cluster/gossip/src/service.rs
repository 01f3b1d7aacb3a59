//! The gossip service, which provides the sockets, clock and randomness for a [`Detector`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::{ClusterState, NodeId, NodeRecord};
use conclave_consensus::Consensus;
use conclave_net::{
    AcceptedStream, NetError, NodeIdentity, PeerConnector, PeerIdentity, ResolvedNames, ServerTls, accept_peers,
};
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{FailureTimeout, Shutdown, Tasks, progress};
use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::GossipError;
use crate::detector::{Detector, HealthSummary, Heartbeat, Input, Output, PeerView, ProbeResult, Timing};
use crate::packet_size::{self, ECHO_REQUEST, ECHO_TIMEOUT, carries_full_size_packets};
use crate::wire::{Codec, MESSAGE_BYTES_MAX};

/// Timeout for a TCP probe, including connecting and the response.
const PROBE_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(900);
const NAME_RESOLUTION_INTERVAL: Duration = Duration::from_secs(2);
const PACKET_SIZE_INTERVAL: Duration = Duration::from_secs(5);

/// Options for [`Gossip::start`].
pub struct GossipOptions {
    pub identity: NodeIdentity,
    /// The directory in which the last known addresses of the nodes are stored.
    pub identity_dir: PathBuf,
    /// Returns whether a drill is running.
    pub is_drill_running: fn(&ClusterState) -> bool,
    /// Socket for heartbeat datagrams.
    pub socket: UdpSocket,
    /// Listener for TCP probes, on the same port.
    pub listener: TcpListener,
    /// Callback that returns this node's health summary. It is called a few times a second and must not block.
    pub facts: Arc<dyn Fn() -> HealthSummary + Send + Sync>,
}

/// Handle to the running failure detector. Cheap to clone.
#[derive(Clone)]
pub struct Gossip {
    shared: Arc<Shared>,
}

struct Shared {
    detector: Mutex<Detector>,
    started: Instant,
    codec: Codec,
    socket: UdpSocket,
    connector: PeerConnector,
    state: watch::Receiver<Arc<ClusterState>>,
    /// The IP addresses of the nodes whose address is a DNS name, by that name.
    resolved: watch::Sender<BTreeMap<String, IpAddr>>,
    is_drill_running: fn(&ClusterState) -> bool,
    tasks: Tasks,
}

impl Gossip {
    /// Binds the UDP port.
    ///
    /// # Errors
    /// Fails if the port is in use.
    pub async fn bind(address: SocketAddr) -> Result<UdpSocket, GossipError> {
        UdpSocket::bind(address)
            .await
            .map_err(|source| GossipError::Listen { address, source })
    }

    /// Starts sending and receiving heartbeats until `tasks` is stopped.
    ///
    /// # Errors
    /// Fails if the key or the certificates are unusable.
    pub fn start(options: GossipOptions, consensus: &Consensus, tasks: &Tasks) -> Result<Self, GossipError> {
        let shared = Arc::new(Shared {
            detector: Mutex::new(Detector::new(consensus.me(), rand::random(), scaled_timing())),
            started: Instant::now(),
            codec: Codec::new(&options.identity.member_keys),
            socket: options.socket,
            connector: PeerConnector::new(&options.identity)?,
            state: consensus.state(),
            resolved: watch::Sender::default(),
            is_drill_running: options.is_drill_running,
            tasks: tasks.child("gossip"),
        });
        let tls = ServerTls::for_peers(&options.identity)?;
        let probe_handler = Arc::clone(&shared);
        accept_peers(tasks, "gossip", options.listener, tls, move |stream, peer| {
            let shared = Arc::clone(&probe_handler);
            async move { shared.reply(stream, &peer).await }
        });
        HeartbeatSender::start(Arc::clone(&shared), options.facts, tasks);
        tasks.spawn_event_loop(
            "gossip datagrams",
            receive_datagrams(Arc::clone(&shared), tasks.shutdown()),
        );
        let resolution = Job::new("gossip name resolution").every(NAME_RESOLUTION_INTERVAL);
        let resolver = NameResolver {
            shared: Arc::clone(&shared),
            identity_dir: options.identity_dir,
            stored: ResolvedNames::new(),
        };
        tasks.spawn_job(resolution, resolver);
        let packet_size_probe = Job::new("packet size probe").every(PACKET_SIZE_INTERVAL);
        tasks.spawn_job(packet_size_probe, PacketSizeProber(Arc::clone(&shared)));
        Ok(Self { shared })
    }

    /// Tells the peers that this node's stop is planned, so that they do not count it as a crash.
    pub async fn announce_stop(&self) {
        for output in self.shared.step(Input::Stopping) {
            if let Output::Send(heartbeat) = output {
                self.shared.send(&heartbeat).await;
            }
        }
    }

    /// Returns this node's view of every other node.
    pub fn view(&self) -> BTreeMap<NodeId, PeerView> {
        let now = self.shared.now();
        self.shared.detector().view(now)
    }
}

impl Shared {
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn detector(&self) -> MutexGuard<'_, Detector> {
        // The detector does not panic. Even if it did, its state would still be valid.
        self.detector.lock()
    }

    fn step(&self, input: Input) -> Vec<Output> {
        let now = self.now();
        self.detector().step(now, input)
    }

    fn address(&self, id: NodeId) -> Option<SocketAddr> {
        let state = self.state.borrow();
        let node = state.nodes().get(&id)?;
        let ip = node
            .address
            .parse()
            .ok()
            .or_else(|| self.resolved.borrow().get(&node.address).copied())?;
        Some(SocketAddr::new(ip, node.ports.gossip))
    }

    async fn send(&self, heartbeat: &Heartbeat) {
        let Some(address) = self.address(heartbeat.to) else {
            return;
        };
        let sent = match self.codec.encode(heartbeat) {
            Ok(encrypted) => self
                .socket
                .send_to(&encrypted, address)
                .await
                .map(drop)
                .map_err(GossipError::from),
            Err(error) => Err(error),
        };
        if let Err(error) = sent {
            // A send error is equivalent to a lost datagram and is reported the same way: the peer stops receiving this
            // node's heartbeats.
            tracing::debug!(to = %heartbeat.to, %error, "failed to send a heartbeat");
        }
    }

    /// Probes a peer over TCP.
    async fn probe(&self, heartbeat: &Heartbeat) -> ProbeResult {
        let Some(address) = self.address(heartbeat.to) else {
            return ProbeResult::NoResponse;
        };
        let exchange = async {
            let mut stream = self
                .connector
                .connect(heartbeat.to.0, &address.ip().to_string(), address.port())
                .await?;
            write_message(&mut stream, &self.codec.encode(heartbeat)?).await?;
            let length = stream.read_u16().await?;
            self.codec.decode(&read_message(&mut stream, length).await?)
        };
        match tokio::time::timeout(PROBE_TIMEOUT.get(), exchange).await {
            Ok(Ok(response)) => ProbeResult::Heartbeat(response),
            Ok(Err(GossipError::Net(NetError::ConnectionRejected { .. }))) => ProbeResult::ConnectionRejected,
            Ok(Err(error)) => {
                tracing::debug!(peer = %heartbeat.to, %error, "a silent peer does not respond over TCP");
                ProbeResult::NoResponse
            }
            Err(_) => ProbeResult::NoResponse,
        }
    }

    async fn probe_packet_size(&self, node: &NodeRecord) {
        let result = carries_full_size_packets(&self.connector, node.id.0, &node.address, node.ports.gossip).await;
        self.step(Input::PacketSizeProbed { peer: node.id, result });
    }

    async fn reply(&self, mut stream: AcceptedStream, peer: &PeerIdentity) {
        let exchange = async {
            let length = stream.read_u16().await?;
            if length == ECHO_REQUEST {
                return packet_size::respond(&mut stream).await;
            }
            let request = self.codec.decode(&read_message(&mut stream, length).await?)?;
            let now = self.now();
            let reply = (request.from.0 == peer.node_id)
                .then(|| self.detector().handle_probe(now, &request))
                .flatten();
            if let Some(reply) = reply {
                write_message(&mut stream, &self.codec.encode(&reply)?).await?;
                stream.shutdown().await?;
            }
            Ok::<_, GossipError>(())
        };
        match tokio::time::timeout(ECHO_TIMEOUT.get(), exchange).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!(peer = peer.node_id, %error, "failed to respond to a TCP probe"),
            Err(_) => tracing::debug!(peer = peer.node_id, "a TCP probe timed out"),
        }
    }
}

struct HeartbeatSender {
    shared: Arc<Shared>,
    facts: Arc<dyn Fn() -> HealthSummary + Send + Sync>,
    state: watch::Receiver<Arc<ClusterState>>,
}

impl HeartbeatSender {
    fn start(shared: Arc<Shared>, facts: Arc<dyn Fn() -> HealthSummary + Send + Sync>, tasks: &Tasks) {
        let mut state = shared.state.clone();
        state.mark_changed();
        let job = Job::new("gossip heartbeats").every(Timing::default().heartbeat_interval);
        tasks.spawn_job(job, Self { shared, facts, state });
    }
}

impl Work for HeartbeatSender {
    async fn round(&mut self) -> RoundResult {
        let shared = &self.shared;
        if self.state.has_changed().unwrap_or(false) {
            let peers: BTreeSet<NodeId> = self.state.borrow_and_update().nodes().keys().copied().collect();
            shared.step(Input::Peers(peers));
        }
        let is_drill_running = (shared.is_drill_running)(&self.state.borrow());
        shared.step(Input::Drill(is_drill_running));
        shared.step(Input::Health((self.facts)()));
        for output in shared.step(Input::Tick) {
            match output {
                Output::Send(heartbeat) => shared.send(&heartbeat).await,
                Output::Probe(heartbeat) => {
                    let prober = Arc::clone(shared);
                    shared.tasks.spawn("gossip TCP probe", async move {
                        let peer = heartbeat.to;
                        let result = prober.probe(&heartbeat).await;
                        prober.step(Input::ProbeFinished { peer, result });
                    });
                }
            }
        }
        Ok(Round::Done)
    }

    async fn stop(&mut self) {
        self.shared.tasks.stop(Duration::ZERO).await;
    }
}

struct PacketSizeProber(Arc<Shared>);

impl Work for PacketSizeProber {
    async fn round(&mut self) -> RoundResult {
        let shared = &self.0;
        let state = shared.state.borrow().clone();
        let peers = shared.detector().view(shared.now());
        let mut probes = Vec::new();
        for id in peers.keys() {
            if let Some(node) = state.nodes().get(id) {
                probes.push(shared.probe_packet_size(node));
            }
        }
        progress::allow(progress::MAX_AGE, join_all(probes)).await;
        Ok(Round::Done)
    }
}

/// Keeps the nodes' names fresh in the name cache, and stores their addresses for a start without the name server.
struct NameResolver {
    shared: Arc<Shared>,
    identity_dir: PathBuf,
    stored: ResolvedNames,
}

impl Work for NameResolver {
    async fn round(&mut self) -> RoundResult {
        let shared = &self.shared;
        let mut current = ResolvedNames::new();
        let is_ipv6 = shared.socket.local_addr().is_ok_and(|own| own.is_ipv6());
        let state = shared.state.borrow().clone();
        let names = state.nodes().values().map(|node| &node.address);
        for name in names.filter(|address| address.parse::<IpAddr>().is_err()) {
            match progress::allow(progress::MAX_AGE, conclave_net::resolve(name)).await {
                Ok(addresses) => {
                    current.insert(name.clone(), addresses.clone());
                    let usable = addresses.into_iter().find(|ip| is_ipv6 || ip.is_ipv4());
                    shared
                        .resolved
                        .send_modify(|resolved| resolved.extend(usable.map(|ip| (name.clone(), ip))));
                }
                // The name of a stopped node may not resolve. The status reports a node that gets no heartbeats.
                Err(error) => tracing::debug!(name, %error, "failed to resolve a node's name; retrying"),
            }
        }
        // A name server may rotate the addresses of a name.
        current.values_mut().for_each(|addresses| addresses.sort());
        if current != self.stored {
            let dir = self.identity_dir.clone();
            let names = current.clone();
            tokio::task::spawn_blocking(move || conclave_net::store_resolved_names(&dir, &names)).await??;
            self.stored = current;
        }
        Ok(Round::Done)
    }
}

async fn receive_datagrams(shared: Arc<Shared>, shutdown: Shutdown) {
    /// Delay after a socket error. Linux reports ICMP errors this way, one at a time.
    const ERROR_DELAY: Duration = Duration::from_millis(10);
    let mut buffer = [0; MESSAGE_BYTES_MAX];
    loop {
        let received = tokio::select! {
            () = shutdown.requested() => return,
            received = shared.socket.recv_from(&mut buffer) => received,
        };
        match received {
            Ok((length, from)) => match shared.codec.decode(&buffer[..length]) {
                Ok(heartbeat) => {
                    shared.step(Input::Received(heartbeat));
                }
                // Any host can send to this port. A datagram that was not encrypted with the members' key only causes
                // this trace message.
                Err(error) => tracing::trace!(%from, %error, "datagram ignored"),
            },
            Err(error) => {
                tracing::debug!(%error, "the gossip socket reports an error");
                shutdown.sleep(ERROR_DELAY).await;
            }
        }
    }
}

async fn write_message(stream: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> Result<(), GossipError> {
    let length = u16::try_from(message.len()).map_err(|_| GossipError::TooLong(message.len(), MESSAGE_BYTES_MAX))?;
    stream.write_all(&length.to_be_bytes()).await?;
    stream.write_all(message).await?;
    stream.flush().await?;
    Ok(())
}

async fn read_message(stream: &mut (impl AsyncRead + Unpin), length: u16) -> Result<Vec<u8>, GossipError> {
    let length = usize::from(length);
    if length > MESSAGE_BYTES_MAX {
        return Err(GossipError::TooLong(length, MESSAGE_BYTES_MAX));
    }
    let mut message = vec![0; length];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

/// Returns the detector's timing, with the configured scale applied to its timeout.
fn scaled_timing() -> Timing {
    let timing = Timing::default();
    Timing {
        timeout: timing.timeout * conclave_runtime::timeout_scale(),
        ..timing
    }
}
