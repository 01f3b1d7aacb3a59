//! A connection to one broker, with timeouts and immediate detection of connection loss.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use conclave_runtime::{Shutdown, ShutdownTrigger, Tasks};
use futures::StreamExt;
use lapin::tcp::{AsyncTcpStream, OwnedTLSConfig};
use lapin::uri::{AMQPAuthority, AMQPQueryString, AMQPScheme, AMQPUri, AMQPUserInfo};
use lapin::{Channel, Connection, ConnectionProperties, Event};
use tokio::sync::watch;

use crate::access::{BrokerAddress, BrokerCredentials};
use crate::error::MessagingError;
use crate::topology;

/// Makes a build without TLS support fail to compile. The library would otherwise silently connect in plaintext.
const _: usize = size_of::<amq_protocol_tcp::RustlsConnector>();
/// The maximum AMQP frame size. The library buffers 64 frames per connection, which takes 8 MiB with the broker's
/// default of 128 KiB, although most messages have a few hundred bytes. Longer messages are split into several frames.
const MAX_FRAME_BYTES: u32 = 8192;

/// Timeout for one AMQP call. A broker that exceeds it is treated as unavailable.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for the TCP, TLS and AMQP handshakes together. A broker that has just started is slow.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The AMQP heartbeat interval. A peer that sends nothing for two intervals is treated as dead.
const HEARTBEAT_SECONDS: u16 = 10;
/// The interval for polling the connection's status, which detects a loss that produced no event.
const STATUS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Awaits a lapin call with `CALL_TIMEOUT`.
pub(crate) async fn with_call_timeout<T>(
    action: &'static str,
    call: impl Future<Output = lapin::Result<T>>,
) -> Result<T, MessagingError> {
    with_timeout(action, CALL_TIMEOUT, call).await
}

async fn with_timeout<T>(
    action: &'static str,
    limit: Duration,
    call: impl Future<Output = lapin::Result<T>>,
) -> Result<T, MessagingError> {
    let timeout = |_| MessagingError::Timeout {
        action,
        seconds: limit.as_secs(),
    };
    tokio::time::timeout(limit, call)
        .await
        .map_err(timeout)?
        .map_err(MessagingError::amqp(action))
}

/// Connects with the name cache and the TCP options that all connections to nodes use.
#[expect(
    clippy::disallowed_methods,
    reason = "the socket gets the shared name cache and options"
)]
async fn connect(uri: AMQPUri, properties: ConnectionProperties, tls: OwnedTLSConfig) -> lapin::Result<Connection> {
    let port = uri.authority.port;
    let resolved = conclave_net::resolve(&uri.authority.host).await?;
    let addresses: Vec<SocketAddr> = resolved.into_iter().map(|ip| SocketAddr::new(ip, port)).collect();
    let runtime = lapin::runtime::default_runtime()?;
    let connecting = Connection::connector(
        uri,
        runtime,
        async move |uri, runtime| {
            let stream = AsyncTcpStream::connect(&runtime, addresses.clone()).await?;
            if let AsyncTcpStream::Plain(socket) = &stream {
                conclave_net::configure_dialed(socket.get_ref())?;
            }
            Ok(stream.into_tls(&uri.authority.host, tls.as_ref()).await?)
        },
        properties,
    );
    connecting.await
}

/// An open connection with one channel, on which the topology has been declared.
pub(crate) struct Session {
    connection: Connection,
    pub(crate) channel: Channel,
}

impl Session {
    /// Connects, trying each password in turn, and declares the topology.
    pub(crate) async fn open(
        address: &BrokerAddress,
        access: &BrokerCredentials,
        purpose: &str,
    ) -> Result<Self, MessagingError> {
        let mut passwords = (access.passwords)();
        loop {
            let password = passwords.pop().unwrap_or_default();
            match Self::log_in(address, access, password, purpose).await {
                Err(_) if !passwords.is_empty() => {}
                outcome => return outcome,
            }
        }
    }

