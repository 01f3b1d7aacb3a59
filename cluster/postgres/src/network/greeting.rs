//! What a client of PostgreSQL begins with. It is heard out before anybody is asked for anything: who says nothing takes no server's time.
//!
//! Who comes from another machine is let in over TLS alone. The logins of the cluster itself, whose passwords a removed node knows, are for
//! the manager's own account.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use conclave_net::{AcceptedStream, NetError, NodeIdentity, ServerTls};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::either::Either;

use super::origin::Origin;
use super::passage::{MAY_NOT, tell};

/// How long a client may take to begin.
const LIMIT: Duration = Duration::from_secs(5);
/// What it may begin with, by the number after the length: a wish for encryption, one to cancel something, or the version of the protocol,
/// of which any minor one is understood as far as it matters here.
const ENCRYPTION_TLS: u32 = 80_877_103;
const ENCRYPTION_GSSAPI: u32 = 80_877_104;
const CANCEL: u32 = 80_877_102;
const PROTOCOL_3: u32 = 3 << 16;
const PROTOCOL_4: u32 = 4 << 16;
/// As PostgreSQL's own limit.
const BYTES_MAX: u32 = 10_000;

/// What clients are told who come without TLS, or by a login of the cluster's.
const UNENCRYPTED: &str = "connections from other machines must use TLS: set sslmode=require or stricter";
const OWN_USER: &str =
    "this login is reserved for the cluster: create your own with `conclave database login create NAME`";

/// Where clients come in. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Door {
    tls: ServerTls,
    /// Logins for [`Origin::Operator`] alone.
    own_users: Arc<[String]>,
    /// Whether clients on this machine get TLS. With it they say that they could bind their login, which a server behind TLS then demands.
    pub(crate) encrypts_nearby: bool,
    /// The user id of this node's PostgreSQL, where it is not the manager's.
    pub(crate) server_account: Option<u32>,
}

/// What a client says first.
enum Word {
    Tls,
    Gssapi,
    Greeting(Vec<u8>),
    Other,
}

impl Word {
    async fn hear(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let (length, code) = (stream.read_u32().await?, stream.read_u32().await?);
        match code {
            ENCRYPTION_TLS if length == 8 => Ok(Self::Tls),
            ENCRYPTION_GSSAPI if length == 8 => Ok(Self::Gssapi),
            CANCEL | PROTOCOL_3..PROTOCOL_4 if (8..=BYTES_MAX).contains(&length) => {
                let mut greeting = [length.to_be_bytes(), code.to_be_bytes()].concat();
                greeting.resize(length as usize, 0);
                stream.read_exact(&mut greeting[8..]).await?;
                Ok(Self::Greeting(greeting))
            }
            _ => Ok(Self::Other),
        }
    }
}

impl Door {
    pub(crate) fn new(
        identity: &NodeIdentity,
        own_users: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<Self, NetError> {
        Ok(Self {
            tls: ServerTls::for_database_clients(identity)?,
            own_users: own_users.into_iter().map(Into::into).collect(),
            encrypts_nearby: true,
            server_account: None,
        })
    }

    /// Waits for a client's whole greeting. `None` when it is no client, does not begin, or is not let in, which it is told.
    pub(crate) async fn receive(&self, stream: TcpStream) -> Option<Greeted<TcpStream>> {
        let origin = Origin::of(stream.peer_addr().ok()?, stream.local_addr().ok()?, self.server_account);
        let unknown = |error: &io::Error| tracing::warn!(%error, "rejected a database client: its operating system account could not be determined");
        self.admit(stream, origin.inspect_err(unknown).ok()?).await
    }

    async fn admit<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S, origin: Origin) -> Option<Greeted<S>> {
        let admitting = async {
            let mut client = self.hear_out(stream, origin).await.ok()??;
            if let Some(why) = self.objection(&client, origin) {
                tell(&mut client, MAY_NOT, why).await;
                return None;
            }
            Some(client)
        };
        tokio::time::timeout(LIMIT, admitting).await.ok()?
    }

    async fn hear_out<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        mut stream: S,
        origin: Origin,
    ) -> io::Result<Option<Greeted<S>>> {
        loop {
            match Word::hear(&mut stream).await? {
                Word::Tls if self.encrypts_nearby || origin == Origin::OtherMachine => {
                    stream.write_all(b"S").await?;
                    let mut stream = self.tls.encrypt(stream).await?;
                    let heard = Word::hear(&mut stream).await?;
                    return Ok(match heard {
                        Word::Greeting(greeting) => Some(Greeted::new(Either::Right(stream), greeting)),
                        _ => None,
                    });
                }
                Word::Tls | Word::Gssapi => stream.write_all(b"N").await?,
                Word::Greeting(greeting) => return Ok(Some(Greeted::new(Either::Left(stream), greeting))),
                Word::Other => return Ok(None),
            }
        }
    }

    /// Why a client is not let in.
    fn objection<S>(&self, client: &Greeted<S>, origin: Origin) -> Option<&'static str> {
        // Libraries ask for that in the clear. It holds a secret, and nobody gets in by it.
        if client.greeting[4..8] == CANCEL.to_be_bytes() || origin == Origin::Operator {
            return None;
        }
        if origin == Origin::OtherMachine && matches!(client.stream, Either::Left(_)) {
            return Some(UNENCRYPTED);
        }
        let user = parameter(&client.greeting[8..], b"user");
        let is_own = |user: &[u8]| self.own_users.iter().any(|own| own.as_bytes() == user);
        // Whoever says none gets one by other rules.
        user.is_none_or(is_own).then_some(OWN_USER)
    }
}

