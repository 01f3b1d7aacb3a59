//! Forwards the sessions that a manager opens on a standby in advance, and uses after that standby's promotion.
//!
//! Such a session can log in, change its settings, and prepare and plan statements. It cannot run them, so it reads no
//! stale data. An empty query activates it. It must then pass the same checks as a new connection to the primary.

use std::io;

use conclave_cluster_state::NodeId;
use conclave_runtime::Shutdown;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::watch;

use super::startup::AcceptedClient;
use super::{FOR_WARM_SESSION, ForwardError, HANDSHAKE_TIMEOUT, ListenerContext, Route, ServerConnection};

const OPTIONS_PREFIX: &str = "-c conclave.standby=";
/// An empty simple query.
const ACTIVATION: &[u8] = b"Q\0\0\0\x05\0";
/// The messages `EmptyQueryResponse` and `ReadyForQuery`.
pub(super) const ACTIVATED: &[u8] = b"I\0\0\0\x04Z\0\0\0\x05I";
const MAX_MESSAGE_BYTES: u32 = 1 << 20;

/// Returns the value of the connection parameter `options` with which the proxy opens a warm session on a node.
pub fn warm_session_options(node: NodeId) -> String {
    format!("{OPTIONS_PREFIX}{}", node.0)
}

/// Returns the standby that a client has requested. Only the manager's role can request one.
pub(super) fn requested_standby<S>(client: &AcceptedClient<S>) -> Option<NodeId> {
    if client.parameter("user")? != crate::USER {
        return None;
    }
    let id = client.parameter("options")?.strip_prefix(OPTIONS_PREFIX)?;
    id.parse().ok().map(NodeId)
}

/// Serves a warm session of this node's manager until it ends.
pub(super) async fn proxy<S: AsyncRead + AsyncWrite + Unpin>(
    context: &ListenerContext,
    client: &mut S,
    standby: NodeId,
    routes: &mut watch::Receiver<Route>,
    shutdown: &Shutdown,
) -> Result<(), ForwardError> {
    let server = if standby == context.consensus.me() {
        let mut local = UnixStream::connect(&context.local_socket).await?;
        forward_until_activation(client, &mut local).await?;
        ServerConnection::Local(local)
    } else {
        let mut peer = super::connect_to_relay(context, standby, &[FOR_WARM_SESSION]).await?;
        forward_until_activation(client, &mut peer).await?;
        peer.write_all(ACTIVATION).await?;
        ServerConnection::Peer(Box::new(peer))
    };
    // The manager can learn of the new primary just before the route changes.
    let promotion = routes.wait_for(|route| route.primary == Some(standby) && !route.paused);
    let epoch = match tokio::time::timeout(HANDSHAKE_TIMEOUT.get(), promotion).await {
        Ok(Ok(route)) => route.epoch,
        _ => return Err(ForwardError::Deposed),
    };
    let _entered = context.clients.register();
    super::forward_to_primary(context, client, (standby, epoch), server, routes, shutdown).await
}

/// Forwards a new connection until the client activates it. The client must have received all responses by then.
pub(super) async fn forward_until_activation<C, S>(client: &mut C, server: &mut S) -> io::Result<()>
where
    C: AsyncRead + AsyncWrite + Unpin,
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_server, mut to_server) = tokio::io::split(server);
    let requests = async {
        // The startup message has no type.
        let mut message = read_message(&mut from_client, Vec::new()).await?;
        loop {
            to_server.write_all(&message).await?;
            to_server.flush().await?;
            let kind = from_client.read_u8().await?;
            message = read_message(&mut from_client, vec![kind]).await?;
            if message == ACTIVATION {
                return Ok(());
            }
            if !is_allowed(kind, &message[5..]) {
                return Err(io::Error::other("a session on a standby cannot run statements"));
            }
        }
    };
    tokio::select! {
        result = requests => result,
        copied = tokio::io::copy(&mut from_server, &mut to_client) => {
            copied?;
            Err(io::ErrorKind::UnexpectedEof.into())
        }
    }
}

/// Appends the length and the body of the next message to `message`.
async fn read_message(stream: &mut (impl AsyncRead + Unpin), mut message: Vec<u8>) -> io::Result<Vec<u8>> {
    let length = stream.read_u32().await?;
    if !(4..=MAX_MESSAGE_BYTES).contains(&length) {
        return Err(io::Error::other("a message has an invalid length"));
    }
    message.extend(length.to_be_bytes());
    let body_start = message.len();
    message.resize(body_start + length as usize - 4, 0);
    stream.read_exact(&mut message[body_start..]).await?;
    Ok(message)
}

fn is_allowed(kind: u8, body: &[u8]) -> bool {
    match kind {
        // Password, parse, describe, bind, close, sync and terminate. The server plans a statement when it is bound.
        b'p' | b'P' | b'D' | b'B' | b'C' | b'S' | b'X' => true,
        b'Q' if body == b"START TRANSACTION\0" || body == b"ROLLBACK\0" => true,
        b'Q' => {
            let mut statements = body.split(|byte| *byte == b';');
            statements.all(|statement| statement.trim_ascii_start().starts_with(b"SET "))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warm_session_cannot_run_statements() {
        assert!(is_allowed(b'P', b"\0DELETE FROM t\0\0\0"));
        assert!(is_allowed(b'Q', b"SET a = 1;\n SET b = 2\0"));
        assert!(!is_allowed(b'Q', b"SET a = 1; SELECT 1\0"));
        assert!(!is_allowed(b'Q', b"ROLLBACK; SELECT 1\0"));
        assert!(!is_allowed(b'E', b"\0\0\0\0\0"));
        assert!(!is_allowed(b'F', b""));
    }
}