    async fn log_in(
        address: &BrokerAddress,
        access: &BrokerCredentials,
        password: String,
        purpose: &str,
    ) -> Result<Self, MessagingError> {
        let uri = AMQPUri {
            scheme: AMQPScheme::AMQPS,
            authority: AMQPAuthority {
                userinfo: AMQPUserInfo {
                    username: access.username.clone(),
                    password,
                },
                host: address.host.clone(),
                port: address.port,
            },
            vhost: "/".into(),
            query: AMQPQueryString {
                heartbeat: Some(HEARTBEAT_SECONDS),
                frame_max: Some(MAX_FRAME_BYTES),
                connection_timeout: u64::try_from(CONNECT_TIMEOUT.as_millis()).ok(),
                ..AMQPQueryString::default()
            },
        };
        let properties = ConnectionProperties::default().with_connection_name(format!("conclave {purpose}").into());
        let tls = OwnedTLSConfig {
            identity: None,
            cert_chain: Some(access.authorities.pem().to_string()),
        };
        let connecting = connect(uri, properties, tls);
        let connection = with_timeout("connect to the broker", CONNECT_TIMEOUT, connecting).await?;
        let channel = with_call_timeout("open a channel", connection.create_channel()).await?;
        // Agents do not have permission to declare the topology.
        if access.username == crate::MANAGER_USER {
            topology::declare(&channel).await?;
        }
        Ok(Self { connection, channel })
    }

    /// Opens a separate channel for calls that may fail, because a failure closes the channel. Dropping it also closes
    /// it.
    pub(crate) async fn temporary_channel(&self) -> Result<Channel, MessagingError> {
        with_call_timeout("open a channel", self.connection.create_channel()).await
    }

    /// Consumes a queue, with up to `prefetch` unacknowledged messages.
    pub(crate) async fn consume(&self, queue: &str, prefetch: u16) -> Result<lapin::Consumer, MessagingError> {
        with_call_timeout(
            "limit the prefetch",
            self.channel.basic_qos(prefetch, Default::default()),
        )
        .await?;
        with_call_timeout(
            "consume",
            self.channel
                .basic_consume(queue.into(), "".into(), Default::default(), Default::default()),
        )
        .await
    }

    /// Resolves with the reason when the connection or its channel is closed.
    pub(crate) fn lost(&self) -> impl Future<Output = String> + Send + 'static {
        let mut events = self.connection.events_listener();
        let status = self.connection.status().clone();
        let channel = self.channel.status().clone();
        async move {
            loop {
                tokio::select! {
                    event = events.next() => match event {
                        Some(Event::Error(error)) => return error.to_string(),
                        Some(_) => {}
                        None => return "the connection was closed".to_owned(),
                    },
                    () = tokio::time::sleep(STATUS_POLL_INTERVAL) => {}
                }
                if !status.connected() || !channel.connected() {
                    return "the connection was closed".to_owned();
                }
            }
        }
    }

    /// Returns whether the broker has blocked this connection. It blocks publishers when it is low on memory or disk
    /// space.
    pub(crate) fn is_blocked(&self) -> bool {
        self.connection.status().blocked()
    }

    /// Publishes an empty message that is not routed to any queue.
    pub(crate) async fn publish_probe(&self) -> Result<(), MessagingError> {
        let publishing = self
            .channel
            .basic_publish("".into(), "".into(), Default::default(), &[], Default::default());
        with_call_timeout("publish", publishing).await.map(drop)
    }

    /// Closes the connection gracefully. It gives up if the broker does not respond.
    pub(crate) async fn close(&self) {
        if self.connection.status().connected() {
            let closing = self.connection.close(200, "done".into());
            if let Err(error) = with_call_timeout("close the connection", closing).await {
                tracing::debug!(%error, "failed to close a broker connection");
            }
        }
    }
}

/// Runs one task for each broker in a list that can change. When a broker is removed, its task receives a shutdown
/// signal.
pub(crate) fn for_each_broker<F: Future<Output = ()> + Send + 'static>(
    mut brokers: watch::Receiver<Vec<BrokerAddress>>,
    tasks: &Tasks,
    work: impl Fn(BrokerAddress, Shutdown) -> F + Send + 'static,
) {
    let owner = tasks.clone();
    let shutdown = tasks.shutdown();
    tasks.spawn("brokers", async move {
        let mut links: BTreeMap<BrokerAddress, ShutdownTrigger> = BTreeMap::new();
        loop {
            let current = brokers.borrow_and_update().clone();
            links
                .extract_if(.., |address, _| !current.contains(address))
                .for_each(|(_, stop)| stop.fire());
            for address in current {
                links.entry(address.clone()).or_insert_with(|| {
                    let stop = shutdown.child();
                    owner.spawn("broker connection", work(address, stop.signal()));
                    stop
                });
            }
            if !matches!(shutdown.run_until(brokers.changed()).await, Some(Ok(()))) {
                return;
            }
        }
    });
}
