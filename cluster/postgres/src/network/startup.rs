//! Accepts PostgreSQL clients. The complete startup message is read before any server is contacted, so a silent client
//! uses no server resources.
//!
//! Clients from other machines must use TLS. The cluster's reserved roles, whose passwords a removed node still knows,
//! are restricted to privileged local accounts such as the manager's.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use conclave_net::{AcceptedStream, NetError, NodeIdentity, ServerTls};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::either::Either;

use super::forwarding::{INVALID_AUTHORIZATION, send_fatal_error};
use super::origin::Origin;

/// Timeout for a client to send its startup message.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Request codes that follow the length in a client's first message: an encryption request, a cancel request or a
/// protocol version. Every minor version of protocol 3 is handled the same way here.
const ENCRYPTION_TLS: u32 = 80_877_103;
const ENCRYPTION_GSSAPI: u32 = 80_877_104;
const CANCEL: u32 = 80_877_102;
const PROTOCOL_3: u32 = 3 << 16;
const PROTOCOL_4: u32 = 4 << 16;
/// Maximum size of a startup message, the same as in PostgreSQL.
const MAX_STARTUP_BYTES: u32 = 10_000;

/// Error messages for clients that connect without TLS or with a reserved role.
const TLS_REQUIRED_MESSAGE: &str = "connections from other machines must use TLS: set sslmode=require or stricter";
const RESERVED_USER_MESSAGE: &str =
    "this login is reserved for the cluster: create your own with `conclave database login create NAME`";

/// Accepts client connections and checks that they are allowed. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Acceptor {
    tls: ServerTls,
    /// Roles that only [`Origin::Operator`] may use.
    reserved_users: Arc<[String]>,
    /// Whether local clients are offered TLS. With TLS they announce support for channel binding, which a server behind
    /// TLS then requires.
    pub(crate) offer_local_tls: bool,
    /// The user ID of this node's PostgreSQL server, if it differs from the manager's.
    pub(crate) server_uid: Option<u32>,
}

/// A message that a client can open the connection with.
enum InitialMessage {
    Tls,
    Gssapi,
    Startup(Vec<u8>),
    Other,
}

impl InitialMessage {
    async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let length = stream.read_u32().await?;
        let code = stream.read_u32().await?;
        match code {
            ENCRYPTION_TLS if length == 8 => Ok(Self::Tls),
            ENCRYPTION_GSSAPI if length == 8 => Ok(Self::Gssapi),
            CANCEL | PROTOCOL_3..PROTOCOL_4 if (8..=MAX_STARTUP_BYTES).contains(&length) => {
                let mut startup_message = [length.to_be_bytes(), code.to_be_bytes()].concat();
                startup_message.resize(length as usize, 0);
                stream.read_exact(&mut startup_message[8..]).await?;
                Ok(Self::Startup(startup_message))
            }
            _ => Ok(Self::Other),
        }
    }
}

impl Acceptor {
    pub(crate) fn new(
        identity: &NodeIdentity,
        reserved_users: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<Self, NetError> {
        Ok(Self {
            tls: ServerTls::for_database_clients(identity)?,
            reserved_users: reserved_users.into_iter().map(Into::into).collect(),
            offer_local_tls: true,
            server_uid: None,
        })
    }

    /// Waits for a client's complete startup message. Returns `None` if the peer is not a PostgreSQL client, times out
    /// or is rejected. A rejected client receives an error message.
    pub(crate) async fn accept(&self, stream: TcpStream) -> Option<AcceptedClient<TcpStream>> {
        let origin = Origin::of(stream.peer_addr().ok()?, stream.local_addr().ok()?, self.server_uid);
        let log_unknown_account = |error: &io::Error| {
            tracing::warn!(%error, "rejected a database client: its operating system account could not be determined");
        };
        self.admit(stream, origin.inspect_err(log_unknown_account).ok()?).await
    }

    async fn admit<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S, origin: Origin) -> Option<AcceptedClient<S>> {
        let admitting = async {
            let mut client = self.read_startup(stream, origin).await.ok()??;
            if let Some(reason) = self.rejection_reason(&client, origin) {
                send_fatal_error(&mut client, INVALID_AUTHORIZATION, reason).await;
                return None;
            }
            Some(client)
        };
        tokio::time::timeout(STARTUP_TIMEOUT, admitting).await.ok()?
    }