/// Of texts that end with zero: a name, its value, and so on. The last one counts, as for PostgreSQL.
fn parameter<'a>(parameters: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let mut texts = parameters.split(|byte| *byte == 0);
    let mut found = None;
    while let (Some(key), Some(value)) = (texts.next(), texts.next()) {
        if key == name {
            found = Some(value);
        }
    }
    found
}

/// A client that has begun. Whoever reads from it hears that again.
pub(crate) struct Greeted<S> {
    stream: Either<S, AcceptedStream<S>>,
    greeting: Vec<u8>,
    heard: usize,
}

impl<S> Greeted<S> {
    fn new(stream: Either<S, AcceptedStream<S>>, greeting: Vec<u8>) -> Self {
        Self {
            stream,
            greeting,
            heard: 0,
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Greeted<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let rest = &self.greeting[self.heard..];
        if rest.is_empty() {
            return Pin::new(&mut self.stream).poll_read(context, into);
        }
        let taken = rest.len().min(into.remaining());
        into.put_slice(&rest[..taken]);
        self.heard += taken;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Greeted<S> {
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
    use conclave_consensus::{FoundOptions, found, identity_dir};

    use super::*;

    fn door() -> Door {
        conclave_net::install_crypto_provider();
        let folder = tempfile::tempdir().unwrap();
        let options = FoundOptions {
            data_dir: folder.path().to_owned(),
            node_name: "node1".into(),
            address: "127.0.0.1".into(),
            ports: conclave_catalog::NodePorts::default(),
            settings: std::collections::BTreeMap::new(),
        };
        found(&options).unwrap();
        let identity = NodeIdentity::load(&identity_dir(folder.path())).unwrap();
        Door::new(&identity, crate::OWN_USERS).unwrap()
    }

    fn message(code: u32, rest: &[u8]) -> Vec<u8> {
        let length = u32::try_from(8 + rest.len()).unwrap();
        [&length.to_be_bytes()[..], &code.to_be_bytes(), rest].concat()
    }

    #[tokio::test(start_paused = true)]
    async fn a_greeting_is_heard_out_and_heard_again() {
        let greeting = message(PROTOCOL_3, b"user\0me\0\0");
        let (mut client, server) = tokio::io::duplex(100);
        let begins = async {
            client.write_all(&message(ENCRYPTION_GSSAPI, b"")).await.unwrap();
            assert_eq!(client.read_u8().await.unwrap(), b'N');
            client.write_all(&greeting).await.unwrap();
            client.write_all(b"more").await.unwrap();
            client
        };
        let door = door();
        let (greeted, client) = tokio::join!(door.admit(server, Origin::ThisMachine), begins);
        drop(client);
        let mut heard = Vec::new();
        greeted.unwrap().read_to_end(&mut heard).await.unwrap();
        assert_eq!(heard, [&greeting[..], b"more"].concat());
    }

    #[tokio::test(start_paused = true)]
    async fn who_says_nothing_or_something_else_is_let_go() {
        let door = door();
        let (client, server) = tokio::io::duplex(100);
        assert!(
            door.admit(server, Origin::ThisMachine).await.is_none(),
            "he has had his time"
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
            assert!(door.admit(server, Origin::ThisMachine).await.is_none(), "{other:?}");
        }
    }

    #[tokio::test]
    async fn from_other_machines_nobody_comes_in_the_clear() {
        let door = door();
        let (mut client, server) = tokio::io::duplex(1000);
        client.write_all(&message(PROTOCOL_3, b"user\0me\0\0")).await.unwrap();
        assert!(door.admit(server, Origin::OtherMachine).await.is_none());
        let mut said = Vec::new();
        client.read_to_end(&mut said).await.unwrap();
        let said = String::from_utf8_lossy(&said);
        assert!(said.contains("sslmode=require"), "{said}");
        let (mut client, server) = tokio::io::duplex(1000);
        client.write_all(&message(CANCEL, &[0; 8])).await.unwrap();
        assert!(
            door.admit(server, Origin::OtherMachine).await.is_some(),
            "cancelling is"
        );
    }

    #[test]
    fn the_last_parameter_of_a_name_counts() {
        let said = b"user\0a\0database\0user\0user\0b\0\0";
        assert_eq!(parameter(said, b"user"), Some(&b"b"[..]));
        assert_eq!(parameter(said, b"options"), None);
    }
}
