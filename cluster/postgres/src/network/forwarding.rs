//! Forwards bytes between a client and a server, and can close the connection between two transactions.

use std::time::Duration;

use conclave_runtime::Shutdown;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy_bidirectional_with_sizes};
use tokio::sync::{Notify, watch};

use super::protocol::InDoubtCommit;
pub(crate) use super::protocol::ProtocolState;

/// The buffer size that a client's connection starts with. Most queries and results fit into it.
const INITIAL_BUFFER_BYTES: usize = 8 << 10;
/// The buffer size for replication and bulk transfers, which is the size of PostgreSQL's largest WAL message. A new
/// primary cannot commit until it has sent its current segment twice, which is up to 32 MiB.
const BULK_BUFFER_BYTES: usize = 128 << 10;
/// Time that a client gets to read the termination error and disconnect.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time that a newly connected client gets to send its first query during a drain, since it logged in for that query.
const FIRST_QUERY_TIMEOUT: Duration = Duration::from_millis(250);
/// Error message for clients of a node whose manager is shutting down.
pub(crate) const SHUTTING_DOWN_MESSAGE: &str = "this node's manager is shutting down: use another node";
/// SQLSTATE `cannot_connect_now`: no work was started.
const CANNOT_CONNECT_NOW: &str = "57P03";
/// SQLSTATE `invalid_authorization_specification`.
pub(super) const INVALID_AUTHORIZATION: &str = "28000";
/// SQLSTATE `admin_shutdown`: all earlier requests have completed, and later ones were not started.
const ADMIN_SHUTDOWN: &str = "57P01";
/// The error for a client whose commit was cancelled while it waited for standbys, with SQLSTATE
/// `transaction_resolution_unknown`.
const UNKNOWN_OUTCOME: TerminationError = TerminationError {
    code: "08007",
    reason: "the commit was cancelled before a standby confirmed it, so its outcome is unknown; check whether it was \
         applied before you retry",
};

/// The error that a client receives before its connection is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TerminationError {
    code: &'static str,
    reason: &'static str,
}

/// Counts this node's clients and signals them to disconnect. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Clients {
    stopping: watch::Sender<bool>,
    open: watch::Sender<usize>,
}

impl Clients {
    pub(crate) fn new() -> Self {
        Self {
            stopping: watch::Sender::new(false),
            open: watch::Sender::new(0),
        }
    }

    /// Counts a client until the returned guard is dropped.
    pub(crate) fn register(&self) -> impl Drop + use<> {
        self.open.send_modify(|open| *open += 1);
        ClientGuard(self.open.clone())
    }

    pub(crate) fn count(&self) -> usize {
        *self.open.borrow()
    }

    /// Returns whether this node's manager is shutting down.
    pub(crate) fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    /// Stops accepting clients and waits up to `timeout` for open transactions to finish.
    pub(crate) async fn drain(&self, timeout: Duration) {
        self.stopping.send_replace(true);
        let mut open = self.open.subscribe();
        let drained = tokio::time::timeout(timeout, open.wait_for(|open| *open == 0)).await;
        if drained.is_err() {
            let open = *self.open.borrow();
            tracing::warn!(open, "closing database connections that are still in a transaction");
        }
    }

    /// Resolves when this node's manager starts to shut down or the server is about to close. Returns the message for
    /// the client.
    async fn disconnect_requested(&self, closing: Option<watch::Receiver<bool>>) -> &'static str {
        let mut stopping = self.stopping.subscribe();
        let stops = async {
            let requested = stopping.wait_for(|stopping| *stopping).await.is_ok();
            requested.then_some(SHUTTING_DOWN_MESSAGE)
        };
        let closes = async {
            let requested = closing?.wait_for(|closing| *closing).await.is_ok();
            requested.then_some("the database is being switched over or restarted: reconnect")
        };
        tokio::select! {
            Some(reason) = stops => reason,
            Some(reason) = closes => reason,
            // All senders have been dropped, so no request to disconnect can arrive.
            else => std::future::pending().await,
        }
    }
}

struct ClientGuard(watch::Sender<usize>);

impl Drop for ClientGuard {
    fn drop(&mut self) {
        self.0.send_modify(|open| *open = open.saturating_sub(1));
    }
}

/// Copies in both directions until one side disconnects, `closed` resolves, or the process shuts down.
pub(crate) async fn forward_bidirectional<A, B>(
    left: &mut A,
    right: &mut B,
    closed: impl Future<Output = ()>,
    shutdown: &Shutdown,
) where
    A: AsyncRead + AsyncWrite + Unpin,
    B: AsyncRead + AsyncWrite + Unpin,
{
    tokio::select! {
        // Checking `closed` first ensures that no data passes a closed gate.
        biased;
        () = closed => {}
        () = shutdown.requested() => {}
        // A reset by either side counts as a normal disconnect.
        _ended = copy_bidirectional_with_sizes(left, right, BULK_BUFFER_BYTES, BULK_BUFFER_BYTES) => {}
    }
}