    async fn read_startup<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        mut stream: S,
        origin: Origin,
    ) -> io::Result<Option<AcceptedClient<S>>> {
        loop {
            match InitialMessage::read(&mut stream).await? {
                InitialMessage::Tls if self.offer_local_tls || origin == Origin::OtherMachine => {
                    stream.write_all(b"S").await?;
                    let mut stream = self.tls.upgrade(stream).await?;
                    let received = InitialMessage::read(&mut stream).await?;
                    return Ok(match received {
                        InitialMessage::Startup(startup_message) => {
                            Some(AcceptedClient::new(Either::Right(stream), startup_message))
                        }
                        _ => None,
                    });
                }
                InitialMessage::Tls | InitialMessage::Gssapi => stream.write_all(b"N").await?,
                InitialMessage::Startup(startup_message) => {
                    return Ok(Some(AcceptedClient::new(Either::Left(stream), startup_message)));
                }
                InitialMessage::Other => return Ok(None),
            }
        }
    }

    /// Returns the reason to reject a client, if there is one.
    fn rejection_reason<S>(&self, client: &AcceptedClient<S>, origin: Origin) -> Option<&'static str> {
        // Client libraries send cancel requests unencrypted. A cancel request contains a secret key and cannot be used
        // to log in.
        if client.startup_message[4..8] == CANCEL.to_be_bytes() || origin == Origin::Operator {
            return None;
        }
        if origin == Origin::OtherMachine && matches!(client.stream, Either::Left(_)) {
            return Some(TLS_REQUIRED_MESSAGE);
        }
        let user = parameter(&client.startup_message[8..], b"user");
        let is_reserved = |user: &[u8]| self.reserved_users.iter().any(|reserved| reserved.as_bytes() == user);
        // A client that names no user is rejected too, because its user would be chosen by other rules.
        user.is_none_or(is_reserved).then_some(RESERVED_USER_MESSAGE)
    }
}

/// Looks up a startup parameter in a list of NUL-terminated names and values. As in PostgreSQL, the last occurrence
/// wins.
fn parameter<'a>(parameters: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let mut strings = parameters.split(|byte| *byte == 0);
    let mut found = None;
    while let (Some(key), Some(value)) = (strings.next(), strings.next()) {
        if key == name {
            found = Some(value);
        }
    }
    found
}

/// A client connection whose startup message has been read. Reading from it replays that message first.
pub(crate) struct AcceptedClient<S> {
    stream: Either<S, AcceptedStream<S>>,
    startup_message: Vec<u8>,
    replayed_bytes: usize,
}

impl<S> AcceptedClient<S> {
    /// Returns a parameter of the startup message.
    pub(super) fn parameter(&self, name: &str) -> Option<&str> {
        let value = parameter(&self.startup_message[8..], name.as_bytes())?;
        std::str::from_utf8(value).ok()
    }

