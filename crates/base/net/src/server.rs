//! The listening side.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use conclave_runtime::{Shutdown, Tasks, watched};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::first_word::FirstWord;
use crate::places::{Place, Places};
use crate::{NetError, PeerIdentity, ServerTls, unread};

/// Whoever has not finished the handshake by then is dropped. On a busy machine an operation may take seconds, and Cloudify's
/// library takes a dropped connection for a file that is not there.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
/// After a failed accept (no file descriptors left, say) the loop rests this long.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// HTTP/2 pings to clients, so that a vanished one does not hold its streams.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// What comes over HTTP/2 in one frame, at most; its own default of 16 KiB takes sixteen turns for a piece of a file.
pub(crate) const FRAME_BYTES_MAX: u32 = 256 << 10;

/// A connection that a peer opened, both sides proven.
pub type AcceptedStream<S = TcpStream> = TlsStream<S>;

/// Listens. Ports are bound before anything else starts, so that a port in use is the first thing a user hears of.
///
/// # Errors
/// When the port is in use or may not be bound.
pub async fn bind(address: SocketAddr) -> Result<TcpListener, NetError> {
    TcpListener::bind(address)
        .await
        .map_err(|source| NetError::Listen { address, source })
}

/// Serves `router` over TLS until `tasks` is told to stop. Requests of peers that proved who they are carry their
/// [`PeerIdentity`] as an extension, and all carry the client's [`SocketAddr`].
pub fn serve(tasks: &Tasks, name: &'static str, listener: TcpListener, tls: ServerTls, router: Router) {
    let connections = tasks.clone();
    let shutdown = tasks.shutdown();
    tasks.spawn(name, async move {
        accept(listener, tls, name, shutdown, |shaken| {
            let (router, shutdown) = (router.clone(), connections.shutdown());
            connections.spawn("http connection", serve_connection(shaken, router, shutdown));
        })
        .await;
    });
}

/// Accepts raw connections of peers that proved who they are, until `tasks` is told to stop.
pub fn accept_peers<H, F>(tasks: &Tasks, name: &'static str, listener: TcpListener, tls: ServerTls, handler: H)
where
    H: Fn(TlsStream<TcpStream>, PeerIdentity) -> F + Send + Sync + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let connections = tasks.clone();
    let shutdown = tasks.shutdown();
    tasks.spawn(name, async move {
        accept(listener, tls, name, shutdown, |shaken| match shaken.peer {
            Some(peer) => {
                connections.spawn("peer connection", handler(shaken.stream, peer));
            }
            None => {
                tracing::warn!(listener = name, from = %shaken.from, "connection rejected: the certificate does not identify a node");
            }
        })
        .await;
    });
}

impl ServerTls {
    /// Encrypts a connection whose sides have agreed on that in the clear.
    ///
    /// # Errors
    /// When the client does not go through with it.
    pub async fn encrypt<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> std::io::Result<TlsStream<S>> {
        TlsAcceptor::from(Arc::clone(&self.config)).accept(stream).await
    }
}

async fn accept(
    listener: TcpListener,
    tls: ServerTls,
    name: &'static str,
    shutdown: Shutdown,
    mut each: impl FnMut(Shaken),
) {
    let acceptor = TlsAcceptor::from(Arc::clone(&tls.config));
    let (sender, mut shaken) = tokio::sync::mpsc::channel(64);
    let handshakes = Tasks::new(name);
    // Who holds all that there are for clients keeps no peer of the same address out.
    let (unproven, clients) = (Places::new(name), Places::new(name));
    loop {
        tokio::select! {
            () = shutdown.requested() => break,
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) => {
                    let Some(place) = unproven.take(from.ip()) else { continue };
                    let (acceptor, sender, clients) = (acceptor.clone(), sender.clone(), clients.clone());
                    handshakes.spawn("tls handshake", async move {
                        let _until_proven = place;
                        if let Some(done) = handshake(acceptor, stream, from, name, &clients).await {
                            // The accept loop ends before its receiver does only when the process stops.
                            let _stopping = sender.send(done).await;
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(listener = name, %error, "accept failed");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
            Some(shaken) = shaken.recv() => each(shaken),
        }
    }
    handshakes.stop(Duration::ZERO).await;
}

/// A connection after the handshake.
struct Shaken {
    stream: TlsStream<TcpStream>,
    from: SocketAddr,
    peer: Option<PeerIdentity>,
    /// Peers need none.
    place: Option<Place>,
}

async fn handshake(
    acceptor: TlsAcceptor,
    stream: TcpStream,
    from: SocketAddr,
    name: &'static str,
    clients: &Places,
) -> Option<Shaken> {
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(listener = name, %from, %error, "connection lost before the handshake");
        return None;
    }
    let stream = match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
        Ok(Ok(stream)) => stream,
        // Whoever only looks whether the port is open leaves like this.
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
            tracing::debug!(listener = name, %from, "connection closed before the TLS handshake");
            return None;
        }
        Ok(Err(error)) => {
            tracing::warn!(listener = name, %from, reason = %error, "TLS handshake failed");
            return None;
        }
        Err(_) => {
            tracing::warn!(listener = name, %from, "TLS handshake timed out");
            return None;
        }
    };
    let peer = match stream.get_ref().1.peer_certificates().and_then(|chain| chain.first()) {
        None => None,
        Some(certificate) => match PeerIdentity::from_certificate(certificate) {
            Ok(peer) => Some(peer),
            Err(error) => {
                tracing::warn!(listener = name, %from, %error, "connection refused");
                return None;
            }
        },
    };
    let place = match peer {
        None => Some(clients.take(from.ip())?),
        Some(_) => None,
    };
    Some(Shaken {
        stream,
        from,
        peer,
        place,
    })
}

/// What a request is called in the log: without what comes after its path.
struct Asked(http::Method, http::Uri);

impl std::fmt::Display for Asked {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{} {}", self.0, self.1.path())
    }
}

async fn serve_connection(shaken: Shaken, router: Router, shutdown: Shutdown) {
    let Shaken {
        stream,
        from,
        peer,
        place: _until_it_ends,
    } = shaken;
    let service = hyper::service::service_fn(move |mut request: http::Request<Incoming>| {
        if let Some(peer) = &peer {
            request.extensions_mut().insert(peer.clone());
        }
        request.extensions_mut().insert(from);
        let asked = Asked(request.method().clone(), request.uri().clone());
        watched(asked, unread::answer(router.clone(), request))
    });
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new());
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .max_frame_size(FRAME_BYTES_MAX);
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(FirstWord::within_limit(stream)), service);
    let mut connection = std::pin::pin!(connection);
    let outcome = tokio::select! {
        outcome = connection.as_mut() => outcome,
        () = shutdown.requested() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = outcome {
        tracing::debug!(%from, %error, "connection ended early");
    }
}