/// Forwards a client connection in both directions, starting from the state `protocol`.
///
/// If [`Clients::drain`] or `closing` requests a disconnect, the client may finish its transaction first. If the server
/// reports a commit that no standby confirmed, the success message is withheld. Returns the error to send to the client
/// with [`send_termination_error`], if there is one.
pub(crate) async fn forward_client<C, S>(
    (client, protocol): (&mut C, ProtocolState),
    server: &mut S,
    clients: &Clients,
    closing: Option<watch::Receiver<bool>>,
    closed: impl Future<Output = ()>,
    shutdown: &Shutdown,
) -> Option<TerminationError>
where
    C: AsyncRead + AsyncWrite + Unpin,
    S: AsyncRead + AsyncWrite + Unpin,
{
    let protocol = Mutex::new(protocol);
    let protocol = || protocol.lock();
    let response_delivered = Notify::new();
    let (from_client, to_client) = tokio::io::split(client);
    let (from_server, to_server) = tokio::io::split(server);
    // Client bytes are recorded before they are forwarded, and server bytes count only after they have been delivered.
    let on_client_bytes = |chunk: &[u8]| {
        protocol().on_client_bytes(chunk);
        ((), None)
    };
    let on_server_bytes = |chunk: &[u8]| {
        let outcome = protocol().on_server_bytes(chunk);
        let in_doubt = outcome.in_doubt();
        (outcome, in_doubt)
    };
    let client_to_server = forward_one_way(from_client, to_server, on_client_bytes, |()| {});
    let server_to_client = forward_one_way(from_server, to_client, on_server_bytes, |outcome| {
        protocol().on_delivered(&outcome);
        response_delivered.notify_one();
    });
    let disconnect = async {
        let reason = clients.disconnect_requested(closing).await;
        loop {
            let (idle, fresh) = {
                let protocol = protocol();
                (protocol.is_idle(), protocol.is_fresh())
            };
            match (idle, fresh) {
                (true, false) => return reason,
                (true, true) => {
                    let outcome = tokio::time::timeout(FIRST_QUERY_TIMEOUT, response_delivered.notified()).await;
                    if outcome.is_err() && protocol().is_idle() {
                        return reason;
                    }
                }
                (false, _) => response_delivered.notified().await,
            }
        }
    };
    tokio::select! {
        // Checking `closed` first ensures that no data passes a closed gate.
        biased;
        () = closed => None,
        () = shutdown.requested() => None,
        reason = disconnect => Some(TerminationError { code: ADMIN_SHUTDOWN, reason }),
        ended = futures::future::try_join(client_to_server, server_to_client) => match ended {
            Err(ForwardingError::InDoubt(InDoubtCommit::After(_))) => Some(UNKNOWN_OUTCOME),
            // An error cannot be inserted in the middle of a message, and a closed connection also means an unknown
            // outcome. A reset by either side counts as a normal disconnect.
            Err(ForwardingError::InDoubt(InDoubtCommit::PartlyForwarded) | ForwardingError::Disconnected) => None,
            Ok(_) => None,
        },
    }
}

/// Sends a client the reason why its connection is closing. The caller must have closed the server connection first.
pub(crate) async fn send_termination_error<C: AsyncRead + AsyncWrite + Unpin>(client: &mut C, error: TerminationError) {
    send_fatal_error(client, error.code, error.reason).await;
    // Closing a connection with unread data would reset it, and the client would not see the error.
    let mut rest = tokio::io::sink();
    let _received = tokio::time::timeout(CLOSE_TIMEOUT, tokio::io::copy(client, &mut rest)).await;
}

/// The reason why forwarding stopped before the source reached end of file.
enum ForwardingError {
    /// One side has disconnected.
    Disconnected,
    /// The remaining data reports an in-doubt commit and must not be forwarded.
    InDoubt(InDoubtCommit),
}

impl From<std::io::Error> for ForwardingError {
    fn from(_: std::io::Error) -> Self {
        Self::Disconnected
    }
}

/// Forwards one direction until the source reaches end of file.
async fn forward_one_way<T>(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    before: impl Fn(&[u8]) -> (T, Option<InDoubtCommit>),
    after: impl Fn(T),
) -> Result<(), ForwardingError> {
    let mut chunk = vec![0; INITIAL_BUFFER_BYTES];
    loop {
        let read = from.read(&mut chunk).await?;
        if read == 0 {
            return Ok(to.shutdown().await?);
        }
        let (summary, in_doubt) = before(&chunk[..read]);
        let forward_len = match in_doubt {
            None => read,
            Some(InDoubtCommit::After(bytes)) => bytes,
            Some(InDoubtCommit::PartlyForwarded) => 0,
        };
        to.write_all(&chunk[..forward_len]).await?;
        to.flush().await?;
        if let Some(in_doubt) = in_doubt {
            return Err(ForwardingError::InDoubt(in_doubt));
        }
        after(summary);
        // A full buffer indicates a bulk transfer. Other connections keep their small buffers.
        if read == chunk.len() {
            chunk.resize(BULK_BUFFER_BYTES.min(read * 2), 0);
        }
    }
}

/// Rejects a client with a `cannot_connect_now` error.
pub(crate) async fn reject_client<S: AsyncRead + AsyncWrite + Unpin>(client: &mut S, reason: &str) {
    send_fatal_error(client, CANNOT_CONNECT_NOW, reason).await;
}

/// Sends a protocol 3.0 `ErrorResponse` and shuts down the connection.
pub(super) async fn send_fatal_error<S: AsyncRead + AsyncWrite + Unpin>(client: &mut S, code: &str, reason: &str) {
    let mut fields = Vec::new();
    for (field, value) in [(b'S', "FATAL"), (b'V', "FATAL"), (b'C', code), (b'M', reason)] {
        fields.push(field);
        fields.extend_from_slice(value.as_bytes());
        fields.push(0);
    }
    fields.push(0);
    let length = u32::try_from(fields.len() + 4).unwrap_or(u32::MAX).to_be_bytes();
    let message = [b"E", length.as_slice(), &fields].concat();
    // Errors are ignored, because the client may already have disconnected.
    let _client_left = client.write_all(&message).await;
    let _client_left = client.shutdown().await;
}