    fn new(stream: Either<S, AcceptedStream<S>>, startup_message: Vec<u8>) -> Self {
        Self {
            stream,
            startup_message,
            replayed_bytes: 0,
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AcceptedClient<S> {
    /// Returns when a client that has not been forwarded yet closes its connection. Bytes that it sends are kept.
    pub(super) async fn wait_for_disconnect(&mut self) {
        let mut buffer = [0; 256];
        while self.startup_message.len() < MAX_STARTUP_BYTES as usize {
            match self.stream.read(&mut buffer).await {
                Ok(0) | Err(_) => return,
                Ok(length) => self.startup_message.extend(&buffer[..length]),
            }
        }
        std::future::pending().await
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for AcceptedClient<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let rest = &self.startup_message[self.replayed_bytes..];
        if rest.is_empty() {
            return Pin::new(&mut self.stream).poll_read(context, buffer);
        }
        let taken = rest.len().min(buffer.remaining());
        buffer.put_slice(&rest[..taken]);
        self.replayed_bytes += taken;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for AcceptedClient<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use conclave_consensus::{BootstrapOptions, bootstrap_cluster, identity_dir};

    use super::*;

    fn acceptor() -> Acceptor {
        conclave_net::install_crypto_provider();
        let dir = tempfile::tempdir().unwrap();
        let options = BootstrapOptions {
            data_dir: dir.path().to_owned(),
            node_name: "node1".into(),
            address: "127.0.0.1".into(),
            ports: conclave_cluster_state::NodePorts::default(),
            settings: std::collections::BTreeMap::new(),
        };
        bootstrap_cluster(&options).unwrap();
        let identity = NodeIdentity::load(&identity_dir(dir.path())).unwrap();
        Acceptor::new(&identity, crate::RESERVED_USERS).unwrap()
    }

    #[tokio::test]
    async fn a_waiting_client_keeps_its_bytes_until_it_disconnects() {
        use futures::FutureExt;
        let (mut sender, stream) = tokio::io::duplex(64);
        let mut client = AcceptedClient::new(Either::Left(stream), b"startup".to_vec());
        sender.write_all(b", more").await.unwrap();
        assert!(client.wait_for_disconnect().now_or_never().is_none());
        drop(sender);
        client.wait_for_disconnect().await;
        let mut received = String::new();
        client.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "startup, more");
    }

    fn message(code: u32, rest: &[u8]) -> Vec<u8> {
        let length = u32::try_from(8 + rest.len()).unwrap();
        [&length.to_be_bytes()[..], &code.to_be_bytes(), rest].concat()
    }

    #[tokio::test(start_paused = true)]
    async fn startup_message_is_read_completely_and_replayed() {
        let startup_message = message(PROTOCOL_3, b"user\0me\0\0");
        let (mut client, server) = tokio::io::duplex(100);
        let client_side = async {
            client.write_all(&message(ENCRYPTION_GSSAPI, b"")).await.unwrap();
            assert_eq!(client.read_u8().await.unwrap(), b'N');
            client.write_all(&startup_message).await.unwrap();
            client.write_all(b"more").await.unwrap();
            client
        };
        let acceptor = acceptor();
        let (accepted, client) = tokio::join!(acceptor.admit(server, Origin::ThisMachine), client_side);
        drop(client);
        let mut received = Vec::new();
        accepted.unwrap().read_to_end(&mut received).await.unwrap();
        assert_eq!(received, [&startup_message[..], b"more"].concat());
    }

    #[tokio::test(start_paused = true)]
    async fn silent_or_non_postgres_client_is_dropped() {
        let acceptor = acceptor();
        let (client, server) = tokio::io::duplex(100);
        assert!(
            acceptor.admit(server, Origin::ThisMachine).await.is_none(),
            "a silent client times out"
        );
        drop(client);
        for other in [
            &b"GET / HTTP/1.1\r\n\r\n"[..],
            &message(PROTOCOL_4, b""),
            &message(CANCEL, b"")[..7],
        ] {
            let (mut client, server) = tokio::io::duplex(100);
            client.write_all(other).await.unwrap();
            client.shutdown().await.unwrap();
            assert!(acceptor.admit(server, Origin::ThisMachine).await.is_none(), "{other:?}");
        }
    }

    #[tokio::test]
    async fn remote_client_without_tls_is_rejected() {
        let acceptor = acceptor();
        let (mut client, server) = tokio::io::duplex(1000);
        client.write_all(&message(PROTOCOL_3, b"user\0me\0\0")).await.unwrap();
        assert!(acceptor.admit(server, Origin::OtherMachine).await.is_none());
        let mut bytes = Vec::new();
        client.read_to_end(&mut bytes).await.unwrap();
        let bytes = String::from_utf8_lossy(&bytes);
        assert!(bytes.contains("sslmode=require"), "{bytes}");
        let (mut client, server) = tokio::io::duplex(1000);
        client.write_all(&message(CANCEL, &[0; 8])).await.unwrap();
        assert!(
            acceptor.admit(server, Origin::OtherMachine).await.is_some(),
            "cancel requests are allowed without TLS"
        );
    }

    #[test]
    fn last_duplicate_startup_parameter_wins() {
        let bytes = b"user\0a\0database\0user\0user\0b\0\0";
        assert_eq!(parameter(bytes, b"user"), Some(&b"b"[..]));
        assert_eq!(parameter(bytes, b"options"), None);
    }
}
