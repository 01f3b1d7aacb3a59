//! Detects an MTU black hole: a path that carries small packets, but silently drops full-size ones.
//!
//! The probe uses TCP, so path MTU discovery and MSS clamping apply to it as they do to real traffic. A failure counts
//! only if the same port responds on a connection with small packets.

use conclave_net::{AcceptedStream, FULL_SIZE_PROBE_BYTES, PeerConnector};
use conclave_runtime::FailureTimeout;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::GossipError;

/// An echo request has this value in place of a heartbeat's length.
pub(crate) const ECHO_REQUEST: u16 = u16::MAX;
pub(crate) const ECHO_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(2);
/// Random packet loss can fail a single attempt.
const ATTEMPTS: u32 = 3;

/// Returns whether full-size packets reach a node's gossip port and return, or `None` if small packets fail too.
pub async fn carries_full_size_packets(connector: &PeerConnector, node: u64, host: &str, port: u16) -> Option<bool> {
    let control = connector.with_small_packets();
    for _ in 0..ATTEMPTS {
        if succeeds(echo(connector, node, host, port, FULL_SIZE_PROBE_BYTES as u16)).await {
            return Some(true);
        }
        if !succeeds(echo(&control, node, host, port, 1)).await {
            return None;
        }
    }
    Some(false)
}

async fn succeeds(echo: impl Future<Output = Result<(), GossipError>>) -> bool {
    matches!(tokio::time::timeout(ECHO_TIMEOUT.get(), echo).await, Ok(Ok(())))
}

async fn echo(connector: &PeerConnector, node: u64, host: &str, port: u16, length: u16) -> Result<(), GossipError> {
    let mut stream = connector.connect(node, host, port).await?;
    let mut payload = vec![0; length.into()];
    stream.write_u16(ECHO_REQUEST).await?;
    stream.write_u16(length).await?;
    stream.write_all(&payload).await?;
    stream.flush().await?;
    stream.read_exact(&mut payload).await?;
    Ok(())
}

/// Responds to an echo request whose first two bytes have been read.
pub(crate) async fn respond(stream: &mut AcceptedStream) -> Result<(), GossipError> {
    let length = stream.read_u16().await?;
    let mut payload = vec![0; length.into()];
    stream.read_exact(&mut payload).await?;
    stream.write_all(&payload).await?;
    stream.shutdown().await?;
    Ok(())
}
